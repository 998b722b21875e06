// Decides where a request may be repeated, and what the client knows in the end.

package kvs

import (
	"context"
	"crypto/rand"
	"fmt"
	"time"
)

const (
	pause = 100 * time.Millisecond
	// Buffers hide the progress of an upload, so a body gets the time that it needs at this rate.
	uploadBytesPerSecond = 10_000
)

type kind int

const (
	read  kind = iota
	write      // if its key is local, only the node that got it knows whether it has run
)

type request struct {
	method, path      string
	kind              kind
	isStrong          bool
	skipsQueue        bool
	hasNoUUID         bool // although it is a write
	body              body
	condition         string        // the name of a header that says "*"
	seen              seenTokens    // the writes that the node must have
	timeout, retryFor time.Duration // 0 for the client's settings
}

// isSettledBy reports whether this code also tells that the earlier attempts had no effect that is
// still wanted.
func (r request) isSettledBy(code string) bool {
	switch code {
	case "precondition_failed", "patch_failed", "not_json":
		// The voters give every attempt the same one of these answers.
		return r.isStrong
	}
	return code == "key_not_found" || code == "report_not_found"
}

type reply struct {
	seen    string
	node    int  // the node that has answered
	inDoubt bool // whether an earlier attempt may have taken effect
}

// send repeats a request until a node answers, as far as that is safe. It parses the response, unless
// an earlier attempt has stored the write.
func (n *nodes) send(ctx context.Context, r request, into any) (reply, error) {
	if ctx.Err() != nil {
		return reply{}, interrupted(ctx)
	}
	began, retryFor := time.Now(), or(r.retryFor, n.retryFor)
	var node int
	var uuid, seen string
	var inDoubt, isRedated bool
	var failed *Error
	var held *lane // in which this call has a slot
	release := func() { held.leave(); held = nil }
	defer release()
	for isFirst := true; ; isFirst = false {
		if !r.skipsQueue {
			next := n.lanes[laneName{r.isStrong, inDoubt}]
			if failed = next.enter(ctx, &began, retryFor, n.timeout); failed != nil {
				break
			}
			held = next
		}
		// Neither of these may grow stale in the queue.
		if isFirst {
			if node = n.current(r.isStrong); r.kind != read && !r.hasNoUUID {
				uuid = uuid7()
			}
		}
		// A call that its caller has ended says nothing about the node.
		if seen, failed = n.attempt(ctx, node, r, uuid, inDoubt, into); !hasEnded(ctx) {
			held.report(failed)
		}
		if failed == nil {
			return reply{seen, node, inDoubt}, nil
		}
		if failed.Code == "already_stored" {
			return reply{failed.seen, node, true}, nil
		}
		isOver := time.Since(began) >= retryFor
		if failed.freshUUID != "" && !inDoubt && !(isOver && isRedated) {
			uuid, isRedated = failed.freshUUID, true
			release()
			continue
		}
		inDoubt = inDoubt || (r.kind != read && failed.inDoubt)
		if !failed.temporary {
			break
		}
		if hasEnded(ctx) || (inDoubt && !r.isStrong) {
			if isOver && !hasEnded(ctx) {
				n.leave(node, r.isStrong)
			} else {
				n.suspect(node, r.isStrong)
			}
			// A proxy that has lost its node would send the retry to another.
			if failed.Code == "unavailable" && failed.status != 0 {
				break
			}
		} else if !failed.isBusy() {
			// A node that lacks one of our writes is still right for the other keys.
			if failed.Code != "not_seen_yet" {
				n.leave(node, r.isStrong)
			}
			node = n.after(node)
		}
		release() // only now, so that the next attempt in the queue avoids a node that has failed
		if isOver || !sleep(ctx, pause) {
			failed.cause = ctx.Err()
			break
		}
	}
	if inDoubt && !r.isSettledBy(failed.Code) {
		detail := fmt.Sprintf("the write may have taken effect (%v)", failed)
		return reply{}, &Error{Code: "outcome_unknown", Detail: detail, cause: failed}
	}
	return reply{}, failed
}

func (n *nodes) attempt(
	ctx context.Context, node int, r request, uuid string, inDoubt bool, into any,
) (string, *Error) {
	timeout := or(r.timeout, n.timeout)
	uploadTime := r.body.uploadTime()
	if uploadTime > timeout {
		// A frozen node would otherwise look like a slow upload.
		if _, failed := n.health(ctx, node, timeout); failed != nil && failed.status == 0 {
			failed.inDoubt = false
			return "", failed
		}
	}
	headers := map[string]string{
		"Content-Type": r.body.contentType,
		"Kvs-Seen":     r.seen.header(),
		// If this name were capitalized, net/http would repeat a write by itself, without Kvs-Retry.
		"idempotency-key": uuid,
	}
	if r.condition != "" {
		headers[r.condition] = "*"
	}
	if inDoubt {
		headers["Kvs-Retry"] = "true"
	}
	m := message{r.method, r.path, headers, r.body.data, timeout + uploadTime}
	return n.endpoints[node].fetch(ctx, m, into)
}

func (b body) uploadTime() time.Duration {
	return time.Duration(len(b.data)) * (time.Second / uploadBytesPerSecond)
}

// interrupted is the error of a call whose context has ended before it sent anything.
func interrupted(ctx context.Context) *Error {
	return &Error{Code: "unavailable", Detail: ctx.Err().Error(), cause: ctx.Err()}
}

// hasEnded also looks at the deadline, which a dial can notice before the context does.
func hasEnded(ctx context.Context) bool {
	deadline, hasDeadline := ctx.Deadline()
	return ctx.Err() != nil || (hasDeadline && time.Until(deadline) <= 0)
}

// sleep returns false if ctx ends first.
func sleep(ctx context.Context, span time.Duration) bool {
	over, cancel := context.WithTimeout(ctx, span)
	defer cancel()
	<-over.Done()
	return ctx.Err() == nil
}

// The date in this kind of uuid lets the voters refuse a retry that they have forgotten.
func uuid7() string {
	var random [10]byte
	if _, err := rand.Read(random[:]); err != nil {
		panic(err)
	}
	random[0] = 0x70 | random[0]&0x0f
	random[2] = 0x80 | random[2]&0x3f
	date := time.Now().UnixMilli()
	return fmt.Sprintf("%08x-%04x-%x-%x-%x", date>>16, date&0xffff, random[:2], random[2:4], random[4:])
}
