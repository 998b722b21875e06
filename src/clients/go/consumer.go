// Polls a member's /log, and acknowledges entries in batches. The node decides their order.

package kvs

import (
	"context"
	"fmt"
	"log"
	"net/url"
	"sort"
	"sync"
	"time"
)

const (
	pageMax     = 1000            // entries in one poll, and in one acknowledgement
	pollWait    = 3 * time.Second // short, so that a consumer notices a frozen or cut-off member
	repeatPause = time.Second     // before a poll that would return unacknowledged entries again
)

// ConsumeOptions are the options of Consume.
type ConsumeOptions struct {
	// GapWait is how long a writer's later entries wait for a missing one. Zero stands for a minute.
	// Use a negative duration for no wait.
	GapWait time.Duration
	// OnGap is called for each gap, before the entry that follows it. The default logs a warning.
	OnGap func(Gap)
	// UntilEmpty ends the consumer once the member has no entry left to deliver.
	UntilEmpty bool
}

// Gap stands for consecutive entries of one writer that have not arrived.
type Gap struct {
	First string // how the id of the first one begins
	Count int64  // 0 if the end of their run is unknown; there may then be none
}

// LogEntry is what a Consumer yields.
type LogEntry struct {
	ID      string // the entry's key, which is the same if the entry is delivered again
	Value   []byte
	Version Version
	Late    bool  // whether a later entry of the same writer has already been acknowledged
	Missing []Gap // the gaps before this entry

	consumer *Consumer
}

// Ack marks the entry as done, without a request. The consumer deletes such entries before its next
// poll, and in Close. Any goroutine may call Ack.
func (e LogEntry) Ack() {
	c := e.consumer
	c.mutex.Lock()
	defer c.mutex.Unlock()
	delete(c.open, e.ID)
	c.noted[e.ID] = true
}

// Consumer iterates over a log, in one goroutine at a time. Like a Watch, it moves between nodes
// without the client's calls.
type Consumer struct {
	client  *Client
	options ConsumeOptions
	path    string

	node      int
	nextProbe time.Time
	after     string
	seen      string // the token of the last acknowledgement
	page      []pagedEntry
	entry     LogEntry
	isPatient bool // whether a request outlasts an outage
	isHeld    bool // whether entries are held back behind a gap, and will come
	hasEnded  bool
	err       error

	mutex sync.Mutex
	open  map[string]bool // ids of this page that the caller has not acknowledged
	noted map[string]bool // acknowledged ids that no node has confirmed yet
}

type pagedEntry struct {
	Value   envelope
	Late    bool
	Missing []Gap
}

// Consume returns a Consumer of the entries that were appended under prefix. It yields each writer's
// entries in order, and yields an entry again until it is acknowledged. The client's nodes must be
// members, not sites.
//
//	sales := db.Consume("sales", kvs.ConsumeOptions{})
//	defer sales.Close()
//	for sales.Next(ctx) {
//		entry := sales.Entry()
//		book(entry.ID, entry.Value)
//		entry.Ack()
//	}
//	return sales.Err()
func (c *Client) Consume(prefix string, options ConsumeOptions) *Consumer {
	path := fmt.Sprintf("/log/%s?limit=%d", quote(prefix), pageMax)
	if !options.UntilEmpty {
		path += "&wait=" + duration(pollWait)
	}
	if options.GapWait != 0 {
		path += fmt.Sprintf("&gap_wait=%dms", longer(options.GapWait, 0).Milliseconds())
	}
	if options.OnGap == nil {
		options.OnGap = warnOfGap
	}
	node, noted := c.nodes.current(false), map[string]bool{}
	return &Consumer{client: c, options: options, path: path, node: node, noted: noted}
}

// Next waits for the next entry. It returns false once the consumer has ended, and Err says why.
//
// After a member has answered once, Next waits through outages, unless UntilEmpty is set. If the
// token comes from a file, Next also waits for a new token in place of an expired one.
func (c *Consumer) Next(ctx context.Context) bool {
	for !c.hasEnded {
		switch {
		case ctx.Err() != nil:
			c.hasEnded, c.err = true, ctx.Err()
		case len(c.page) == 0:
			c.err = c.poll(ctx)
			isDrained := len(c.page) == 0 && c.options.UntilEmpty
			c.hasEnded = c.err != nil || (isDrained && !c.isHeld)
			if isDrained && !c.hasEnded {
				sleep(ctx, repeatPause)
			}
		default:
			next := c.page[0]
			for _, gap := range next.Missing {
				c.options.OnGap(gap)
			}
			found := next.Value
			c.entry = LogEntry{found.Key, found.bytes(), found.Version, next.Late, next.Missing, c}
			c.page = c.page[1:]
			return true
		}
	}
	return false
}

// Entry returns the entry that Next has found.
func (c *Consumer) Entry() LogEntry { return c.entry }

// Err says why Next has returned false: the context's error, or one of the errors that Client lists.
// It returns nil if the log was empty, or the consumer was closed.
func (c *Consumer) Err() error { return c.err }

// Close ends the consumer, and sends the remaining acknowledgements, even if the context of Next has
// ended. If Close fails, those entries may be delivered again.
func (c *Consumer) Close() error {
	c.hasEnded, c.isPatient = true, false
	return c.flush(context.Background())
}

func (c *Consumer) poll(ctx context.Context) error {
	if err := c.flush(ctx); err != nil {
		return err
	}
	c.mutex.Lock()
	wouldRepeat := len(c.open) > 0
	c.mutex.Unlock()
	if wouldRepeat {
		sleep(ctx, repeatPause)
		if err := c.flush(ctx); err != nil {
			return err
		}
	}
	if !time.Now().Before(c.nextProbe) {
		c.node = c.client.nodes.bestForWatch(ctx, c.node)
		c.nextProbe = time.Now().Add(2 * probeInterval)
	}
	path := c.path
	if c.after != "" {
		path += "&after=" + url.QueryEscape(c.after)
	}
	var page struct {
		Entries []pagedEntry
		Held    bool
		Next    string
	}
	if _, err := c.request(ctx, message{method: "GET", path: path, timeout: pollWait}, &page); err != nil {
		return err
	}
	c.page, c.after, c.isHeld, c.isPatient = page.Entries, page.Next, page.Held, !c.options.UntilEmpty
	c.mutex.Lock()
	defer c.mutex.Unlock()
	c.open = make(map[string]bool, len(c.page))
	for _, one := range c.page {
		c.open[one.Value.Key] = true
	}
	return nil
}

func (c *Consumer) flush(ctx context.Context) error {
	for keys := c.batch(); len(keys) > 0; keys = c.batch() {
		content, _ := asJSON(object{"keys": keys}) // strings cannot fail
		headers := map[string]string{"Content-Type": content.contentType}
		m := message{"POST", "/ack", headers, content.data, content.uploadTime()}
		seen, err := c.request(ctx, m, &struct{}{})
		if err != nil {
			return err
		}
		c.seen = or(seen, c.seen)
		c.mutex.Lock()
		for _, key := range keys {
			delete(c.noted, key)
		}
		c.mutex.Unlock()
	}
	return nil
}

// batch returns the ids for one acknowledgement.
func (c *Consumer) batch() (keys []string) {
	c.mutex.Lock()
	defer c.mutex.Unlock()
	for key := range c.noted {
		keys = append(keys, key)
	}
	if sort.Strings(keys); len(keys) > pageMax {
		return keys[:pageMax]
	}
	return keys
}

// request adds the client's timeout to that of m. Both requests are safe to repeat on any member.
func (c *Consumer) request(ctx context.Context, m message, into any) (string, error) {
	n, began := c.client.nodes, time.Now()
	m.timeout += n.timeout
	for {
		if m.method == "GET" {
			m.headers = map[string]string{"Kvs-Seen": c.seen}
		}
		seen, failed := n.endpoints[c.node].fetch(ctx, m, into)
		switch {
		case failed == nil:
			return seen, nil
		case ctx.Err() != nil:
			return "", ctx.Err()
		case failed.Code == "not_seen_yet" && c.seen != "":
			// Repeating a page is better than waiting for a member that may be gone.
			c.seen = ""
			continue
		case c.isPatient && n.mayPass(failed) && !failed.temporary:
			log.Println("a kvs consumer is interrupted:", failed)
			sleep(ctx, 20*pause)
		case !failed.temporary || (!c.isPatient && time.Since(began) >= n.retryFor):
			return "", failed
		}
		if !failed.isBusy() {
			c.node = n.after(c.node)
		}
		sleep(ctx, 5*pause)
	}
}

func warnOfGap(gap Gap) {
	var count any = gap.Count
	if gap.Count == 0 {
		count = "an unknown number"
	}
	log.Printf("entries of a kvs log are missing: %v, starting at %s", count, gap.First)
}
