package kvs

import (
	"context"
	"log"
	"sync"
)

// Mirror is an in-memory copy of a prefix. It keeps its last values while no node answers. After a
// permanent error, such as an expired token, reading the mirror returns that error. If the token
// comes from a file, the client waits for a new token in that file instead.
type Mirror struct {
	stream  *stream
	changes map[string]*envelope // since the last "ready"; nil stands for a delete
	isReset bool                 // whether they replace all values

	mutex  sync.RWMutex
	values map[string]*envelope
	err    error
}

// Mirror returns a complete copy of prefix and the keys under it, which stays current until ctx
// ends. Unless onChange is nil, it is called once the copy is complete, and after each change. A
// transaction appears in the copy all at once, whichever node accepted it.
//
// If Mirror cannot get the first copy, it fails with one of the errors that Client lists.
func (c *Client) Mirror(ctx context.Context, prefix string, onChange func(*Mirror)) (*Mirror, error) {
	m := &Mirror{changes: map[string]*envelope{}}
	begun := make(chan error, 1)
	var once sync.Once
	m.stream = &stream{client: c, prefix: prefix, isMirror: true}
	m.stream.onEvent = func(name string, data *envelope) {
		if name != "ready" {
			m.gather(name, data)
			return
		}
		m.stream.hasStarted = true
		defer func() {
			// The next change may be the correction.
			if problem := recover(); problem != nil {
				log.Println("the callback of a kvs mirror has panicked:", problem)
			}
			once.Do(func() { begun <- nil })
		}()
		if m.publish() && onChange != nil {
			onChange(m)
		}
	}
	go func() {
		err := m.stream.follow(ctx)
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

// Get reads the value of key into the variable that into points to, like Client.Get, but makes no
// request. Pass the full key, including the prefix. Get fails with "key_not_found" if the key does
// not exist, or with the error that has stopped the mirror.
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

// All returns every key with the bytes of its value. If the mirror has stopped, All returns its
// last values together with the error that has stopped it.
func (m *Mirror) All() (map[string][]byte, error) {
	m.mutex.RLock()
	defer m.mutex.RUnlock()
	all := make(map[string][]byte, len(m.values))
	for key, found := range m.values {
		all[key] = found.bytes()
	}
	return all, m.err
}

// IsConnected is like Client.IsConnected, for the node that the copy comes from. If it is false, the
// copy may be out of date.
func (m *Mirror) IsConnected(ctx context.Context) (bool, error) {
	if !m.stream.isLive.Load() {
		return false, nil
	}
	return m.stream.client.nodes.isConnected(ctx, int(m.stream.node.Load()), 1)
}

func (m *Mirror) gather(name string, data *envelope) {
	switch name {
	case "reset":
		m.changes, m.isReset = map[string]*envelope{}, true
	case "put":
		m.changes[data.Key] = data
	case "delete", "expire":
		m.changes[data.Key] = nil
	}
}

// publish shows the gathered changes to readers, and returns whether there were any.
func (m *Mirror) publish() bool {
	m.mutex.Lock()
	defer m.mutex.Unlock()
	hasChanged := m.isReset || len(m.changes) > 0
	if m.isReset {
		m.values = make(map[string]*envelope, len(m.changes))
	}
	for key, found := range m.changes {
		if found != nil {
			m.values[key] = found
		} else {
			delete(m.values, key)
		}
	}
	m.changes, m.isReset = map[string]*envelope{}, false
	return hasChanged
}
