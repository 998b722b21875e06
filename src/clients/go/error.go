package kvs

import (
	"errors"
	"time"
)

// Error is a failed call. Code is the node's error code, or one of these:
//
//   - "unavailable": no node has answered, and nothing was written.
//   - "outcome_unknown": a write may have taken effect.
//   - "update_timeout": earlier updates of the key have taken too long, and nothing was written.
//   - "lock_timeout": a lock could not be taken in time.
//   - "lock_lost": a lock was taken away, or could not be renewed in time.
//   - "not_mergeable": a value in a conflict is unknown, deleted or not JSON.
type Error struct {
	Code   string
	Detail string
	// With "past_unknown", Earliest is how far back the node can answer, and Keys has up to 100 keys
	// whose history is too short.
	Earliest time.Time
	Keys     []string
	// With "merge_conflict", Fields has up to 100 JSON pointers to what both sides have changed.
	Fields []string

	current   envelope // the key's value, if a condition failed
	freshUUID string   // replaces a uuid that was dated by a wrong clock
	seen      string
	status    int // 0 if there was no response
	temporary bool
	inDoubt   bool // whether this attempt may have taken effect
	cause     error
}

func (e *Error) Error() string { return e.Code + ": " + e.Detail }
func (e *Error) Unwrap() error { return e.cause }

// Local keys are best written on one node, so a call waits for a node that is only busy.
func (e *Error) isBusy() bool { return e.status == 429 || e.Code == "overloaded" }

// Code returns the code of an *Error, such as "key_not_found", and "" for any other error.
func Code(err error) string { return details(err).Code }

func details(err error) *Error {
	found := &Error{}
	errors.As(err, &found)
	return found
}

func ignoring(code string, err error) error {
	if Code(err) == code {
		return nil
	}
	return err
}
