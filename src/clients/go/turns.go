// Of all the swaps of one version, only one can win. So a client's updates of a key take turns, and
// only compete with other clients.

package kvs

import (
	"context"
	"sync"
	"time"
)

type turns struct {
	mutex  sync.Mutex
	queues map[string]*queue
}

type queue struct {
	turn   chan struct{} // full during a turn
	length int
}

// take waits for the turn, and returns a function that ends it, even if there is an error.
func (t *turns) take(ctx context.Context, key string, deadline time.Time) (func(), error) {
	detail := "earlier updates of " + key + " have taken too long, and nothing was written"
	var err error = &Error{Code: "update_timeout", Detail: detail}
	if time.Now().After(deadline) {
		return func() {}, err
	}
	q, late := t.count(key, 1), time.NewTimer(time.Until(deadline))
	defer late.Stop()
	select {
	case q.turn <- struct{}{}:
		var once sync.Once
		return func() { once.Do(func() { <-q.turn; t.count(key, -1) }) }, nil
	case <-ctx.Done():
		err = interrupted(ctx)
	case <-late.C:
	}
	t.count(key, -1)
	return func() {}, err
}

// count changes the length of a queue, which exists only while it is not empty.
func (t *turns) count(key string, change int) *queue {
	t.mutex.Lock()
	defer t.mutex.Unlock()
	q := t.queues[key]
	if q == nil {
		q = &queue{turn: make(chan struct{}, 1)}
		t.queues[key] = q
	}
	if q.length += change; q.length == 0 {
		delete(t.queues, key)
	}
	return q
}
