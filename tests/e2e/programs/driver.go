// Makes the calls of the tests with the Go client. driver.py describes the protocol.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"time"
	_ "unsafe" // for go:linkname

	kvs "kvs-client"
)

type object = map[string]any

type seconds float64

func (s seconds) span() time.Duration { return time.Duration(s * 1e9) }

type request struct {
	ID                            int
	Client, URL, Call, Key, Value string
	TTL, Hold, Deadline           seconds
	Wait, Timeout                 *seconds
	RetryFor                      *seconds `json:"retry_for"`
	Expected                      kvs.Version
	Txn, Patch, Operations        json.RawMessage
	Nested                        string
	By                            int64
	ChangesOnly                   bool `json:"changes_only"`
	Follow, Fails                 bool
	OnGap                         bool     `json:"on_gap"`
	GapWait                       *seconds `json:"gap_wait"`
	Skip                          []string
	Until, At                     int64
	AfterKey                      string `json:"after_key"`
	Sides                         [3]string
	Answer                        string
	kvs.ListOptions
}

type session struct {
	db     *kvs.Client
	mirror *kvs.Mirror
	watch  *kvs.Watch
}

// orNull returns nil for the zero value.
func orNull[T comparable](value T) any {
	if value == *new(T) {
		return nil
	}
	return value
}

func unix(at time.Time) any {
	if at.IsZero() {
		return nil
	}
	return float64(at.UnixMicro()) / 1e6
}

func text(value []byte) any {
	if value == nil {
		return nil
	}
	return string(value)
}

func texts(all map[string][]byte, err error) (any, error) {
	found := object{}
	for key, value := range all {
		found[key] = text(value)
	}
	return found, err
}

func swapped(swap kvs.Swap, err error) (any, error) {
	return object{"swapped": swap.Swapped, "version": orNull(swap.Version), "value": text(swap.Value)}, err
}

func holdLock(ctx context.Context, db *kvs.Client, r request) (held any, err error) {
	work := func(ctx context.Context, token int64) error {
		began := time.Now()
		select {
		case <-ctx.Done():
		case <-time.After(r.Hold.span()):
		}
		held = []any{unix(began), unix(time.Now()), token}
		return nil
	}
	if r.Wait == nil {
		err = db.Lock(ctx, r.Key, r.TTL.span(), work)
	} else {
		err = db.TryLock(ctx, r.Key, r.TTL.span(), r.Wait.span(), work)
	}
	if held != nil {
		return held, nil
	}
	return nil, err
}

func plainGaps(gaps ...kvs.Gap) []any {
	rows := []any{}
	for _, gap := range gaps {
		rows = append(rows, []any{gap.First, orNull(gap.Count)})
	}
	return rows
}

func consume(ctx context.Context, db *kvs.Client, r request) (result any, err error) {
	entries, gaps := []any{}, []any{}
	options := kvs.ConsumeOptions{UntilEmpty: !r.Follow}
	if r.GapWait != nil {
		options.GapWait = r.GapWait.span() - 1 // negative for no wait
	}
	if r.OnGap {
		options.OnGap = func(gap kvs.Gap) { gaps = append(gaps, plainGaps(gap)...) }
	}
	consumer := db.Consume(r.Key, options)
	defer func() {
		if r.Fails {
			_ = recover()
		}
		if failed := consumer.Close(); err == nil {
			result, err = object{"entries": entries, "gaps": gaps}, failed
		}
	}()
	for consumer.Next(ctx) {
		entry, isSkipped := consumer.Entry(), false
		entries = append(entries, []any{entry.ID, text(entry.Value), entry.Late, plainGaps(entry.Missing...)})
		for _, skipped := range r.Skip {
			isSkipped = isSkipped || skipped == string(entry.Value)
		}
		if !isSkipped {
			entry.Ack()
		}
		if len(entries) == r.Limit && r.Fails {
			panic("the caller has failed")
		} else if len(entries) == r.Limit {
			break
		}
	}
	return nil, consumer.Err()
}

func complete(ctx context.Context, db *kvs.Client, r request) (any, error) {
	var until time.Time
	var wait time.Duration
	if r.Until != 0 {
		until = time.Unix(r.Until, 0)
	}
	if r.Wait != nil {
		wait = r.Wait.span()
	}
	found, err := db.Complete(ctx, r.Key, until, wait)
	rows := []any{}
	for _, one := range found.Behind {
		rows = append(rows, []any{one.Name, one.State, unix(one.CompleteUntil), one.Unsent, one.MayHaveLost})
	}
	return []any{found.Complete, unix(found.Until), found.Sites, rows}, err
}

func sideText(side kvs.Side) string {
	if side.Absent {
		return "ABSENT"
	} else if !side.Known() {
		return "UNKNOWN"
	}
	return string(side.Value)
}

func sideOf(text string) kvs.Side {
	if text == "ABSENT" || text == "UNKNOWN" {
		return kvs.Side{Absent: text == "ABSENT"}
	}
	return kvs.Side{Value: []byte(text)}
}

func reports(ctx context.Context, db *kvs.Client, r request) (any, error) {
	rows, enough := []any{}, errors.New("enough")
	err := db.Reports(ctx, r.Key, kvs.ReportOptions{Follow: r.Follow}, func(it kvs.Report) error {
		rows = append(rows, []any{
			it.Key, sideText(it.Base), sideText(it.Lost), sideText(it.Winner), it.Causal,
			orNull(it.Site), orNull(it.Member), orNull(it.LostBy), orNull(it.WonBy), it.Unverified,
		})
		if len(rows) == r.Limit {
			return enough
		}
		return nil
	})
	if err == enough {
		return rows, nil
	}
	return rows, err
}

func dismiss(ctx context.Context, db *kvs.Client, r request) (any, error) {
	rows := []any{}
	err := db.Reports(ctx, r.Key, kvs.ReportOptions{}, func(report kvs.Report) (err error) {
		var row [2]bool
		for at := 0; at < len(row) && err == nil; at++ {
			row[at], err = db.Dismiss(ctx, report)
		}
		rows = append(rows, row)
		return err
	})
	return rows, err
}

func resolve(ctx context.Context, db *kvs.Client, r request) (any, error) {
	runs := []any{}
	decide := func(base, lost, current kvs.Side) (any, error) {
		runs = append(runs, []string{sideText(base), sideText(lost), sideText(current)})
		switch r.Answer {
		case "merge":
			return db.Merge(ctx, base, current, lost)
		case "lost":
			return lost, nil
		}
		return nil, nil
	}
	count, err := db.Resolve(ctx, r.Key, kvs.ReportOptions{}, decide)
	return []any{count, runs}, err
}

func get(ctx context.Context, db *kvs.Client, r request) (_ any, err error) {
	var value string
	if r.At == 0 {
		err = db.Get(ctx, r.Key, &value)
	} else {
		err = db.GetAt(ctx, r.Key, time.UnixMilli(r.At), &value)
	}
	if kvs.Code(err) == "key_not_found" {
		return nil, nil
	}
	return value, err
}

func batch(ctx context.Context, db *kvs.Client, r request) (any, error) {
	results, err := db.Batch(ctx, r.Operations)
	rows := make([]any, len(results))
	for at, one := range results {
		if one.Err != nil {
			rows[at] = kvs.Code(one.Err)
		} else if one.Value != nil {
			rows[at] = []any{text(one.Value)}
		} else if one.Version.UUID != "" {
			rows[at] = "written"
		}
	}
	return rows, err
}

func run(ctx context.Context, s *session, r request) (_ any, err error) {
	switch db := s.db; r.Call {
	case "read":
		var value string
		entry, err := db.Read(ctx, r.Key, &value)
		if entry.Version.UUID == "" {
			return nil, err
		}
		return object{"value": value, "version": entry.Version}, err
	case "get":
		return get(ctx, db, r)
	case "expiry":
		entry, err := db.Read(ctx, r.Key, new([]byte))
		return unix(entry.ExpiresAt), err
	case "list":
		return texts(db.List(ctx, r.Key))
	case "put":
		version, err := db.Put(ctx, r.Key, r.Value, r.TTL.span())
		return orNull(version), err
	case "delete":
		return nil, db.Delete(ctx, r.Key)
	case "delete_prefix":
		return db.DeletePrefix(ctx, r.Key)
	case "cas":
		return swapped(db.CAS(ctx, r.Key, r.Expected, r.Value, 0))
	case "delete_if":
		return swapped(db.DeleteIf(ctx, r.Key, r.Expected))
	case "update":
		return kvs.Update(ctx, db, r.Key, r.TTL.span(), func(old string) string {
			if r.Nested != "" {
				_, _ = kvs.Update(ctx, db, r.Nested, 0, func(old string) string { return old + "nested" })
			}
			r.Nested = ""
			return old + r.Value
		})
	case "increment":
		return db.Increment(ctx, r.Key, r.By, r.TTL.span())
	case "patch":
		return db.Patch(ctx, r.Key, r.Patch, r.TTL.span())
	case "entries":
		if r.ListOptions.AfterKey = r.AfterKey; r.At != 0 {
			r.ListOptions.At = time.UnixMilli(r.At)
		}
		all, err := db.ListWith(ctx, r.Key, r.ListOptions)
		rows := []any{}
		for _, one := range all {
			rows = append(rows, []any{one.Key, text(one.Value), one.Version})
		}
		return rows, err
	case "touch":
		return db.Touch(ctx, r.Key, r.TTL.span())
	case "history":
		all, err := db.History(ctx, r.Key)
		rows := []any{}
		for _, one := range all {
			rows = append(rows, []any{text(one.Value), one.Version, one.Deleted})
		}
		return rows, err
	case "batch":
		return batch(ctx, db, r)
	case "lock":
		return holdLock(ctx, db, r)
	case "watch":
		if r.ChangesOnly {
			s.watch, err = db.WatchChanges(ctx, r.Key)
			return nil, err
		} else if s.watch == nil {
			s.watch, err = db.Watch(ctx, r.Key)
			return nil, err
		}
		change := <-s.watch.Changes
		if change.Type == "put" {
			return []any{change.Type, change.Key, text(change.Value), change.Version}, nil
		}
		return []any{change.Type, change.Key}, s.watch.Err()
	case "mirror":
		if s.mirror == nil {
			s.mirror, _ = db.Mirror(ctx, r.Key, nil)
		}
		return texts(s.mirror.All())
	case "append":
		id, err := db.Append(ctx, r.Key, r.Value)
		return orNull(id), err
	case "consume":
		return consume(ctx, db, r)
	case "complete":
		return complete(ctx, db, r)
	case "reports":
		return reports(ctx, db, r)
	case "dismiss":
		return dismiss(ctx, db, r)
	case "merge":
		merged, err := db.Merge(ctx, sideOf(r.Sides[0]), sideOf(r.Sides[1]), sideOf(r.Sides[2]))
		return sideText(merged), err
	case "resolve":
		return resolve(ctx, db, r)
	case "copies":
		return db.WaitForCopies(ctx, r.Key, int(r.By), r.TTL.span())
	case "connected":
		return db.IsConnected(ctx)
	case "mirror_connected":
		return s.mirror.IsConnected(ctx)
	}
	outcome, err := s.db.Txn(ctx, r.Txn)
	return outcome.Succeeded, err
}

func answer(s *session, r request) {
	ctx := context.Background()
	if r.Deadline != 0 {
		limited, cancel := context.WithTimeout(ctx, r.Deadline.span())
		defer cancel()
		ctx = limited
	}
	result, err := run(ctx, s, r)
	outcome, code := object{"id": r.ID, "result": result}, kvs.Code(err)
	if errors.Is(err, context.DeadlineExceeded) && code != "outcome_unknown" {
		code = "cancelled"
	}
	if code != "" {
		outcome = object{"id": r.ID, "error": code}
	} else if err != nil {
		panic(err)
	}
	if failed := new(kvs.Error); errors.As(err, &failed) && failed.Fields != nil {
		outcome["fields"] = failed.Fields
	} else if failed.Keys != nil {
		outcome["keys"], outcome["earliest"] = failed.Keys, unix(failed.Earliest)
	}
	line, _ := json.Marshal(outcome)
	fmt.Println(string(line))
}

//go:linkname seenClock kvs-client.seenClock
var seenClock func() time.Time

// slowClock is the clock that SlowClock in callers.py describes.
func slowClock(file string) func() time.Time {
	began := time.Now()
	return func() time.Time {
		skipped, err := os.Stat(file)
		if err != nil {
			panic(err)
		}
		return began.Add(time.Since(began)/20 + seconds(skipped.Size()).span())
	}
}

func main() {
	if file := os.Getenv("SLOW_CLOCK"); file != "" {
		seenClock = slowClock(file)
	}
	sessions := map[string]*session{}
	for input := json.NewDecoder(os.Stdin); input.More(); {
		var r request
		err := input.Decode(&r)
		if err == nil && sessions[r.Client] == nil {
			var options []kvs.Option
			if r.Timeout != nil {
				options = append(options, kvs.WithTimeout(r.Timeout.span()))
			}
			if r.RetryFor != nil {
				options = append(options, kvs.WithRetryFor(r.RetryFor.span()))
			}
			sessions[r.Client] = &session{}
			token, ca := os.Getenv("KVS_TOKEN"), os.Getenv("KVS_CA")
			sessions[r.Client].db, err = kvs.New(r.URL, token, ca, options...)
		}
		if err != nil {
			panic(err)
		}
		go answer(sessions[r.Client], r)
	}
}
