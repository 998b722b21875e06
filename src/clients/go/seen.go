// The Kvs-Seen tokens with which a client reads its own writes on any node.

package kvs

import (
	"container/list"
	"sort"
	"strings"
	"sync"
	"time"
)

const (
	// A write may have been lost with its node's disk, so no call waits for an older one.
	seenLifetime  = 30 * time.Second
	seenKeysMax   = 10_000
	seenTokensMax = 16 // a node accepts no more in one request
)

// seenClock is a variable so that tests/e2e/programs/driver.go can replace it.
var seenClock = time.Now

// seenWrites keeps the token of the last write of each local key, for the latest keys.
type seenWrites struct {
	mutex  sync.Mutex
	writes map[string]*list.Element
	order  *list.List // of seenWrite, oldest first
}

type seenWrite struct {
	key, token string
	received   time.Time
	node       int // the node that has accepted the write
}

// seenTokens has the tokens for one request, and when each was received.
type seenTokens map[string]time.Time

// header lists the tokens that have not expired by now.
func (tokens seenTokens) header() string {
	var live []string
	for token, received := range tokens {
		if seenClock().Sub(received) < seenLifetime {
			live = append(live, token)
		}
	}
	return strings.Join(live, ",")
}

func (s *seenWrites) remember(got reply, keys ...string) {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	if s.writes == nil {
		s.writes, s.order = map[string]*list.Element{}, list.New()
	}
	for _, key := range keys {
		if got.seen != "" && key != "" && !isStrong(key) {
			s.remove(s.writes[key])
			s.writes[key] = s.order.PushBack(seenWrite{key, got.seen, seenClock(), got.node})
		}
	}
	for len(s.writes) > seenKeysMax {
		s.remove(s.order.Front())
	}
}

// last returns the last write of key, however old.
func (s *seenWrites) last(key string) (write seenWrite, isKnown bool) {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	if found := s.writes[key]; found != nil {
		return found.Value.(seenWrite), true
	}
	return write, false
}

// of returns the latest tokens of keys that fit into a request.
func (s *seenWrites) of(keys ...string) seenTokens {
	var writes []seenWrite
	s.mutex.Lock()
	for _, key := range keys {
		if found := s.writes[key]; found != nil {
			writes = append(writes, found.Value.(seenWrite))
		}
	}
	s.mutex.Unlock()
	sort.Slice(writes, func(a, b int) bool { return writes[a].received.After(writes[b].received) })
	tokens := seenTokens{}
	for _, write := range writes {
		if len(tokens) < seenTokensMax {
			tokens[write.token] = write.received
		}
	}
	return tokens
}

func (s *seenWrites) under(prefix string) seenTokens {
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

func (s *seenWrites) remove(write *list.Element) {
	if write != nil {
		delete(s.writes, s.order.Remove(write).(seenWrite).key)
	}
}
