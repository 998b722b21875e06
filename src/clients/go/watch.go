// Follows a node's /watch, reconnects, and moves to another node if that is better.

package kvs

import (
	"bufio"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"log"
	"net/http"
	"sync/atomic"
	"time"
)

const silenceMax = 7 * time.Second // a node that misses two heartbeats counts as dead

// Change is what a Watch yields.
type Change struct {
	// Type is "put", "delete", "expire", "ready" or "reset". "ready" says that the puts so far were
	// all the current values. "reset" says to forget all values, for example because the watch has
	// failed over to another node. The current values and another "ready" follow.
	Type    string
	Key     string
	Value   []byte  // of a put
	Version Version // of a put
}

// Watch delivers the changes under a prefix, in the order in which a node has stored them.
type Watch struct {
	// Changes stays open while no node answers. It is closed when the context ends, or after a
	// permanent error, such as an expired token. If the token comes from a file, the client waits for
	// a new token in that file instead.
	Changes <-chan Change
	err     atomic.Pointer[error]
}

// Err says why Changes was closed: the context's error, or a permanent error such as
// "unauthenticated". It returns nil while the watch is running.
func (w *Watch) Err() error { return *or(w.err.Load(), new(error)) }

// Watch yields the current values of prefix and the keys under it, then "ready", and then each
// change until ctx ends. It returns once a node has answered, or fails with one of the errors that
// Client lists. Watch.Err reports a later error.
//
// You may read as slowly as you like. The client receives all current values before it yields the
// first, and keeps each in memory until you have read it. If the prefix is too large for that, use
// WatchChanges.
func (c *Client) Watch(ctx context.Context, prefix string) (*Watch, error) {
	return c.watch(ctx, prefix, true)
}

// WatchChanges is like Watch, but leaves out the current values and "ready". A "reset" then says that
// changes may have been missed, and a put's Value is nil if it exceeds 64 KiB or is no longer stored.
func (c *Client) WatchChanges(ctx context.Context, prefix string) (*Watch, error) {
	return c.watch(ctx, prefix, false)
}

func (c *Client) watch(ctx context.Context, prefix string, withValues bool) (*Watch, error) {
	changes, begun := make(chan Change), make(chan error, 2)
	w := &Watch{Changes: changes}
	s := &stream{client: c, prefix: prefix, isMirror: withValues}
	isNew, isReady := withValues, false
	var pending []Change
	s.onEvent = func(name string, data *envelope) {
		if !s.hasStarted {
			s.hasStarted = true
			begun <- nil
		}
		switch name {
		case "put":
			pending = append(pending, Change{name, data.Key, data.bytes(), data.Version})
		case "delete", "expire":
			pending = append(pending, Change{Type: name, Key: data.Key})
		case "reset":
			// A node also begins with a reset, when the caller has nothing to forget.
			if pending, isReady = nil, false; !isNew {
				pending = append(pending, Change{Type: name})
			}
		case "ready":
			// A node sends "ready" after every commit.
			if !isReady {
				pending = append(pending, Change{Type: name})
			}
			isNew, isReady = false, true
		}
		// A node hangs up on a slow reader, and cannot resume a list of values. So the caller gets
		// nothing until this connection has caught up.
		if withValues && !(isReady && s.isLive.Load()) {
			return
		}
		for at := 0; at < len(pending) && ctx.Err() == nil; at++ {
			select {
			case changes <- pending[at]:
				pending[at] = Change{} // frees the value
			case <-ctx.Done():
			}
		}
		pending = nil
	}
	go func() {
		err := s.follow(ctx)
		w.err.Store(&err)
		close(changes)
		begun <- err
	}()
	return w, <-begun
}

type stream struct {
	client   *Client
	prefix   string
	isMirror bool
	onEvent  func(name string, data *envelope) // the name is "" unless it is a Change's type

	node       atomic.Int64
	position   string      // the id of the last event
	hasStarted bool        // until its creator returns, the stream gives up like any other call
	isLive     atomic.Bool // whether the current connection has been ready
}

func (s *stream) follow(ctx context.Context) error {
	n, began := s.client.nodes, time.Now()
	for node := n.bestForWatch(ctx, n.current(false)); ; {
		best, failed := s.connect(ctx, node)
		hasWorked := s.isLive.Swap(false)
		switch {
		case ctx.Err() != nil:
			return ctx.Err()
		case best != node:
			node = best
			continue
		case s.hasStarted && n.mayPass(failed) && !failed.temporary:
			log.Println("a kvs watch is interrupted:", failed)
			sleep(ctx, 20*pause)
		case !failed.temporary || (!s.hasStarted && time.Since(began) > n.retryFor):
			return failed
		}
		sleep(ctx, 5*pause)
		// Only the same node can resume the stream. The client's calls stay where they are.
		if !hasWorked || !n.state(ctx, node).hasAnswered {
			node = n.after(node)
		}
		node = n.bestForWatch(ctx, node)
	}
}

// connect reads from node until that fails, or until it can return a better node.
func (s *stream) connect(ctx context.Context, node int) (int, *Error) {
	n := s.client.nodes
	s.node.Store(int64(node))
	connection, disconnect := context.WithCancel(ctx)
	found := make(chan int, 1)
	go func() {
		best := node
		for best == node && sleep(connection, 2*probeInterval) {
			best = n.bestForWatch(connection, node)
		}
		found <- best
		disconnect()
	}()
	failed := n.endpoints[node].send(connection, message{
		method:  "GET",
		path:    fmt.Sprintf("/watch/%s?mirror=%t", quote(s.prefix), s.isMirror),
		headers: map[string]string{"Last-Event-ID": s.position},
		timeout: longer(n.timeout, silenceMax),
	}, func(_ http.Header, body io.Reader) error { return s.read(ctx, body) })
	disconnect()
	return <-found, failed
}

func (s *stream) read(ctx context.Context, body io.Reader) error {
	lines := bufio.NewReaderSize(body, 64<<10)
	for ctx.Err() == nil {
		event, err := readEvent(lines)
		if err != nil {
			return err
		}
		if !s.isMirror || event.name == "ready" {
			s.isLive.Store(true)
		}
		switch event.name {
		case "put", "delete", "expire", "reset", "ready":
			var data envelope
			if err := json.Unmarshal(event.data, &data); err != nil {
				return err
			}
			s.onEvent(event.name, &data)
		default:
			s.onEvent("", nil)
		}
		s.position = or(event.id, s.position)
	}
	return ctx.Err()
}
