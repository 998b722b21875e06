// Package kvs is a client for kvs.
//
// A string is stored as text, a []byte as it is, and anything else as JSON.
package kvs

import (
	"bufio"
	"bytes"
	"container/list"
	"context"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log"
	"net/http"
	"net/http/httptrace"
	"net/url"
	"os"
	"sort"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

const (
	silence  = 7 * time.Second  // a node answers within 5 s, and a watch has a heartbeat every 3 s
	patience = 20 * time.Second // how long a request keeps trying
	pause    = 100 * time.Millisecond

	seenKeysMax   = 10_000
	seenTokensMax = 16 // a node accepts no more in one request
)

// Error is a failed request.
type Error struct {
	Code   string // the node's error code, "unavailable", "outcome_unknown" or "lock_lost"
	Detail string

	current   envelope // the key's value, if a condition failed
	freshUUID string   // replaces a uuid that was dated by a wrong clock
	seen      string
	temporary bool
	fromProxy bool
	inDoubt   bool // whether this try may have taken effect
	cause     error
}

func (e *Error) Error() string { return e.Code + ": " + e.Detail }
func (e *Error) Unwrap() error { return e.cause }

// Code returns the code of an *Error, such as "key_not_found", and "" for any other error.
func Code(err error) string { return details(err).Code }

func details(err error) *Error {
	found := &Error{}
	errors.As(err, &found)
	return found
}

// Version identifies one write of a key. The zero Version stands for a key that does not exist.
type Version struct {
	UUID      string `json:"uuid,omitempty"`
	Timestamp int64  `json:"timestamp,omitempty"` // in microseconds since 1970
}

// Swap is the result of CAS.
//
// If the swap won, Version is the new version, or zero if only a lost response had it. If it lost,
// Value and Version are the current ones, or zero if the key does not exist. Value is also nil if
// the token may not read it.
type Swap struct {
	Swapped bool
	Version Version
	Value   []byte
}

// Client uses one node until it fails, and then the next. Goroutines can share it.
//
// It reads its own writes on any node, or fails with "not_seen_yet". A write that fails with
// "outcome_unknown" may have taken effect.
type Client struct {
	urls      []string
	token     atomic.Value // a string
	tokenFile string
	http      *http.Client
	node      atomic.Int64
	seen      seen
}

// FromEnv calls New with KVS_URL, KVS_TOKEN and KVS_CA. Without a token, it uses KVS_TOKEN_FILE.
func FromEnv() (*Client, error) {
	c, err := New(os.Getenv("KVS_URL"), os.Getenv("KVS_TOKEN"), os.Getenv("KVS_CA"))
	if file := os.Getenv("KVS_TOKEN_FILE"); err == nil && file != "" && c.token.Load() == "" {
		err = c.UseTokenFile(file)
	}
	return c, err
}

// UseTokenFile makes each request read the token from a file. Call it before the first request.
func (c *Client) UseTokenFile(path string) error {
	c.tokenFile = path
	_, err := os.ReadFile(path)
	return err
}

func (c *Client) currentToken() string {
	if c.tokenFile != "" {
		// The file may be empty or missing for a moment while it is replaced.
		if text, _ := os.ReadFile(c.tokenFile); len(text) > 0 {
			c.token.Store(string(text))
		}
	}
	return strings.TrimSpace(c.token.Load().(string))
}

// New takes the nodes, separated by commas, a token and a PEM file. Each may be empty.
func New(urls, token, ca string) (*Client, error) {
	if urls == "" {
		urls = "http://127.0.0.1:8080"
	}
	transport := &http.Transport{IdleConnTimeout: 30 * time.Second, MaxIdleConnsPerHost: 64}
	if ca != "" {
		pem, err := os.ReadFile(ca)
		if err != nil {
			return nil, err
		}
		transport.TLSClientConfig = &tls.Config{RootCAs: x509.NewCertPool()}
		if !transport.TLSClientConfig.RootCAs.AppendCertsFromPEM(pem) {
			return nil, fmt.Errorf("%s has no certificate", ca)
		}
	}
	// Following a redirect would turn a write into a read that succeeds.
	stay := func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse }
	c := &Client{seen: seen{writes: map[string]*list.Element{}}}
	c.token.Store(token)
	c.http = &http.Client{Transport: transport, CheckRedirect: stay}
	for _, one := range strings.Split(urls, ",") {
		one = strings.TrimRight(strings.TrimSpace(one), "/")
		if !strings.HasPrefix(one, "http://") && !strings.HasPrefix(one, "https://") {
			return nil, fmt.Errorf("each URL must start with http:// or https://: %s", urls)
		}
		c.urls = append(c.urls, one)
	}
	return c, nil
}

// Get reads the value of key into a pointer, or fails with "key_not_found".
func (c *Client) Get(ctx context.Context, key string, into any) error {
	found, err := c.read(ctx, key)
	if err != nil {
		return err
	}
	return found.decode(into)
}

// Read reads the value of key into a pointer, and returns its version. If the key does not exist,
// it returns the zero Version and no error.
func (c *Client) Read(ctx context.Context, key string, into any) (Version, error) {
	found, err := c.read(ctx, key)
	if err != nil {
		return Version{}, ignoring("key_not_found", err)
	}
	return found.Version, found.decode(into)
}

// Put stores a value, which expires after ttl unless that is 0.
func (c *Client) Put(ctx context.Context, key string, value any, ttl time.Duration) (err error) {
	r := request{method: "PUT", path: "/kv/" + quote(key), retry: retryOf(key, anyNode)}
	if ttl != 0 {
		r.path += "?ttl=" + duration(ttl)
	}
	if r.body, err = encode(value, envelope{}); err != nil {
		return err
	}
	got, err := c.repeat(ctx, r, nil)
	c.seen.remember(got.seen, key)
	return err
}

// Delete deletes key if it exists.
func (c *Client) Delete(ctx context.Context, key string) error {
	r := request{method: "DELETE", path: "/kv/" + quote(key), retry: retryOf(key, anyNode)}
	// A node that lacks our last write might find nothing to delete.
	r.seen = c.seen.of(key)
	got, err := c.repeat(ctx, r, nil)
	c.seen.remember(got.seen, key)
	return ignoring("key_not_found", err)
}

// CAS stores a value if key has the expected version. Set only UUID or Timestamp to expect just
// that, or neither to expect that the key does not exist. The value expires after ttl unless that
// is 0. A lost swap is not an error. Only a key under strong/ is safe from swaps on other nodes.
func (c *Client) CAS(
	ctx context.Context, key string, expected Version, value any, ttl time.Duration,
) (Swap, error) {
	content, err := encode(value, envelope{})
	if err != nil {
		return Swap{}, err
	}
	lifetime := ""
	if ttl != 0 {
		lifetime = duration(ttl)
	}
	written, err := c.swap(ctx, key, expected, content, lifetime, "")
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
	if current.Omitted || current.UUID == "" {
		return Swap{Version: current.Version}, nil
	}
	return Swap{Version: current.Version, Value: current.bytes()}, nil
}

// Update replaces the value with change(value), keeps its expiry, and returns the new value. A
// missing value is T's zero value, and JSON fields that T lacks are dropped.
//
// change runs again if another client writes first, but only one result is stored. After the error
// "outcome_unknown", one may have been. Only a key under strong/ is safe from updates on other nodes.
func Update[T any](ctx context.Context, c *Client, key string, change func(T) T) (T, error) {
	for {
		var value T
		old, err := c.read(ctx, key)
		if err == nil {
			err = old.decode(&value)
		}
		if ignoring("key_not_found", err) != nil {
			return value, err
		}
		value = change(value)
		content, err := encode(value, old)
		if err == nil {
			_, err = c.swap(ctx, key, old.Version, content, "keep", "?queue=true")
		}
		if Code(err) != "precondition_failed" {
			return value, err
		}
	}
}

// List returns the keys under prefix with the bytes of their values. It is not a snapshot.
func (c *Client) List(ctx context.Context, prefix string) (map[string][]byte, error) {
	r := request{method: "GET", seen: c.seen.under(prefix)}
	all := map[string][]byte{}
	for after := ""; ; {
		var page struct {
			Items []envelope
			Next  string
		}
		r.path = "/scan/" + quote(prefix) + "?values=true&limit=1000&after=" + url.QueryEscape(after)
		if _, err := c.repeat(ctx, r, &page); err != nil {
			return nil, err
		}
		for _, item := range page.Items {
			all[item.Key] = item.bytes()
		}
		if after = page.Next; after == "" {
			return all, nil
		}
	}
}

// Outcome says which list of a transaction has run, and has a result for each of its operations.
type Outcome struct {
	Succeeded bool
	Failed    []int // the comparisons that failed
	Results   []json.RawMessage
}

// Txn runs a transaction, which is any value whose JSON has the lists that "kvs txn --help"
// describes. It never runs twice. After the error "outcome_unknown", it may have run.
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
		r.retry = retryOf(writes[0], sameNode)
	}
	r.seen = c.seen.of(keys...)
	got, err := c.repeat(ctx, r, &outcome)
	if _, writes = lists.Failure.keys(); outcome.Succeeded {
		_, writes = lists.Success.keys()
	}
	c.seen.remember(got.seen, writes...)
	// As with a swap, an earlier try may be why the comparisons have failed.
	if got.inDoubt && r.retry == sameNode && !outcome.Succeeded {
		detail := "an earlier try of the transaction may have succeeded"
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

func (c *Client) read(ctx context.Context, key string) (found envelope, err error) {
	r := request{method: "GET", path: "/kv/" + quote(key) + "?format=envelope", seen: c.seen.of(key)}
	_, err = c.repeat(ctx, r, &found)
	return found, err
}

func (c *Client) swap(
	ctx context.Context, key string, expected Version, value body, ttl, query string,
) (written Version, err error) {
	content := base64.StdEncoding.EncodeToString(value.data)
	fields := object{"expected": expected, "data_base64": content, "content_type": value.contentType}
	if expected == (Version{}) {
		fields["expected"] = object{"absent": true}
	}
	if ttl != "" {
		fields["ttl"] = ttl
	}
	r := request{method: "POST", path: "/cas/" + quote(key) + query, retry: retryOf(key, sameNode)}
	r.body, _ = asJSON(fields) // strings and numbers cannot fail
	r.seen = c.seen.of(key)
	got, err := c.repeat(ctx, r, &written)
	c.seen.remember(got.seen, key)
	return written, err
}

// seen keeps the Kvs-Seen token of the last write of each local key, for the latest keys.
type seen struct {
	mutex  sync.Mutex
	writes map[string]*list.Element
	order  list.List // of seenWrite, oldest first
	count  int64
}

type seenWrite struct {
	number     int64
	key, token string
}

func (s *seen) remember(token string, keys ...string) {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	for _, key := range keys {
		if token != "" && !strings.HasPrefix(key, "strong/") {
			s.remove(s.writes[key])
			s.count++
			s.writes[key] = s.order.PushBack(seenWrite{s.count, key, token})
		}
	}
	for len(s.writes) > seenKeysMax {
		s.remove(s.order.Front())
	}
}

// of returns the latest tokens of keys that fit into a request.
func (s *seen) of(keys ...string) (tokens []string) {
	var writes []seenWrite
	s.mutex.Lock()
	for _, key := range keys {
		if found := s.writes[key]; found != nil {
			writes = append(writes, found.Value.(seenWrite))
		}
	}
	s.mutex.Unlock()
	sort.Slice(writes, func(a, b int) bool { return writes[a].number > writes[b].number })
	for _, write := range writes {
		if len(tokens) < seenTokensMax && !contains(tokens, write.token) {
			tokens = append(tokens, write.token)
		}
	}
	return tokens
}

func (s *seen) under(prefix string) []string {
	folder := strings.TrimSuffix(prefix, "/") + "/"
	var keys []string
	s.mutex.Lock()
	for key := range s.writes {
		if prefix == "" || strings.HasPrefix(key+"/", folder) {
			keys = append(keys, key)
		}
	}
	s.mutex.Unlock()
	return s.of(keys...)
}

func (s *seen) forget(tokens []string) {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	for _, write := range s.writes {
		if contains(tokens, write.Value.(seenWrite).token) {
			s.remove(write)
		}
	}
}

func (s *seen) remove(write *list.Element) {
	if write != nil {
		delete(s.writes, s.order.Remove(write).(seenWrite).key)
	}
}

// Mirror keeps its last values while no node answers. After a permanent error, such as an expired
// token, reading it returns that error. With a token file, it waits for a new token instead.
type Mirror struct {
	mutex   sync.RWMutex
	values  map[string]envelope
	changes map[string]*envelope // since the last "ready"; nil stands for a delete
	isReset bool                 // whether they replace all values
	err     error
}

// Mirror returns a complete copy of prefix and the keys under it, which stays current until ctx
// ends. Unless onChange is nil, it is called once the copy is complete, and after each change. The
// copy never shows a part of a transaction that its node has committed.
func (c *Client) Mirror(ctx context.Context, prefix string, onChange func(*Mirror)) (*Mirror, error) {
	m := &Mirror{changes: map[string]*envelope{}}
	begun := make(chan error, 1)
	var once sync.Once
	go func() {
		err := m.follow(ctx, c, prefix, func() {
			defer func() {
				// The next change may be the correction.
				if problem := recover(); problem != nil {
					log.Println("the callback of a kvs mirror has panicked:", problem)
				}
				once.Do(func() { begun <- nil })
			}()
			if onChange != nil {
				onChange(m)
			}
		})
		if m.values != nil && ctx.Err() == nil {
			log.Println("a kvs mirror has stopped:", err)
		}
		m.mutex.Lock()
		m.err = err
		m.mutex.Unlock()
		once.Do(func() { begun <- err })
	}()
	return m, <-begun
}

// Get reads the value of key, which includes the prefix, or fails with "key_not_found".
func (m *Mirror) Get(key string, into any) error {
	m.mutex.RLock()
	defer m.mutex.RUnlock()
	if m.err != nil {
		return m.err
	}
	if found, exists := m.values[key]; exists {
		return found.decode(into)
	}
	return &Error{Code: "key_not_found", Detail: "no such key: " + key}
}

// All returns every key with the bytes of its value.
func (m *Mirror) All() (map[string][]byte, error) {
	m.mutex.RLock()
	defer m.mutex.RUnlock()
	all := make(map[string][]byte, len(m.values))
	for key, found := range m.values {
		all[key] = found.bytes()
	}
	return all, m.err
}

func (m *Mirror) follow(ctx context.Context, c *Client, prefix string, changed func()) error {
	deadline := time.Now().Add(patience)
	r := request{method: "GET", path: "/watch/" + quote(prefix) + "?mirror=true", headers: headers{}}
	// It follows the client to another node, but a broken stream must not move the writes.
	node := c.node.Load()
	followed := node
	readEvents := func(_ http.Header, body io.Reader) error {
		for lines := bufio.NewReader(body); ; {
			block, err := readBlock(lines)
			var data envelope
			if err == nil && block["event"] != "" {
				err = json.Unmarshal([]byte(block["data"]), &data)
			}
			if err != nil {
				return err
			}
			if block["id"] != "" {
				r.headers["Last-Event-ID"] = block["id"]
			}
			if m.apply(block["event"], data) {
				changed()
			}
			if current := c.node.Load(); current == node {
				followed = node
			} else if current != followed {
				return io.EOF
			}
		}
	}
	for {
		failed := c.send(ctx, node, r, readEvents)
		if failed.Code == "unauthenticated" && c.tokenFile != "" && m.values != nil {
			log.Println("a kvs mirror is waiting for a new token:", failed)
			sleep(ctx, 20*pause)
		} else if !failed.temporary || (m.values == nil && time.Now().After(deadline)) {
			return failed
		}
		node++
		if current := c.node.Load(); current != followed {
			node, followed = current, current
		}
		if !sleep(ctx, 5*pause) {
			return ctx.Err()
		}
	}
}

// apply returns whether readers can see the event's effect.
func (m *Mirror) apply(event string, data envelope) bool {
	switch {
	case event == "reset":
		m.changes, m.isReset = map[string]*envelope{}, true
	case event == "put":
		m.changes[data.Key] = &data
	case event == "delete" || event == "expire":
		m.changes[data.Key] = nil
	case event == "ready" && (m.isReset || len(m.changes) > 0):
		m.mutex.Lock()
		defer m.mutex.Unlock()
		if m.isReset {
			m.values = map[string]envelope{}
		}
		for key, found := range m.changes {
			if found != nil {
				m.values[key] = *found
			} else {
				delete(m.values, key)
			}
		}
		m.changes, m.isReset = map[string]*envelope{}, false
		return true
	}
	return false
}

// readBlock reads one Server-Sent Event, and fails if it is cut off.
func readBlock(lines *bufio.Reader) (map[string]string, error) {
	block := map[string]string{}
	for {
		line, err := lines.ReadString('\n')
		if err != nil || line == "\n" {
			return block, err
		}
		name, value, _ := strings.Cut(strings.TrimSuffix(line, "\n"), ": ")
		block[name] = value
	}
}

// Lock waits for the lock key, and holds it while work runs. If this process dies, the lock is free
// after ttl.
//
// token is the fencing token, which is greater than that of any earlier holder. If the lock cannot
// be renewed, work's context ends while a third of the lease is left, and Lock returns "lock_lost".
func (c *Client) Lock(
	ctx context.Context, key string, ttl time.Duration, work func(ctx context.Context, token int64) error,
) (err error) {
	if !strings.HasPrefix(key, "strong/") {
		return fmt.Errorf("only a lock under strong/ holds on all nodes; use strong/%s", key)
	}
	if ttl < time.Second {
		return errors.New("ttl must be at least 1 second, so that the lock can be renewed")
	}
	l := &lock{client: c, path: "/cas/" + quote(key), holder: uuid7(), ttl: ttl}
	token, err := l.acquire(ctx)
	if err != nil {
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
	return work(held, token)
}

type lock struct {
	client       *Client
	path, holder string
	ttl          time.Duration
	renewed      time.Time
}

type object = map[string]any

func (l *lock) acquire(ctx context.Context) (int64, error) {
	create := l.lease(object{"absent": true})
	create.path += "?wait=2s"
	for {
		_, err := l.client.repeat(ctx, create, nil)
		// An earlier try may have taken the lock.
		if err == nil || details(err).current.Text == l.holder {
			// It is unknown when the lease began, so begin it again.
			l.renewed = time.Now()
			var written Version
			_, err = l.client.repeat(ctx, l.lease(l.mine()), &written)
			if err == nil && l.until(1) > 0 {
				return written.Timestamp, nil
			}
		}
		if err != nil && Code(err) != "precondition_failed" {
			return 0, err
		}
	}
}

// keep renews the lease until ctx ends, and returns whether it has lasted that long.
func (l *lock) keep(ctx context.Context) bool {
	for sleep(ctx, l.until(1)) {
		sent := time.Now()
		if l.promptly(ctx, l.until(2), l.lease(l.mine())) != nil {
			break
		}
		l.renewed = sent
	}
	return ctx.Err() != nil && l.until(2) > 0
}

// release returns false if the lock was gone. If no node answers, it expires.
func (l *lock) release() bool {
	r := l.swap(object{"expected": l.mine(), "delete": true})
	err := l.promptly(context.Background(), l.ttl/3, r)
	return Code(err) != "precondition_failed"
}

func (l *lock) promptly(ctx context.Context, limit time.Duration, r request) error {
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	// Each node gets its share of the time, in case one of them hangs.
	r.silence = limit / time.Duration(len(l.client.urls))
	r.patience = limit
	_, err := l.client.repeat(ctx, r, nil)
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
	content, _ := asJSON(fields) // strings and booleans cannot fail
	return request{method: "POST", path: l.path, body: content, retry: strong}
}

// retry says where a request may be repeated after a try that may have taken effect.
type retry int

const (
	read     retry = iota // anywhere, because it has no effect
	strong                // anywhere, because the voters know its uuid
	anyNode               // a local put or delete, which has no condition to pass twice
	sameNode              // any other local write, because only that node has its receipt
)

func retryOf(key string, ifLocal retry) retry {
	if strings.HasPrefix(key, "strong/") {
		return strong
	}
	return ifLocal
}

// The voters give every try of a strong write the same one of these answers.
var final = []string{"precondition_failed", "patch_failed", "not_json"}

type headers = map[string]string

type body struct {
	data        []byte
	contentType string
}

type request struct {
	method, path      string
	body              body
	retry             retry
	seen              []string
	headers           headers
	silence, patience time.Duration // 0 for the default
}

type reply struct {
	seen    string
	inDoubt bool // whether an earlier try may have taken effect
}

// repeat sends a request until a node answers, as far as r.retry allows. It parses the response,
// unless into is nil or an earlier try has stored the write.
func (c *Client) repeat(ctx context.Context, r request, into any) (reply, error) {
	deadline := time.Now().Add(or(r.patience, patience))
	r.headers = headers{"Content-Type": r.body.contentType, "Kvs-Seen": strings.Join(r.seen, ",")}
	if r.retry != read {
		r.headers[idempotencyKey] = uuid7()
	}
	node, untried := c.node.Load(), len(c.urls)
	var got reply
	var failed, unseen *Error
	for {
		failed = c.send(ctx, node, r, func(header http.Header, body io.Reader) error {
			got.seen = header.Get("Kvs-Seen")
			all, err := io.ReadAll(body)
			if err != nil || into == nil {
				return err
			}
			return json.Unmarshal(all, into)
		})
		if failed == nil {
			return got, nil
		}
		isOver := time.Now().After(deadline)
		if failed.Code == "already_stored" {
			return reply{failed.seen, true}, nil
		}
		if failed.freshUUID != "" && !got.inDoubt && !isOver {
			r.headers[idempotencyKey] = failed.freshUUID
			continue
		}
		if failed.inDoubt && r.retry != read {
			got.inDoubt = true
			r.headers["Kvs-Retry"] = "true"
		}
		mustStay := got.inDoubt && r.retry == sameNode
		// A proxy that has lost its node would send the retry to another.
		if !failed.temporary || (mustStay && failed.fromProxy) {
			break
		}
		if failed.Code == "not_seen_yet" {
			unseen = failed
		}
		// Local keys are best written on one node, so wait for one that is only busy.
		isBusy := failed.Code == "rate_limited" || failed.Code == "overloaded"
		if !isBusy && (isOver || !mustStay || ctx.Err() != nil) && ctx.Err() != context.Canceled {
			// Another goroutine may have moved on already.
			c.node.CompareAndSwap(node, node+1)
			node++
			if unseen != nil && !mustStay && ctx.Err() == nil {
				untried--
				isOver = false // each node gets its turn
			}
		}
		if untried == 0 {
			// The writes may have died with their node.
			c.seen.forget(r.seen)
			failed = unseen
			break
		}
		if isOver || !sleep(ctx, pause) {
			failed.cause = ctx.Err()
			break
		}
	}
	isFinal := failed.Code == "key_not_found" || (r.retry == strong && contains(final, failed.Code))
	if got.inDoubt && !isFinal {
		detail := fmt.Sprintf("the write may have taken effect (%v)", failed)
		return reply{}, &Error{Code: "outcome_unknown", Detail: detail, cause: failed}
	}
	return reply{}, failed
}

// If this name were capitalized, net/http would repeat a write by itself, and without Kvs-Retry.
const idempotencyKey = "idempotency-key"

// send tries a request once, and passes a successful response to consume.
func (c *Client) send(
	ctx context.Context, node int64, r request, consume func(http.Header, io.Reader) error,
) *Error {
	base := c.urls[node%int64(len(c.urls))]
	var isSent atomic.Bool
	trace := &httptrace.ClientTrace{GotConn: func(httptrace.GotConnInfo) { isSent.Store(true) }}
	try, cancel := context.WithCancel(httptrace.WithClientTrace(ctx, trace))
	defer cancel()
	limit := or(r.silence, silence)
	timer := time.AfterFunc(limit, cancel)
	defer timer.Stop()
	unavailable := func(err error) *Error {
		if try.Err() != nil {
			err = errors.New("no response")
		}
		detail := fmt.Sprintf("%s: %v", base, err)
		if strings.Contains(detail, "certificate") {
			detail += "; check KVS_CA"
		}
		return &Error{Code: "unavailable", Detail: detail, temporary: true, inDoubt: isSent.Load()}
	}
	content := bytes.NewReader(r.body.data)
	message, err := http.NewRequestWithContext(try, r.method, base+r.path, content)
	if err != nil {
		return &Error{Code: "bad_request", Detail: err.Error()}
	}
	if token := c.currentToken(); token != "" {
		message.Header.Set("Authorization", "Bearer "+token)
	}
	for name, value := range r.headers {
		if value != "" {
			message.Header[name] = []string{value}
		}
	}
	response, err := c.http.Do(message)
	if err != nil {
		return unavailable(err)
	}
	defer response.Body.Close()
	if response.StatusCode >= 300 {
		body, err := io.ReadAll(response.Body)
		if err != nil {
			return unavailable(err)
		}
		return rejection(response, body)
	}
	if err := consume(response.Header, timedReader{response.Body, timer, limit}); err != nil {
		return unavailable(err)
	}
	return nil
}

// timedReader runs a timer while it waits for data.
type timedReader struct {
	body  io.Reader
	timer *time.Timer
	limit time.Duration
}

func (r timedReader) Read(into []byte) (int, error) {
	r.timer.Reset(r.limit)
	defer r.timer.Stop()
	return r.body.Read(into)
}

func rejection(response *http.Response, body []byte) *Error {
	status := response.StatusCode
	var problem struct {
		Code, Detail string
		Current      envelope
		FreshUUID    string `json:"fresh_uuid"`
	}
	if json.Unmarshal(body, &problem) != nil || problem.Code == "" {
		problem.Code = "unavailable"
		problem.Detail = fmt.Sprintf("status %d from a server that is not kvs", status)
	}
	return &Error{
		Code:      problem.Code,
		Detail:    problem.Detail,
		current:   problem.Current,
		freshUUID: problem.FreshUUID,
		fromProxy: problem.Code == "unavailable",
		seen:      response.Header.Get("Kvs-Seen"),
		temporary: status == 408 || status == 429 || (502 <= status && status <= 504),
		inDoubt:   (status == 500 || status == 502 || status == 504) && problem.Code != "not_seen_yet",
	}
}

type envelope struct {
	Version
	Key         string
	Size        *int64
	Omitted     bool
	ContentType string `json:"content_type"`
	Data        json.RawMessage
	Text        string
	Binary      []byte `json:"data_base64"`
}

// bytes returns a copy of the value. Only one of its three forms is set.
func (e envelope) bytes() []byte { return append(append([]byte(e.Text), e.Data...), e.Binary...) }

func (e envelope) decode(into any) error {
	if raw, isRaw := into.(*[]byte); isRaw {
		*raw = e.bytes()
	} else if text, isText := into.(*string); isText && e.Data == nil {
		*text = string(e.bytes())
	} else if err := json.Unmarshal(e.bytes(), into); err != nil {
		return fmt.Errorf("the value of %s: %w", e.Key, err)
	}
	return nil
}

// encode keeps the content type of old, if there is one.
func encode(value any, old envelope) (body, error) {
	if raw, isRaw := value.([]byte); isRaw {
		return body{raw, or(old.ContentType, "application/octet-stream")}, nil
	}
	if text, isText := value.(string); isText && old.Data == nil {
		return body{[]byte(text), or(old.ContentType, "text/plain; charset=utf-8")}, nil
	}
	content, err := asJSON(value)
	return body{content.data, or(old.ContentType, content.contentType)}, err
}

func asJSON(value any) (body, error) {
	data, err := json.Marshal(value)
	return body{data, "application/json"}, err
}

func ignoring(code string, err error) error {
	if Code(err) == code {
		return nil
	}
	return err
}

func contains(all []string, wanted string) bool {
	for _, one := range all {
		if one == wanted {
			return true
		}
	}
	return false
}

func or[T comparable](value, otherwise T) T {
	if value == *new(T) {
		return otherwise
	}
	return value
}

// sleep returns false if ctx ends first.
func sleep(ctx context.Context, span time.Duration) bool {
	over, cancel := context.WithTimeout(ctx, span)
	defer cancel()
	<-over.Done()
	return ctx.Err() == nil
}

func quote(key string) string { return strings.ReplaceAll(url.PathEscape(key), "%2F", "/") }

func duration(span time.Duration) string { return fmt.Sprintf("%dms", span.Milliseconds()) }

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
