package kvs

import (
	"context"
	"encoding/json"
)

// Result is what one operation of a batch has done. If the key does not exist, it is zero.
type Result struct {
	Value []byte // of a get
	Entry        // what a get has found, or what a write has made
	Err   error  // an *Error, if this operation has failed
}

// Batch sends many gets, or many puts and deletes, of local keys in one request, and returns a
// Result for each. The argument is any value whose JSON is a list of operations as in Txn. A write
// may have an "expected" beside it. This is not a transaction: each operation succeeds or fails by
// itself. A retry never writes twice.
//
// Batch fails with "too_many_operations" beyond the node's limit, which is 2,048 by default, and
// with "outcome_unknown" if the writes may have run. Client lists the other errors.
func (c *Client) Batch(ctx context.Context, list any) ([]Result, error) {
	var sent struct{ Operations operations }
	content, err := asJSON(object{"operations": list})
	if err == nil {
		err = json.Unmarshal(content.data, &sent)
	}
	if err != nil {
		return nil, err
	} else if len(sent.Operations) == 0 {
		return nil, nil
	}
	keys, writes := sent.Operations.keys()
	r := request{method: "POST", path: "/batch?exact=true", body: content, seen: c.seen.of(keys...)}
	if len(writes) > 0 {
		r.kind = write
	}
	var outcome struct {
		Results []struct {
			Get, Put, Delete *envelope
			Error            *struct{ Code, Detail string }
		}
	}
	got, err := c.nodes.send(ctx, r, &outcome)
	if err != nil {
		return nil, err
	}
	results, written := make([]Result, len(outcome.Results)), []string{}
	for at, one := range outcome.Results {
		if made := or(one.Put, one.Delete); made != nil {
			results[at].Entry = Entry{made.Version, made.ExpiresAt}
			written = append(written, made.Key)
		} else if one.Get != nil {
			results[at] = Result{Value: one.Get.bytes(), Entry: Entry{one.Get.Version, one.Get.ExpiresAt}}
		} else if one.Error != nil && one.Error.Code != "key_not_found" {
			results[at].Err = &Error{Code: one.Error.Code, Detail: one.Error.Detail}
		}
	}
	c.seen.remember(got, written...)
	return results, nil
}
