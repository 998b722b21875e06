package kvs

import (
	"context"
	"errors"
	"net/url"
	"os"
	"runtime"
	"strings"
	"sync/atomic"
	"time"
)

// Option changes a setting of a Client.
type Option func(*nodes)

// WithTimeout sets how long a node may be silent before it counts as failed. The default is 7 s,
// because a node can take 5 s to find that it cannot reach a majority of the voters. An upload gets
// another second for every 10 kB.
func WithTimeout(timeout time.Duration) Option {
	return func(n *nodes) { n.timeout = shorter(timeout, forever) }
}

// WithRetryFor sets how long a call keeps retrying. The default is 20 s, and 0 allows one attempt.
func WithRetryFor(span time.Duration) Option { return func(n *nodes) { n.retryFor = span } }

// FromEnv calls New with KVS_URL, KVS_TOKEN, KVS_CA and the options. Without a token, it uses
// KVS_TOKEN_FILE. It fails like New and UseTokenFile.
func FromEnv(options ...Option) (*Client, error) {
	token := os.Getenv("KVS_TOKEN")
	c, err := New(os.Getenv("KVS_URL"), token, os.Getenv("KVS_CA"), options...)
	if file := os.Getenv("KVS_TOKEN_FILE"); err == nil && file != "" && token == "" {
		err = c.UseTokenFile(file)
	}
	return c, err
}

// New creates a client from the URLs of the nodes, separated by commas, an access token, and the
// path of a PEM file with the CAs to trust. Each of the three may be empty, which stands for
// http://127.0.0.1:8080, no token, and the system's trust store.
//
// New makes no request. It fails if a URL or an option is invalid, or if it cannot read a
// certificate from the file.
func New(urls, token, ca string, options ...Option) (*Client, error) {
	n := &nodes{timeout: 7 * time.Second, retryFor: 20 * time.Second, lanes: newLanes()}
	for _, option := range options {
		option(n)
	}
	if n.timeout <= 0 {
		return nil, errors.New("the timeout must be more than zero")
	}
	n.token.text.Store(token)
	connections, err := newHTTPClient(ca, n.timeout)
	if err != nil {
		return nil, err
	}
	// No error quotes the URLs, which may contain a secret.
	for _, one := range strings.Split(or(urls, "http://127.0.0.1:8080"), ",") {
		if strings.ContainsAny(one, "?#@") {
			return nil, errors.New("a node's URL cannot have a user name, a query or a fragment")
		}
		parsed, err := url.Parse(strings.TrimRight(strings.TrimSpace(one), "/"))
		if err != nil || (parsed.Scheme != "http" && parsed.Scheme != "https") || parsed.Host == "" {
			return nil, errors.New("each URL must start with http:// or https://, and name a host")
		}
		e := endpoint{parsed.String(), connections, &n.token, new(atomic.Bool)}
		e.hasUncheckedPath.Store(parsed.Path != "")
		n.endpoints = append(n.endpoints, e)
	}
	c := &Client{nodes: n, turns: &turns{queues: map[string]*queue{}}}
	// The probes end with their client, which therefore needs no Close.
	lifetime, end := context.WithCancel(context.Background())
	n.lifetime = lifetime
	runtime.SetFinalizer(c, func(*Client) { end() })
	return c, nil
}

// UseTokenFile makes each request read the token from the file at path. Call it before the first
// request. It fails if the file cannot be read, is not text, or is larger than 64 KiB.
func (c *Client) UseTokenFile(path string) error {
	c.nodes.token.file = path
	text, err := readText("token", path, tokenFileBytesMax)
	if text != "" {
		c.nodes.token.text.Store(text)
	}
	return err
}

type accessToken struct {
	text atomic.Value // a string
	file string
}

func (t *accessToken) current() string {
	if t.file != "" {
		// The file may be empty or missing for a moment while it is replaced.
		if text, _ := readText("token", t.file, tokenFileBytesMax); strings.TrimSpace(text) != "" {
			t.text.Store(text)
		}
	}
	return strings.TrimSpace(t.text.Load().(string))
}

func or[T comparable](value, otherwise T) T {
	if value == *new(T) {
		return otherwise
	}
	return value
}
