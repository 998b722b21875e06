// Package kvs is a client for kvs.
//
// Keep counters, locks and unique names that several processes share under strong/. Other keys are
// local: each node decides their swaps alone, so two nodes can both accept a swap of the same
// version.
//
// A string is stored as text, a []byte as it is, and anything else as JSON.
package kvs

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"math/rand"
	"net/url"
	"time"
)

const (
	// An update's function that takes longer loses its turn. It may be waiting for another update,
	// and Go has no way to tell.
	changeMax              = time.Second
	backoffMin, backoffMax = 10 * time.Millisecond, 500 * time.Millisecond
)

// Client uses the first working node in its list. Goroutines can share it.
//
// Each call's documentation names its particular errors, by the code that Code returns. Any call
// that makes a request can also fail with one of these codes, or with another of the node's codes:
//
//   - "unavailable": no node has answered in the time that WithRetryFor sets.
//   - "no_quorum": the key is strong, and no majority of the voters is available.
//   - "not_seen_yet": no reachable node has this client's last write of the key.
//   - "unauthenticated" or "forbidden": the token is missing or invalid, or does not allow the call.
//   - "outcome_unknown": the call is a write, and may have taken effect.
//
// If a call ends because of its context, errors.Is finds the context's error. A write that may have
// taken effect always has the code "outcome_unknown".
type Client struct {
	nodes *nodes
	seen  seenWrites
	turns *turns
}

// Get reads the value of key into the variable that into points to. A *[]byte gets the value's
// bytes, a *string gets its text, and any other type is decoded from JSON.
//
// Get fails with "key_not_found" if the key does not exist, and with the error of encoding/json if
// the value does not fit the variable. Client lists the other errors.
func (c *Client) Get(ctx context.Context, key string, into any) error {
	found, err := c.read(ctx, key)
	if err != nil {
		return err
	}
	return found.decode(into)
}

// GetAt is like Get, but reads the value that key had at an earlier time. It fails with
// "past_unknown" if the node cannot tell that value. Strong keys have no past.
func (c *Client) GetAt(ctx context.Context, key string, at time.Time, into any) error {
	found, err := c.readWith(ctx, key, "&at="+timeText(at), 0)
	if err != nil {
		return err
	}
	return found.decode(into)
}

// Read reads the value of key into the variable that into points to, and returns its version and
// its expiry. If the key does not exist, it returns the zero Entry and no error. It otherwise
// decodes and fails like Get.
func (c *Client) Read(ctx context.Context, key string, into any) (Entry, error) {
	found, err := c.read(ctx, key)
	if err != nil {
		return Entry{}, ignoring("key_not_found", err)
	}
	return Entry{found.Version, found.ExpiresAt}, found.decode(into)
}

// Put stores value under key: a string as text, a []byte as it is, and anything else as JSON. The
// value expires after ttl, which is rounded down to milliseconds, or never if ttl is 0. Put returns
// the new version, or the zero Version if the write succeeded but its first response was lost.
//
// Put fails with "value_too_large" if the value exceeds the node's limit, and with
// "outcome_unknown" if the value may have been stored. Client lists the other errors.
func (c *Client) Put(ctx context.Context, key string, value any, ttl time.Duration) (Version, error) {
	content, err := encode(value, envelope{})
	if err != nil {
		return Version{}, err
	}
	r := c.request("PUT", "kv", key, write)
	r.body, r.seen = content, nil
	if ttl != 0 {
		r.path += "?ttl=" + duration(ttl)
	}
	return c.write(ctx, key, r)
}

// Delete deletes key. It is not an error if the key does not exist.
//
// Delete fails with "outcome_unknown" if the key may have been deleted. Client lists the other
// errors.
func (c *Client) Delete(ctx context.Context, key string) error {
	_, err := c.write(ctx, key, c.request("DELETE", "kv", key, write))
	return ignoring("key_not_found", err)
}

// DeletePrefix deletes the keys under prefix. It returns how many there were, without those of an
// attempt whose response was lost. It is not atomic: after an error, some keys may be deleted.
//
// DeletePrefix fails with "bad_request" if prefix is empty, and with "strong_prefix" if it is under
// strong/. Client lists the other errors.
func (c *Client) DeletePrefix(ctx context.Context, prefix string) (int, error) {
	r := request{method: "DELETE", path: "/scan/" + quote(prefix), kind: write, hasNoUUID: true}
	r.seen = c.seen.under(prefix)
	var erased struct{ Deleted int }
	got, err := c.nodes.send(ctx, r, &erased)
	c.seen.remember(got, prefix)
	return erased.Deleted, err
}

// DeleteIf deletes key if it has the expected version, as in CAS. A version mismatch is reported in
// the Swap, not as an error.
//
// DeleteIf fails with "outcome_unknown" if the key may have been deleted. Client lists the other
// errors.
func (c *Client) DeleteIf(ctx context.Context, key string, expected Version) (Swap, error) {
	swap, err := c.trySwap(ctx, key, expected, object{"delete": true})
	if Code(err) == "key_not_found" {
		return Swap{Swapped: true}, nil
	}
	return swap, err
}

// CAS stores value if key has the expected version. To compare only the UUID or only the Timestamp,
// set only that field. The zero Version expects that the key does not exist. The value expires
// after ttl, or never if ttl is 0.
//
// A version mismatch is reported in the Swap, not as an error. CAS otherwise encodes and fails like
// Put.
func (c *Client) CAS(
	ctx context.Context, key string, expected Version, value any, ttl time.Duration,
) (Swap, error) {
	content, err := encode(value, envelope{})
	if err != nil {
		return Swap{}, err
	}
	return c.trySwap(ctx, key, expected, content.fields(duration(ttl)))
}

// Update replaces the value of key with change(value), and returns the new value. An existing key
// keeps its expiry. A missing key begins as T's zero value, and expires after ttl unless that is 0.
//
// This client's updates of one key take turns. change runs again if another client writes first,
// but only one result is stored.
//
// Update fails with "update_timeout" if it has waited too long for its turn. It also fails if
// decoding the value into T would drop or rename a field, or round a number. Use json.RawMessage to
// accept any JSON. Its other errors are those of Put.
func Update[T any](
	ctx context.Context, c *Client, key string, ttl time.Duration, change func(T) T,
) (T, error) {
	began := time.Now()
	deadline := began.Add(shorter(longer(c.nodes.retryFor, c.nodes.timeout), forever))
	leave, err := c.turns.take(ctx, key, deadline)
	if err != nil {
		return *new(T), err
	}
	defer func() { leave() }()
	// The wait for the turn counts towards the time of the first request.
	retryFor := longer(c.nodes.retryFor-time.Since(began), 1)
	for backoff := backoffMin; ; backoff, retryFor = shorter(2*backoff, backoffMax), 0 {
		var value T
		lifetime := duration(ttl)
		old, err := c.readWith(ctx, key, "", retryFor)
		if err == nil {
			lifetime, err = "keep", old.decodeExactly(&value)
		}
		if ignoring("key_not_found", err) != nil {
			return value, err
		}
		changing := time.AfterFunc(changeMax, leave)
		value = change(value)
		hasTurn := changing.Stop()
		content, err := encode(value, old)
		if err == nil {
			_, err = c.swap(ctx, key, old.Version, content.fields(lifetime), "?queue=true")
		}
		if Code(err) != "precondition_failed" {
			return value, err
		}
		if !hasTurn {
			// The deadline ends a function that keeps updating its own key.
			if leave, err = c.turns.take(ctx, key, deadline); err != nil {
				return value, err
			}
		}
		// For a local key, the node has held back its answer until it was this client's turn.
		if isStrong(key) {
			// Before Go 1.20, every process gets the same numbers from the global source.
			jitter := rand.New(rand.NewSource(time.Now().UnixNano()))
			sleep(ctx, time.Duration(jitter.Int63n(int64(backoff))))
		}
	}
}

// Increment adds by, which may be negative, to the JSON integer in key, and returns the sum. An
// existing key keeps its expiry. A missing key counts from zero, and expires after ttl unless that
// is 0.
//
// Increment fails with "not_json" or "patch_failed" if the value is not a JSON integer. It fails
// with "outcome_unknown" if the increment may have counted, or has counted but its sum is unknown.
// Client lists the other errors.
func (c *Client) Increment(
	ctx context.Context, key string, by int64, ttl time.Duration,
) (int64, error) {
	var sum int64
	data, err := c.Patch(ctx, key, []object{{"op": "increment", "path": "", "by": by}}, ttl)
	if err == nil && json.Unmarshal(data, &sum) != nil {
		detail := "the increment has counted, but the sum was lost or exceeds 64 bits"
		err = &Error{Code: "outcome_unknown", Detail: detail}
	}
	return sum, err
}

// Patch edits the JSON value of key. The patch is any value whose JSON is an object of fields to
// set (null removes a field), or an array of JSON Patch operations. An existing key keeps its
// expiry. A missing key starts as an empty object, and expires after ttl unless that is 0.
//
// Patch returns the new value, or nil if it exceeds 64 KiB or the first response was lost.
//
// Patch fails with "not_json" if the value is not JSON, with "precondition_failed" if a "test"
// operation fails, and with "patch_failed" if another operation cannot be applied. Its other errors
// are those of Put.
func (c *Client) Patch(
	ctx context.Context, key string, patch any, ttl time.Duration,
) (json.RawMessage, error) {
	content, err := asPatch(patch)
	if err != nil {
		return nil, err
	}
	// A node would apply a TTL to an existing key too, so only a creating request has one.
	for exists := true; ; exists = !exists {
		r := c.request("PATCH", "kv", key, write)
		if r.body = content; !exists {
			r.condition, r.path = "If-None-Match", r.path+"?ttl="+duration(ttl)
		} else if ttl != 0 {
			r.condition = "If-Match"
		}
		var written envelope
		got, err := c.nodes.send(ctx, r, &written)
		c.seen.remember(got, key)
		isTest := ttl == 0 || exists == (details(err).current.UUID != "")
		if Code(err) != "precondition_failed" || isTest {
			return written.Data, err
		}
	}
}

// Touch makes key expire ttl from now, or removes its expiry if ttl is 0. This gives the key a new
// version. Touch returns whether the key exists.
//
// Touch fails with "outcome_unknown" if the expiry may have changed. Client lists the other errors.
func (c *Client) Touch(ctx context.Context, key string, ttl time.Duration) (bool, error) {
	r := c.request("POST", "touch", key, write)
	r.path += "?ttl=" + or(duration(ttl), "none")
	_, err := c.write(ctx, key, r)
	return err == nil, ignoring("key_not_found", err)
}

// History returns the revisions of key that the node has kept, newest first, or nil if there are
// none. Client lists the errors.
func (c *Client) History(ctx context.Context, key string) (all []Revision, err error) {
	r := request{method: "GET", path: "/history/" + quote(key), isStrong: isStrong(key)}
	var history struct{ Revisions []envelope }
	_, err = c.nodes.send(ctx, r, &history)
	for _, one := range history.Revisions {
		all = append(all, Revision{one.bytes(), one.Version, one.Deleted})
	}
	return all, ignoring("key_not_found", err)
}

// List returns the keys under prefix with the bytes of their values. Each key includes the prefix.
// The result is not a snapshot: keys can change while they are being listed. For a prefix under
// strong/, List asks the voters, and includes every write that was acknowledged before the call.
// Client lists the errors.
func (c *Client) List(ctx context.Context, prefix string) (map[string][]byte, error) {
	items, err := c.ListWith(ctx, prefix, ListOptions{})
	if err != nil {
		return nil, err
	}
	all := make(map[string][]byte, len(items))
	for _, item := range items {
		all[item.Key] = item.Value
	}
	return all, nil
}

// ListWith is like List, but returns the keys in order, each with its version and its expiry. It
// fails if options.Limit is negative, with "bad_request" if options.Quorum is set for a prefix
// outside strong/, and with "past_unknown" if the node cannot tell every key's value at options.At.
func (c *Client) ListWith(ctx context.Context, prefix string, options ListOptions) ([]Item, error) {
	if options.Limit < 0 {
		return nil, errors.New("the limit cannot be negative")
	}
	r := request{method: "GET", seen: c.seen.under(prefix)}
	path := "/scan/" + quote(prefix) + "?values=true"
	if options.Quorum || (isStrong(prefix+"/") && !options.Local) {
		r.isStrong, path = true, path+"&consistency=quorum"
	} else if options.At.IsZero() {
		path += "&consistency=local"
	}
	if !options.At.IsZero() {
		path += "&at=" + timeText(options.At)
	}
	var all []Item
	var start string
	if options.AfterKey != "" {
		start = "&after_key=" + url.QueryEscape(options.AfterKey)
	}
	for limit := or(options.Limit, math.MaxInt); ; {
		var page struct {
			Items []envelope
			Next  string
		}
		size := limit - len(all)
		if size > 1000 {
			size = 1000
		}
		r.path = fmt.Sprintf("%s&limit=%d%s", path, size, start)
		if _, err := c.nodes.send(ctx, r, &page); err != nil {
			return nil, err
		}
		for _, item := range page.Items {
			all = append(all, Item{item.Key, item.bytes(), Entry{item.Version, item.ExpiresAt}})
		}
		if page.Next == "" || len(all) >= limit {
			return all, nil
		}
		start = "&after=" + url.QueryEscape(page.Next)
	}
}

// Append adds an entry to the log under prefix, once, even if the client retries the request. It
// returns the entry's id, which is the key that the node has chosen, or "" if the append succeeded
// but its first response was lost.
//
// Append fails with "strong_prefix" if prefix is under strong/. It otherwise encodes and fails like
// Put.
func (c *Client) Append(ctx context.Context, prefix string, value any) (id string, err error) {
	r := request{method: "POST", path: "/log/" + quote(prefix), kind: write}
	if r.body, err = encode(value, envelope{}); err != nil {
		return "", err
	}
	var entry struct{ Key string }
	got, err := c.nodes.send(ctx, r, &entry)
	c.seen.remember(got, entry.Key)
	return entry.Key, err
}

// WaitForCopies waits until that many nodes have this client's last write of key on disk, or a later
// write of the key, and returns how many do. After a transaction, name any key that it has written
// to wait for all of its writes. The client asks the node that accepted the write, once.
//
// WaitForCopies fails with "too_few_copies" after wait, or after 5 seconds if wait is 0, and with
// "bad_request" if the cluster has fewer nodes. It also fails if the key is strong, or not among the
// last 10,000 that this client has written. Whatever the error, the write stands and keeps
// replicating.
func (c *Client) WaitForCopies(
	ctx context.Context, key string, copies int, wait time.Duration,
) (int, error) {
	last, isKnown := c.seen.last(key)
	if !isKnown {
		return 0, fmt.Errorf("%s is not a local key that this client has written lately", key)
	}
	wait = or(wait, 5*time.Second)
	path := fmt.Sprintf("/copies?min=%d&wait=%s", copies, duration(wait))
	m := message{"GET", path, map[string]string{"Kvs-Seen": last.token}, nil, wait + c.nodes.timeout}
	var found struct{ Copies int }
	if _, failed := c.nodes.endpoints[last.node].fetch(ctx, m, &found); failed != nil {
		failed.cause = ctx.Err()
		return 0, failed
	}
	return found.Copies, nil
}

// IsConnected reports whether the node that serves this client's local keys is connected to another
// member (or to a hub, if the node is a site). If no node answers, it returns false and no error.
func (c *Client) IsConnected(ctx context.Context) (bool, error) {
	return c.nodes.isConnected(ctx, c.nodes.current(false), len(c.nodes.endpoints))
}

// request begins a request for which the node must have this client's last write of key.
func (c *Client) request(method, route, key string, kind kind) request {
	path := "/" + route + "/" + quote(key)
	return request{method: method, path: path, kind: kind, isStrong: isStrong(key), seen: c.seen.of(key)}
}

func (c *Client) read(ctx context.Context, key string) (envelope, error) {
	return c.readWith(ctx, key, "", 0)
}

func (c *Client) readWith(
	ctx context.Context, key, query string, retryFor time.Duration,
) (found envelope, err error) {
	r := c.request("GET", "kv", key, read)
	r.path, r.retryFor = r.path+"?format=envelope"+query, retryFor
	_, err = c.nodes.send(ctx, r, &found)
	return found, err
}

func (c *Client) write(ctx context.Context, key string, r request) (written Version, err error) {
	got, err := c.nodes.send(ctx, r, &written)
	c.seen.remember(got, key)
	return written, err
}

func (c *Client) swap(
	ctx context.Context, key string, expected Version, change object, query string,
) (Version, error) {
	r := c.request("POST", "cas", key, write)
	r.path, r.body = r.path+query, swapBody(expected, change)
	return c.write(ctx, key, r)
}

func swapBody(expected Version, change object) body {
	if change["expected"] = expected; expected == (Version{}) {
		change["expected"] = object{"absent": true}
	}
	content, _ := asJSON(change) // strings and numbers cannot fail
	return content
}

func (c *Client) trySwap(ctx context.Context, key string, expected Version, change object) (Swap, error) {
	written, err := c.swap(ctx, key, expected, change, "")
	if Code(err) != "precondition_failed" {
		return Swap{Swapped: err == nil, Version: written}, err
	}
	current := details(err).current
	// A large value is omitted. If the token may not read it, so is its size.
	if current.Omitted && current.Size != nil {
		if current, err = c.read(ctx, key); err != nil {
			return Swap{}, ignoring("key_not_found", err)
		}
	}
	return Swap{Version: current.Version, Value: current.bytes()}, nil
}
