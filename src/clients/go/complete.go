// Asks a member whether it has all that the sites wrote before some time.

package kvs

import (
	"context"
	"net/url"
	"time"
)

const completeWaitMax = 30 * time.Second // of one request

// Completeness is the result of Complete.
type Completeness struct {
	Complete bool      // whether no site is behind
	Until    time.Time // the time that was asked about
	Sites    int       // how many sites may write under the prefix
	Behind   []SiteBehind
}

// SiteBehind is a site whose writes may not all have reached the member.
type SiteBehind struct {
	Name  string
	State string // "connected", "away" or "never"
	// The member has all of the site's writes from before this time, which is zero if it is unknown.
	CompleteUntil time.Time `json:"complete_until"`
	// Unsent is how many unsent writes the site last reported, or nil if that is unknown.
	Unsent *int64
	// MayHaveLost says that its disk was replaced or damaged, and nobody has accepted the loss yet.
	MayHaveLost bool `json:"may_have_lost"`
}

// Complete reports whether the client's member has all that the sites wrote under prefix before
// until, or before now if until is zero. It waits up to wait for that to become true. Sites that are
// behind are reported in the result, not as an error.
//
// Complete fails with "feature_disabled" if the node is a site. Client lists the other errors.
func (c *Client) Complete(
	ctx context.Context, prefix string, until time.Time, wait time.Duration,
) (Completeness, error) {
	n, began := c.nodes, time.Now()
	for left := longer(wait, 0); ; {
		span := shorter(left, completeWaitMax)
		r := request{method: "GET", skipsQueue: true, timeout: n.timeout + span}
		r.retryFor = shorter(n.retryFor, forever) + span
		query := url.Values{}
		if span > 0 {
			query.Set("wait", duration(longer(span, time.Millisecond)))
		}
		if !until.IsZero() {
			query.Set("until", timeText(until))
		}
		r.path = "/complete/" + quote(prefix) + "?" + query.Encode()
		var found Completeness
		if _, err := n.send(ctx, r, &found); err != nil {
			return Completeness{}, err
		}
		// "Now" must not move on while this waits.
		if until, left = found.Until, wait-time.Since(began); found.Complete || left <= 0 {
			return found, nil
		}
	}
}
