// Limits the requests in flight, so that thousands of calls at once do not use up the process's file
// descriptors.

package kvs

import (
	"context"
	"fmt"
	"sync"
	"time"
)

const inFlightMax = 64

// Strong calls hang without a majority, and writes in doubt stay with a node that may be frozen.
// Neither may hold up the calls that could succeed. And the retry of a write in doubt must not queue
// behind new writes, which would make the node forget the first attempt.
type laneName struct{ isStrong, inDoubt bool }

func newLanes() map[laneName]*lane {
	lanes := map[laneName]*lane{}
	for _, name := range []laneName{{false, false}, {false, true}, {true, false}, {true, true}} {
		lanes[name] = &lane{slots: make(chan struct{}, inFlightMax)}
	}
	return lanes
}

// lane is a queue of attempts, which get its slots in the order of their arrival. A nil lane has no
// limit.
type lane struct {
	slots chan struct{}

	mutex    sync.Mutex
	answered time.Time // when an attempt last got a final answer
	failed   time.Time // when a node has last failed since then
	why      string
}

// enter waits for a slot. The wait does not count while the attempts ahead get answers, so it moves
// the time at which the call began.
//
// It fails if those attempts have only failed until the call's time was up. Otherwise a long queue
// would wait for a frozen node once for every inFlightMax calls.
func (l *lane) enter(ctx context.Context, began *time.Time, retryFor, timeout time.Duration) *Error {
	if l == nil {
		return nil
	}
	queued := time.Now()
	select {
	case l.slots <- struct{}{}:
	case <-ctx.Done():
		return interrupted(ctx)
	}
	l.mutex.Lock()
	defer l.mutex.Unlock()
	if l.answered.After(queued) {
		*began = began.Add(l.answered.Sub(queued))
	}
	silence := shorter(time.Since(*began), time.Since(l.answered))
	if l.failed.After(queued) && time.Since(*began) >= retryFor && silence >= timeout {
		l.leave()
		detail := fmt.Sprintf("the calls ahead of this one have failed (%s)", l.why)
		return &Error{Code: "unavailable", Detail: detail}
	}
	return nil
}

// report tells the attempts in the queue how one has ended.
func (l *lane) report(failed *Error) {
	if l == nil {
		return
	}
	l.mutex.Lock()
	defer l.mutex.Unlock()
	if failed == nil || !failed.temporary {
		l.answered, l.failed = time.Now(), time.Time{}
	} else if !failed.isBusy() && failed.Code != "not_seen_yet" {
		l.failed, l.why = time.Now(), failed.Error()
	}
}

func (l *lane) leave() {
	if l != nil {
		<-l.slots
	}
}
