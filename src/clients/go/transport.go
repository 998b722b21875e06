// Sends one request to one node, and checks that the response really comes from a node.

package kvs

import (
	"bufio"
	"bytes"
	"context"
	"crypto/tls"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptrace"
	"net/url"
	"strings"
	"sync/atomic"
	"time"
)

// Large enough for the biggest scan page after base64 encoding. It is also the limit of an event.
const responseBytesMax = 128 << 20

func newHTTPClient(ca string, timeout time.Duration) (*http.Client, error) {
	transport := &http.Transport{
		// Since Go 1.23, a dial can outlive its request.
		DialContext:         (&net.Dialer{Timeout: timeout}).DialContext,
		TLSHandshakeTimeout: timeout,
		IdleConnTimeout:     30 * time.Second,
		MaxIdleConnsPerHost: 2 * inFlightMax,
	}
	if ca != "" {
		roots, err := readCA(ca)
		if err != nil {
			return nil, err
		}
		transport.TLSClientConfig = &tls.Config{RootCAs: roots}
	}
	// Following a redirect would turn a write into a read that succeeds.
	stay := func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse }
	return &http.Client{Transport: transport, CheckRedirect: stay}, nil
}

// endpoint is one node.
type endpoint struct {
	url              string
	http             *http.Client
	token            *accessToken
	hasUncheckedPath *atomic.Bool
}

type message struct {
	method, path string
	headers      map[string]string // empty ones are left out
	data         []byte
	timeout      time.Duration
}

// fetch parses a successful response, and returns its Kvs-Seen token.
func (e endpoint) fetch(ctx context.Context, m message, into any) (seen string, failed *Error) {
	failed = e.send(ctx, m, func(header http.Header, body io.Reader) error {
		seen = header.Get("Kvs-Seen")
		all, err := readAll(body, responseBytesMax)
		if err != nil {
			return err
		}
		return json.Unmarshal(all, into)
	})
	return seen, failed
}

// send passes a successful response to consume.
func (e endpoint) send(ctx context.Context, m message, consume func(http.Header, io.Reader) error) *Error {
	if e.hasUncheckedPath.Load() {
		if failed := e.checkPath(ctx, m.timeout); failed != nil {
			return failed
		}
	}
	return e.exchange(ctx, m, func(response *http.Response, body io.Reader) (*Error, error) {
		// A node also serves Consul's API, whose reads carry that index.
		if response.Header.Get("Kvs-Node") == "" || response.Header.Get("X-Consul-Index") != "" {
			return e.fromProxy(response.StatusCode), nil
		}
		if response.StatusCode >= 300 {
			problem, err := readAll(body, responseBytesMax)
			return e.rejection(response, problem), err
		}
		return nil, consume(response.Header, body)
	})
}

// checkPath checks that the URL's path leads to the root of the API. A proxy may serve the API under
// any path. But under a node's own /v1 or /kv, a request would succeed with another meaning.
func (e endpoint) checkPath(ctx context.Context, timeout time.Duration) *Error {
	probe := message{method: "GET", path: "/health/live", timeout: timeout}
	failed := e.exchange(ctx, probe, func(response *http.Response, body io.Reader) (_ *Error, err error) {
		status, isNode := response.StatusCode, response.Header.Get("Kvs-Node") != ""
		if isTemporary(status) || (!isNode && e.fromProxy(status).temporary) {
			return nil, fmt.Errorf("its health check has returned status %d", status)
		}
		var all []byte
		// The stream of a watch would never end.
		if isNode && strings.Contains(response.Header.Get("Content-Type"), "json") {
			all, err = readAll(body, responseBytesMax)
		}
		// A proxy need not pass on every route.
		if !isNode || (status == 200 && bytes.HasPrefix(all, []byte(`{"status"`))) {
			return nil, err
		}
		detail := e.url + " is not the root of kvs's API; remove the path from the URL"
		return &Error{Code: "bad_request", Detail: detail}, err
	})
	if failed == nil {
		e.hasUncheckedPath.Store(false)
	} else {
		failed.inDoubt = false // the caller's request has not been sent
	}
	return failed
}

// exchange passes any response to judge, which returns its verdict, or why it cannot read the body.
func (e endpoint) exchange(
	ctx context.Context, m message, judge func(*http.Response, io.Reader) (*Error, error),
) *Error {
	var isSent atomic.Bool
	trace := &httptrace.ClientTrace{GotConn: func(httptrace.GotConnInfo) { isSent.Store(true) }}
	attempt, cancel := context.WithCancel(httptrace.WithClientTrace(ctx, trace))
	defer cancel()
	timer := time.AfterFunc(m.timeout, cancel)
	defer timer.Stop()
	unavailable := func(err error) *Error {
		if attempt.Err() != nil {
			return e.unavailable("no response", isSent.Load())
		}
		return e.unavailable(err.Error(), isSent.Load())
	}
	r, err := http.NewRequestWithContext(attempt, m.method, e.url+m.path, bytes.NewReader(m.data))
	if err != nil {
		return &Error{Code: "bad_request", Detail: err.Error()}
	}
	if token := e.token.current(); token != "" {
		r.Header.Set("Authorization", "Bearer "+token)
	}
	for name, value := range m.headers {
		if value != "" {
			r.Header[name] = []string{value}
		}
	}
	response, err := e.http.Do(r)
	if err != nil {
		return unavailable(err)
	}
	defer response.Body.Close()
	failed, err := judge(response, timedReader{response.Body, timer, m.timeout})
	if err != nil {
		return unavailable(err)
	}
	return failed
}

func isTemporary(status int) bool {
	return status == 408 || status == 429 || (502 <= status && status <= 504)
}

func (e endpoint) unavailable(reason string, inDoubt bool) *Error {
	if strings.Contains(reason, "certificate") {
		reason += "; check KVS_CA"
	}
	return &Error{Code: "unavailable", Detail: e.url + ": " + reason, temporary: true, inDoubt: inDoubt}
}

func (e endpoint) fromProxy(status int) *Error {
	// A proxy can fail or time out after it has passed the request on.
	inDoubt := status < 300 || status == 408 || status >= 499
	failed := e.unavailable(fmt.Sprintf("status %d from a server that is not kvs", status), inDoubt)
	failed.status, failed.temporary = status, inDoubt || status == 429
	return failed
}

func (e endpoint) rejection(response *http.Response, body []byte) *Error {
	status := response.StatusCode
	var problem struct {
		Code, Detail string
		Earliest     time.Time
		Keys, Fields []string
		Current      envelope
		FreshUUID    string `json:"fresh_uuid"`
	}
	if json.Unmarshal(body, &problem) != nil || problem.Code == "" {
		return e.fromProxy(status)
	}
	// Unlike a full disk, a full register is full on every node.
	isFinal := problem.Code == "storage_full" && response.Header.Get("Retry-After") == ""
	return &Error{
		Code:      problem.Code,
		Detail:    problem.Detail,
		Earliest:  problem.Earliest,
		Keys:      problem.Keys,
		Fields:    problem.Fields,
		current:   problem.Current,
		freshUUID: problem.FreshUUID,
		seen:      response.Header.Get("Kvs-Seen"),
		status:    status,
		temporary: isTemporary(status) && !isFinal,
		inDoubt:   (status == 500 || status == 502 || status == 504) && problem.Code != "not_seen_yet",
	}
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

func readAll(from io.Reader, limit int64) ([]byte, error) {
	all, err := io.ReadAll(io.LimitReader(from, limit+1))
	if int64(len(all)) > limit {
		return nil, fmt.Errorf("the content is larger than %d bytes", limit)
	}
	return all, err
}

type serverEvent struct {
	name, id string
	data     []byte
}

// readEvent reads one Server-Sent Event, and fails if it is cut off.
func readEvent(lines *bufio.Reader) (event serverEvent, _ error) {
	var line []byte
	for size := 0; size <= responseBytesMax; {
		piece, err := lines.ReadSlice('\n')
		if line, size = append(line, piece...), size+len(piece); err == bufio.ErrBufferFull {
			continue
		}
		if err != nil || len(line) == 1 {
			return event, err
		}
		name, value, _ := bytes.Cut(line[:len(line)-1], []byte(": "))
		line = line[:0]
		switch string(name) {
		case "event":
			event.name = string(value)
		case "id":
			event.id = string(value)
		case "data":
			event.data, line = value, nil // the next line must not overwrite it
		}
	}
	return event, fmt.Errorf("an event is larger than %d bytes", responseBytesMax)
}

func quote(key string) string { return strings.ReplaceAll(url.PathEscape(key), "%2F", "/") }
