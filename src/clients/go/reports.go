// Lists, follows and dismisses the reports of lost writes.

package kvs

import (
	"context"
	"encoding/json"
	"log"
	"net/url"
	"time"
)

const reportPollPause = time.Second

// Side is one state of a key in a conflict: a value, a key that is absent, or unknown. The zero
// Side is unknown. JSON's null is a value.
type Side struct {
	Value       []byte // nil if the key is absent, or the Side is unknown
	ContentType string
	Absent      bool // whether the key did not exist or was deleted
}

// Known reports whether the Side is a value or an absent key.
func (s Side) Known() bool { return s.Absent || s.Value != nil }

// side takes the zero envelope for an absent key.
func (e envelope) side() Side {
	return Side{e.bytes(), e.ContentType, e.Deleted || e.UUID == ""}
}

// Report is the report of a write that lost.
type Report struct {
	Key           string
	Version       Version // of the lost write
	Base          Side    // the last state that both sides had
	Lost, Winner  Side
	Causal        string    // "concurrent", "unknown" or "let_go"
	At            time.Time // when the report was made
	Site, Member  string    // one of them has made the report
	LostBy, WonBy string    // the nodes that accepted the writes, if their names are known
	Unverified    bool      // whether the report may be forged; if so, do not store its values

	lost envelope
}

// ReportOptions are the options of Reports and Resolve.
type ReportOptions struct {
	// Follow goes on with new reports until the context ends, and waits through outages.
	Follow bool
}

type reportFields struct {
	Key, Causal, Site, Member string
	Lost, Winner              envelope
	Base                      maybeBase
	At                        time.Time
	LostBy                    string `json:"lost_by"`
	WonBy                     string `json:"won_by"`
	Unverified                bool
}

// maybeBase tells a base that is null from one that is left out, which stays unknown.
type maybeBase struct{ Side }

func (b *maybeBase) UnmarshalJSON(text []byte) error {
	var found envelope
	err := json.Unmarshal(text, &found)
	b.Side = found.side()
	return err
}

func (f reportFields) report() Report {
	return Report{
		Key: f.Key, Version: f.Lost.Version, Causal: f.Causal, At: f.At,
		Base: f.Base.Side, Lost: f.Lost.side(), Winner: f.Winner.side(),
		Site: f.Site, Member: f.Member, LostBy: f.LostBy, WonBy: f.WonBy, Unverified: f.Unverified,
		lost: f.Lost,
	}
}

func (r Report) path(route string) string {
	query := url.Values{"uuid": {r.Version.UUID}}
	if r.Site != "" {
		query.Set("site", r.Site)
	}
	return "/" + route + "/" + quote(r.Key) + "?" + query.Encode()
}

// Reports calls each for the reports of lost writes under prefix. A report can come again after a
// restart or a failover.
//
// Reports stops at the first error that each returns, and returns it. Client lists the other errors.
func (c *Client) Reports(
	ctx context.Context, prefix string, options ReportOptions, each func(Report) error,
) error {
	for since, hasWarned := "", false; ; {
		var page struct {
			Items     []reportFields
			Next      string
			Truncated bool
		}
		r := request{method: "GET", path: "/superseded/" + quote(prefix) + since}
		if _, err := c.nodes.send(ctx, r, &page); err == nil {
			since = "?since=" + url.QueryEscape(page.Next)
		} else if !options.Follow || since == "" || ctx.Err() != nil || !c.nodes.mayPass(details(err)) {
			return err
		}
		if page.Truncated && !hasWarned {
			hasWarned = true
			log.Println("kvs has more lost writes than it can list, so some reports are missing")
		}
		for _, fields := range page.Items {
			if err := each(fields.report()); err != nil {
				return err
			}
		}
		if len(page.Items) == 0 {
			if !options.Follow {
				return nil
			}
			sleep(ctx, reportPollPause)
		}
	}
}

// Dismiss removes a report, and leaves its key as it is. It returns whether the report was there.
// Client lists the errors.
func (c *Client) Dismiss(ctx context.Context, report Report) (bool, error) {
	var erased struct{ Deleted int }
	// Like a read, this can be repeated on any member.
	_, err := c.nodes.send(ctx, request{method: "DELETE", path: report.path("superseded")}, &erased)
	return erased.Deleted > 0, err
}
