// Resolves the reports of lost writes, and asks for merges.

package kvs

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"log"
	"time"
)

// Decide returns the value that resolves a conflict: a Side, or anything that Put can store. Return
// Side{Absent: true} to delete the key, or nil to leave the report alone. Of its arguments, only base
// may be unknown.
type Decide func(base, lost, current Side) (any, error)

// Merge returns the JSON value ours with the changes that theirs has made to base. Pass an absent
// base if each side created its value. Numbers keep all their digits.
//
// Merge fails with "merge_conflict" if both have changed a field, and the Error's Fields names those.
// It fails with "not_mergeable" if a Side is unknown or not JSON, or if only one of ours and theirs
// is absent. Client lists the other errors.
func (c *Client) Merge(ctx context.Context, base, ours, theirs Side) (Side, error) {
	if ours.Absent && theirs.Absent {
		return ours, nil
	}
	names, sides := []string{"ours", "theirs", "base"}, []Side{ours, theirs, base}
	if base.Absent {
		sides = sides[:2]
	}
	// json.Marshal would change the layout.
	var fields [][]byte
	for at, side := range sides {
		switch name := names[at]; {
		case side.Absent:
			return Side{}, notMergeable("`" + name + "` is deleted")
		case !side.Known():
			return Side{}, notMergeable("`" + name + "` is unknown")
		case !json.Valid(side.Value):
			return Side{}, notMergeable("`" + name + "` is not JSON")
		default:
			fields = append(fields, fmt.Appendf(nil, "%q:%s", name, side.Value))
		}
	}
	content := body{fmt.Appendf(nil, "{%s}", bytes.Join(fields, []byte(","))), "application/json"}
	var merged json.RawMessage
	r := request{method: "POST", path: "/merge", body: content}
	if _, err := c.nodes.send(ctx, r, &merged); err != nil {
		return Side{}, err
	}
	return Side{Value: merged, ContentType: or(ours.ContentType, content.contentType)}, nil
}

// Resolve calls ResolveReport for each of the Reports, and returns how many it has resolved. It
// fails like those two calls.
func (c *Client) Resolve(
	ctx context.Context, prefix string, options ReportOptions, decide Decide,
) (count int, err error) {
	err = c.Reports(ctx, prefix, options, func(report Report) error {
		isResolved, err := c.ResolveReport(ctx, report, decide)
		if isResolved {
			count++
		}
		return err
	})
	return count, err
}

// ResolveReport stores what decide returns and dismisses the report, in one commit. decide runs
// again if another write comes first. An existing key keeps its expiry. A missing key gets the lost
// write's TTL. ResolveReport returns whether this call has resolved the report.
//
// The report stays, with a warning in the log, if decide returns an error of Merge, or if a value is
// too large, or the lost one is unknown. Unverified and "let_go" reports are skipped. ResolveReport
// fails with any other error of decide, and like Put.
func (c *Client) ResolveReport(ctx context.Context, report Report, decide Decide) (bool, error) {
	if report.Unverified || report.Causal == "let_go" {
		return false, nil
	}
	isResolved, err := c.resolve(ctx, report, decide)
	switch Code(err) {
	case "merge_conflict", "not_mergeable", "bad_json", "value_too_large", "body_too_large",
		"not_seen_yet":
		// These concern one conflict, which must not keep a resolver from the others.
		why := err.Error()
		if fields := details(err).Fields; len(fields) > 0 {
			why = fmt.Sprintf("both sides have changed %q", fields)
		}
		log.Printf("the conflict over %q is not resolved: %s", report.Key, why)
		return false, nil
	}
	return isResolved, ignoring("report_not_found", err)
}

func (c *Client) resolve(ctx context.Context, report Report, decide Decide) (bool, error) {
	if !report.Lost.Known() {
		return false, notMergeable("the lost value is not stored")
	}
	for {
		old, err := c.read(ctx, report.Key)
		if ignoring("key_not_found", err) != nil {
			return false, err
		}
		value, err := decide(report.Base.clone(), report.Lost.clone(), old.side())
		if side, isSide := value.(Side); err != nil || value == nil || (isSide && !side.Known()) {
			return false, err
		}
		change, err := report.changeTo(value, old)
		if err != nil {
			return false, err
		}
		r := c.request("POST", "resolve", report.Key, write)
		r.path, r.body = report.path("resolve"), swapBody(old.Version, change)
		if _, err = c.write(ctx, report.Key, r); Code(err) != "precondition_failed" {
			return err == nil, err
		}
	}
}

// changeTo describes the write of value for a swap.
func (r Report) changeTo(value any, old envelope) (object, error) {
	like, ttl := old, "keep"
	if old.UUID == "" {
		if like, ttl = r.lost, ""; !like.ExpiresAt.IsZero() {
			ttl = duration(longer(like.ExpiresAt.Sub(time.UnixMicro(like.Timestamp)), time.Millisecond))
		}
	}
	if side, isSide := value.(Side); isSide && side.Absent {
		return object{"delete": true}, nil
	} else if isSide {
		value, like.ContentType = side.Value, or(side.ContentType, like.ContentType)
	}
	content, err := encode(value, like)
	return content.fields(ttl), err
}

// clone keeps a function that changes its arguments from changing those of its next run.
func (s Side) clone() Side {
	s.Value = append(s.Value[:0:0], s.Value...)
	return s
}

func notMergeable(why string) error { return &Error{Code: "not_mergeable", Detail: why} }
