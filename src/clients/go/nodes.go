// Chooses the node for each call.
//
// Swaps of a local key are only atomic on one node, so all processes should use the same one: the
// first node of the list that works. A client leaves a node when that node fails a call. From then
// on it probes the earlier nodes in the background, and returns to the first that has recovered.

package kvs

import (
	"context"
	"sync"
	"sync/atomic"
	"time"
)

const (
	probeInterval  = time.Second
	probesToReturn = 5 // a node has recovered once it has passed this many probes in a row
)

// nodes is what all the calls, locks and watches of one client share.
type nodes struct {
	endpoints         []endpoint
	token             accessToken
	lanes             map[laneName]*lane
	timeout, retryFor time.Duration
	lifetime          context.Context // of the client

	mutex sync.Mutex
	// They move separately, because a node that has lost its majority still serves local keys.
	local, strong    int
	isLocalSuspected atomic.Bool
	prober           sync.Once
}

func (n *nodes) current(isStrong bool) int {
	n.mutex.Lock()
	defer n.mutex.Unlock()
	if isStrong {
		return n.strong
	}
	return n.local
}

func (n *nodes) after(node int) int { return (node + 1) % len(n.endpoints) }

// leave sends new calls to the next node, unless another call has moved them already.
func (n *nodes) leave(node int, isStrong bool) {
	n.mutex.Lock()
	defer n.mutex.Unlock()
	if n.strong == node {
		n.strong = n.after(node)
	}
	if n.local == node && !isStrong {
		n.local = n.after(node)
	}
	n.startProbing()
}

// suspect is for a call that has ended without showing whether its node works. Local calls only
// move if a probe fails too. Strong calls move at once, which is safe.
func (n *nodes) suspect(node int, isStrong bool) {
	if isStrong {
		n.leave(node, true)
	} else {
		n.isLocalSuspected.Store(true)
		n.startProbing()
	}
}

func (n *nodes) startProbing() {
	if len(n.endpoints) > 1 {
		n.prober.Do(func() { go n.keepProbing(n.lifetime) })
	}
}

func (n *nodes) keepProbing(ctx context.Context) {
	for ; ctx.Err() == nil; sleep(ctx, probeInterval) {
		if local := n.current(false); n.isLocalSuspected.Swap(false) {
			said, failed := n.health(ctx, local, n.timeout)
			if said.Unready != nil || (failed != nil && failed.temporary && !failed.isBusy()) {
				n.leave(local, false)
			}
		}
		for node := 0; node < n.current(false) || node < n.current(true); node++ {
			n.returnIfSteady(ctx, node)
		}
	}
}

func (n *nodes) returnIfSteady(ctx context.Context, node int) {
	found := n.state(ctx, node)
	for passed := 1; passed < probesToReturn && found.isUsable; passed++ {
		sleep(ctx, probeInterval)
		found = n.state(ctx, node)
	}
	n.mutex.Lock()
	defer n.mutex.Unlock()
	if found.isUsable && node < n.local {
		n.local = node
	}
	if found.isUsable && found.hasQuorum && node < n.strong {
		n.strong = node
	}
}

// bestForWatch returns the node to which a watch on node should move, which may be the same one.
func (n *nodes) bestForWatch(ctx context.Context, node int) int {
	if len(n.endpoints) > 1 && n.state(ctx, node).isBehind {
		for other := n.after(node); other != node; other = n.after(other) {
			if n.state(ctx, other).isCurrent {
				return other
			}
		}
	}
	return node
}

// mayPass reports whether a watch, or a wait for a lock, should outlast this error.
func (n *nodes) mayPass(e *Error) bool {
	return e.temporary || e.Code == "unavailable" || (e.Code == "unauthenticated" && n.token.file != "")
}

// isConnected asks up to count nodes, and reports whether the first that answers is connected.
func (n *nodes) isConnected(ctx context.Context, node, count int) (bool, error) {
	for ; count > 0; node, count = n.after(node), count-1 {
		switch said, failed := n.health(ctx, node, n.timeout); {
		case failed == nil:
			return said.Replication.Connected, nil
		case !failed.temporary:
			return false, failed
		}
	}
	return false, ctx.Err()
}

type health struct {
	Unready, Mode any
	Replication   replication
}

type replication struct {
	Site, Connected, Strong bool
	CaughtUp                bool `json:"caught_up"`
}

func (n *nodes) health(ctx context.Context, node int, timeout time.Duration) (health, *Error) {
	var said health
	m := message{method: "GET", path: "/health/readable", timeout: timeout}
	_, failed := n.endpoints[node].fetch(ctx, m, &said)
	return said, failed
}

// state is what a probe has found. Everything is false if the probe has failed.
type state struct {
	hasAnswered bool
	isUsable    bool // calls may return to the node
	hasQuorum   bool // calls for strong keys may return too
	isCurrent   bool // a watch may move to the node
	isBehind    bool // a watch should leave the node
}

func (n *nodes) state(ctx context.Context, node int) state {
	said, failed := n.health(ctx, node, n.timeout/3)
	if failed != nil {
		return state{}
	}
	r := said.Replication
	// A site is meant to work offline.
	return state{
		hasAnswered: true,
		isUsable:    said.Unready == nil && said.Mode == nil && (r.Site || r.CaughtUp),
		hasQuorum:   r.Strong,
		isCurrent:   said.Unready == nil && r.CaughtUp,
		isBehind:    said.Unready != nil || !(r.Site || r.Connected),
	}
}
