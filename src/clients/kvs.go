// Package kvs is a client for kvs. Copy this file into a folder "kvs" of your module; it needs only
// Go 1.19.
//
// A string is stored as text, a []byte as it is, and anything else as JSON.
package kvs

import (
	"bufio"
	"bytes"
	"context"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log"
	"net/http"
	"net/http/httptrace"
	"net/url"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

const (
	silence  = 7 * time.Second  // a node answers within 5 s, and a watch has a heartbeat every 3 s
	patience = 20 * time.Second // how long a request keeps trying
	pause    = 100 * time.Millisecond
)

// Error is a failed request.
type Error struct {
	Code   string // the node's error code, "unavailable", "outcome_unknown" or "lock_lost"
	Detail string

	current   *envelope // the key's value, if a condition failed
	freshUUID string    // replaces a uuid that was dated by a wrong clock
	temporary bool
	inDoubt   bool // whether some try of the request may have taken effect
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

// Client uses one node until it fails, and then the next. Goroutines can share it.
type Client struct {
	urls      []string
	token     atomic.Value // a string
	tokenFile string
	http      *http.Client
	node      atomic.Int64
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
	c := &Client{}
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
	_, err := c.read(ctx, key, into)
	return err
}

// Put stores a value, which expires after ttl unless that is 0.
func (c *Client) Put(ctx context.Context, key string, value any, ttl time.Duration) error {
	query := ""
	if ttl != 0 {
		query = "?ttl=" + duration(ttl)
	}
	return c.write(ctx, key, query, value, envelope{}, headers{})
}

// Delete deletes key if it exists.
func (c *Client) Delete(ctx context.Context, key string) error {
	r := request{method: "DELETE", path: "/kv/" + quote(key), headers: headers{"Idempotency-Key": uuid7()}}
	err := c.repeat(ctx, r, nil)
	if Code(err) == "key_not_found" {
		return nil
	} else if details(err).inDoubt {
		detail := fmt.Sprintf("%s may have been deleted (%v)", key, err)
		return &Error{Code: "outcome_unknown", Detail: detail, cause: err}
	}
	return err
}

// List returns the keys under prefix with the bytes of their values. It is not a snapshot.
func (c *Client) List(ctx context.Context, prefix string) (map[string][]byte, error) {
	all := map[string][]byte{}
	for after := ""; ; {
		var page struct {
			Items []envelope
			Next  string
		}
		path := "/scan/" + quote(prefix) + "?values=true&limit=1000&after=" + url.QueryEscape(after)
		if err := c.repeat(ctx, request{method: "GET", path: path}, &page); err != nil {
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

// Txn runs a transaction, which is any value whose JSON is as "kvs txn --help" describes it. It
// never runs twice. After the error "outcome_unknown", it may have run.
func (c *Client) Txn(ctx context.Context, txn any) (outcome Outcome, err error) {
	r := request{method: "POST", path: "/txn", headers: headers{"Content-Type": "application/json"}}
	if r.body, err = json.Marshal(txn); err == nil {
		err = c.repeat(ctx, r, &outcome)
	}
	return outcome, err
}

// Update replaces the value with change(value), keeps its expiry, and returns the new value. A
// missing value is T's zero value, and JSON fields that T lacks are dropped.
//
// change runs again if another client writes first, but only one result is stored. After the error
// "outcome_unknown", one may have been. Only a key under strong/ is safe from updates on other nodes.
func Update[T any](ctx context.Context, c *Client, key string, change func(T) T) (T, error) {
	for {
		var value T
		old, err := c.read(ctx, key, &value)
		condition := headers{"If-Match": `"` + old.UUID + `"`}
		if Code(err) == "key_not_found" {
			condition = headers{"If-None-Match": "*"}
		} else if err != nil {
			return value, err
		}
		value = change(value)
		err = c.write(ctx, key, "?queue=true&ttl=keep", value, old, condition)
		if Code(err) != "precondition_failed" {
			return value, err
		}
	}
}

func (c *Client) read(ctx context.Context, key string, into any) (found envelope, err error) {
	r := request{method: "GET", path: "/kv/" + quote(key) + "?format=envelope"}
	if err = c.repeat(ctx, r, &found); err != nil {
		return found, err
	}
	return found, found.decode(into)
}

func (c *Client) write(ctx context.Context, key, query string, value any, old envelope, h headers) error {
	body, contentType, err := encode(value, old)
	if err != nil {
		return err
	}
	version := uuid7()
	h["Content-Type"] = contentType
	h["Idempotency-Key"] = version
	r := request{method: "PUT", path: "/kv/" + quote(key) + query, body: body, headers: h}
	if err = c.repeat(ctx, r, nil); !details(err).inDoubt {
		return err
	}
	if Code(err) == "precondition_failed" {
		// The voters give every try the same answer.
		if strings.HasPrefix(key, "strong/") {
			return err
		}
		// The write that came first may have been our own, through another node.
		own := request{method: "GET", path: "/history/" + quote(key) + "?uuid=" + version}
		if c.repeat(ctx, own, nil) == nil {
			return nil
		}
	}
	detail := fmt.Sprintf("%s may have been written (%v)", key, err)
	return &Error{Code: "outcome_unknown", Detail: detail, cause: err}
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
	readEvents := func(body io.Reader) error {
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
		err := l.client.repeat(ctx, create, nil)
		// An earlier try may have taken the lock.
		if current := details(err).current; err == nil || (current != nil && current.Text == l.holder) {
			// It is unknown when the lease began, so begin it again.
			l.renewed = time.Now()
			var written struct{ Timestamp int64 }
			err = l.client.repeat(ctx, l.lease(l.mine()), &written)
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
	return Code(err) != "precondition_failed" || details(err).inDoubt
}

func (l *lock) promptly(ctx context.Context, limit time.Duration, r request) error {
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	// Each node gets its share of the time, in case one of them hangs.
	r.silence = limit / time.Duration(len(l.client.urls))
	r.patience = limit
	return l.client.repeat(ctx, r, nil)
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
	body, _ := json.Marshal(fields) // strings and booleans cannot fail
	h := headers{"Content-Type": "application/json"}
	return request{method: "POST", path: l.path, body: body, headers: h}
}

type headers = map[string]string

type request struct {
	method, path      string
	body              []byte
	headers           headers
	silence, patience time.Duration // 0 for the default
}

// repeat sends a request to one node after another, and parses the response unless into is nil.
func (c *Client) repeat(ctx context.Context, r request, into any) error {
	deadline := time.Now().Add(or(r.patience, patience))
	for inDoubt := false; ; {
		node := c.node.Load()
		failed := c.send(ctx, node, r, func(body io.Reader) error {
			all, err := io.ReadAll(body)
			if err != nil || into == nil {
				return err
			}
			return json.Unmarshal(all, into)
		})
		if failed == nil {
			return nil
		}
		if failed.freshUUID != "" && !inDoubt && time.Now().Before(deadline) {
			r.headers["Idempotency-Key"] = failed.freshUUID
			continue
		}
		inDoubt = inDoubt || failed.inDoubt
		failed.inDoubt = inDoubt
		if !failed.temporary {
			return failed
		}
		// Local keys are best written on one node, so wait for one that is only busy.
		if failed.Code != "rate_limited" && failed.Code != "overloaded" && ctx.Err() != context.Canceled {
			c.node.CompareAndSwap(node, node+1)
		}
		// The next node could not tell that it is a retry.
		if inDoubt && r.path == "/txn" {
			detail := fmt.Sprintf("the transaction may have run (%v)", failed)
			return &Error{Code: "outcome_unknown", Detail: detail, cause: failed}
		}
		if time.Now().After(deadline) || !sleep(ctx, pause) {
			failed.cause = ctx.Err()
			return failed
		}
	}
}

// send tries a request once, and passes the body of a successful response to read.
func (c *Client) send(ctx context.Context, node int64, r request, read func(io.Reader) error) *Error {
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
	message, err := http.NewRequestWithContext(try, r.method, base+r.path, bytes.NewReader(r.body))
	if err != nil {
		return &Error{Code: "bad_request", Detail: err.Error()}
	}
	if token := c.currentToken(); token != "" {
		message.Header.Set("Authorization", "Bearer "+token)
	}
	for name, value := range r.headers {
		message.Header.Set(name, value)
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
		return rejection(response.StatusCode, body)
	}
	if err := read(timedReader{response.Body, timer, limit}); err != nil {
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

func rejection(status int, body []byte) *Error {
	var problem struct {
		Code, Detail string
		Current      *envelope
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
		temporary: status == 408 || status == 429 || (502 <= status && status <= 504),
		inDoubt:   status == 500 || status == 502 || status == 504,
	}
}

type envelope struct {
	Key, UUID   string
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
func encode(value any, old envelope) (body []byte, contentType string, err error) {
	if raw, isRaw := value.([]byte); isRaw {
		return raw, or(old.ContentType, "application/octet-stream"), nil
	}
	if text, isText := value.(string); isText && old.Data == nil {
		return []byte(text), or(old.ContentType, "text/plain; charset=utf-8"), nil
	}
	body, err = json.Marshal(value)
	return body, or(old.ContentType, "application/json"), err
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
