// A lock is a strong key with a lifetime, which its holder keeps renewing.
//
// A request for the lock can still win after its caller has given up. So a goroutine makes the
// requests, sees the last one through, and releases a lock that nobody is waiting for.

package kvs

import (
	"context"
	"errors"
	"fmt"
	"log"
	"time"
)

const (
	waitMax = time.Second     // how long one request waits on the node
	grace   = 2 * time.Second // how long a caller that gives up still waits for the last request
	forever = time.Duration(1 << 62)
)

// Work runs while a lock is held. token is the fencing token, which is greater than that of any
// earlier holder. If the lock cannot be renewed, ctx is cancelled while a third of the lease is
// left, so that the work has time to stop.
type Work = func(ctx context.Context, token int64) error

// Lock waits for the lock key, which must be under strong/, and holds it while work runs. If this
// process dies, the lock is free after ttl, which must be at least a second. The wait continues
// through outages until ctx ends, and Lock then returns the error of ctx.
//
// Work's context ends when the lock is lost, or when ctx ends. Lock returns the error of work, or
// "lock_lost" if the lock was lost. It also fails with a permanent error, such as "forbidden" if
// the token may not both read and write the key.
func (c *Client) Lock(ctx context.Context, key string, ttl time.Duration, work Work) error {
	return c.TryLock(ctx, key, ttl, forever, work)
}

// TryLock is like Lock, but the wait fails with "lock_timeout" after timeout. With a timeout of 0,
// the client tries to take the lock once, and fails like any other call if no majority of the
// voters is available.
func (c *Client) TryLock(
	ctx context.Context, key string, ttl, timeout time.Duration, work Work,
) (err error) {
	if !isStrong(key) {
		return fmt.Errorf("only a lock under strong/ holds on all nodes; use strong/%s", key)
	}
	if ttl < time.Second {
		return errors.New("ttl must be at least 1 second, so that the lock can be renewed")
	}
	l := &lock{client: c, key: key, holder: uuid7(), ttl: ttl}
	if err := l.acquire(ctx, shorter(longer(timeout, 0), forever)); err != nil {
		return err
	}
	held, lose := context.WithCancel(ctx)
	// The lock must last until work has returned, even if ctx ends before that.
	working, finish := context.WithCancel(context.Background())
	kept := make(chan bool, 1)
	go func() {
		kept <- l.keep(working)
		lose()
	}()
	defer func() {
		finish()
		if wasKept := <-kept; !l.release() || !wasKept {
			detail := key + " was taken away or could not be renewed in time"
			err = &Error{Code: "lock_lost", Detail: detail, cause: err}
		}
	}()
	return work(held, l.token)
}

type lock struct {
	client      *Client
	key, holder string
	ttl         time.Duration
	mayHold     bool
	token       int64
	renewed     time.Time
}

func (l *lock) acquire(ctx context.Context, timeout time.Duration) error {
	if ctx.Err() != nil {
		return ctx.Err()
	}
	wanted, giveUp := context.WithTimeout(ctx, or(timeout, forever)+grace)
	defer giveUp()
	outcome := make(chan error)
	running, finish := context.WithCancel(context.Background())
	go func() {
		defer finish()
		err := l.wait(wanted, timeout)
		if err != nil && l.mayHold {
			l.release()
		}
		select {
		case outcome <- err:
		case <-wanted.Done():
			if err == nil {
				l.release()
			}
		}
	}()
	select {
	case err := <-outcome:
		if err == nil || ctx.Err() == nil {
			return err
		}
	case <-wanted.Done():
		if ctx.Err() == nil {
			return l.timedOut()
		}
	}
	sleep(running, grace)
	return ctx.Err()
}

func (l *lock) timedOut() error {
	return &Error{Code: "lock_timeout", Detail: l.key + " could not be taken in time"}
}

// wait lets a request run to its end, even if wanted ends meanwhile.
func (l *lock) wait(wanted context.Context, timeout time.Duration) error {
	deadline := time.Now().Add(timeout)
	callersDeadline, _ := wanted.Deadline()
	total := time.Until(callersDeadline)
	for {
		wait := shorter(time.Until(deadline), time.Until(callersDeadline))
		hasWon, err := l.attempt(shorter(wait, waitMax), shorter(timeout, total))
		if hasWon {
			return nil
		}
		if err != nil {
			inDoubt := Code(err) == "outcome_unknown"
			l.mayHold = l.mayHold || inDoubt
			if timeout == 0 || !(inDoubt || l.client.nodes.mayPass(details(err))) {
				return err
			}
			log.Printf("still waiting for the lock %s: %v", l.key, err)
			sleep(wanted, 5*pause)
		}
		if wanted.Err() != nil || time.Until(deadline) <= 0 {
			return l.timedOut()
		}
	}
}

func (l *lock) attempt(wait, total time.Duration) (hasWon bool, err error) {
	n, create := l.client.nodes, l.lease(object{"absent": true})
	if wait >= time.Millisecond {
		create.path += "?wait=" + duration(wait)
		// A frozen node must not use up the whole wait.
		share := longer(total/time.Duration(len(n.endpoints)), waitMax)
		create.timeout = shorter(n.timeout, share) + wait
	}
	var written Version
	_, err = n.send(context.Background(), create, &written)
	if ignoring("precondition_failed", err) != nil {
		return false, err
	}
	// An earlier attempt may have taken the lock.
	if l.mayHold = err == nil || details(err).current.Text == l.holder; !l.mayHold {
		return false, nil
	}
	// It is unknown when the lease began, so begin it again.
	l.renewed = time.Now()
	_, err = n.send(context.Background(), l.lease(l.mine()), &written)
	l.token = written.Timestamp
	return err == nil && l.until(1) > 0, ignoring("precondition_failed", err)
}

// keep renews the lease until ctx ends, and returns whether it has lasted that long.
func (l *lock) keep(ctx context.Context) bool {
	for sleep(ctx, l.until(1)) {
		sent := time.Now()
		if l.swapWithin(ctx, l.until(2), l.lease(l.mine())) != nil {
			break
		}
		l.renewed = sent
	}
	return ctx.Err() != nil && l.until(2) > 0
}

// release returns false if the lock was gone. If no node answers, it expires.
func (l *lock) release() bool {
	limit := shorter(l.ttl/3, longer(l.client.nodes.retryFor, l.client.nodes.timeout))
	r := l.swap(object{"expected": l.mine(), "delete": true})
	return Code(l.swapWithin(context.Background(), limit, r)) != "precondition_failed"
}

func (l *lock) swapWithin(ctx context.Context, limit time.Duration, r request) error {
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	// Each node gets its share of the time, in case one of them hangs.
	r.timeout, r.retryFor = limit/time.Duration(len(l.client.nodes.endpoints)), limit
	_, err := l.client.nodes.send(ctx, r, new(Version))
	return err
}

// until returns the time until so many thirds of the lease have passed.
func (l *lock) until(thirds time.Duration) time.Duration {
	return time.Until(l.renewed.Add(l.ttl * thirds / 3))
}

func (l *lock) mine() object { return object{"text": l.holder} }

func (l *lock) lease(expected object) request {
	return l.swap(object{"expected": expected, "text": l.holder, "ttl": duration(l.ttl)})
}

func (l *lock) swap(fields object) request {
	r := l.client.request("POST", "cas", l.key, write)
	// A renewal cannot wait, and a wait for the lock would hold up the queue.
	r.skipsQueue = true
	r.body, _ = asJSON(fields) // strings and booleans cannot fail
	return r
}

// Go 1.19 has no min and max.
func shorter(a, b time.Duration) time.Duration {
	if a < b {
		return a
	}
	return b
}

func longer(a, b time.Duration) time.Duration { return -shorter(-a, -b) }
