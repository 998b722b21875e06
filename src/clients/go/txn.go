package kvs

import (
	"context"
	"encoding/json"
)

// Outcome says which branch of a transaction has run, and has a result for each of its operations.
type Outcome struct {
	Succeeded bool
	Failed    []int // the comparisons that failed
	Results   []json.RawMessage
}

// Txn runs txn, which is any value whose JSON has the lists that "kvs txn --help" describes. The
// transaction never runs twice, even if the client retries the request. A comparison that fails is
// reported in the Outcome, not as an error.
//
// Txn fails with "strong_prefix" if it names a strong key but does not stay within one group, with
// "too_many_operations" if it exceeds the node's limit, and with "outcome_unknown" if it may have
// run. Client lists the other errors.
func (c *Client) Txn(ctx context.Context, txn any) (outcome Outcome, err error) {
	var lists struct {
		Compare          []struct{ Key string }
		Success, Failure operations
	}
	r := request{method: "POST", path: "/txn"}
	if r.body, err = asJSON(txn); err == nil {
		err = json.Unmarshal(r.body.data, &lists)
	}
	if err != nil {
		return outcome, err
	}
	keys, writes := append(lists.Success, lists.Failure...).keys()
	for _, comparison := range lists.Compare {
		keys = append(keys, comparison.Key)
	}
	if len(writes) > 0 {
		r.kind = write
	}
	r.isStrong, r.seen = len(keys) > 0 && isStrong(keys[0]), c.seen.of(keys...)
	got, err := c.nodes.send(ctx, r, &outcome)
	if _, writes = lists.Failure.keys(); outcome.Succeeded {
		_, writes = lists.Success.keys()
	}
	for _, result := range outcome.Results {
		// An append has no key until it has run.
		var one struct{ Append struct{ Key string } }
		if json.Unmarshal(result, &one) == nil {
			writes = append(writes, one.Append.Key)
		}
	}
	c.seen.remember(got, writes...)
	// As with a swap, an earlier attempt may be why the comparisons have failed.
	if got.inDoubt && !r.isStrong && !outcome.Succeeded {
		detail := "an earlier attempt of the transaction may have succeeded"
		return Outcome{}, &Error{Code: "outcome_unknown", Detail: detail}
	}
	return outcome, err
}

type operations []map[string]struct{ Key string }

func (list operations) keys() (all, written []string) {
	for _, operation := range list {
		for name, fields := range operation {
			if all = append(all, fields.Key); name != "get" {
				written = append(written, fields.Key)
			}
		}
	}
	return all, written
}
