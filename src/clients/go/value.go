package kvs

import (
	"bytes"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"strings"
	"time"
)

// Version identifies one write of a key. The zero Version stands for a key that does not exist.
type Version struct {
	UUID      string `json:"uuid,omitempty"`
	Timestamp int64  `json:"timestamp,omitempty"` // in microseconds since 1970
}

// Entry describes the value that Read has read.
type Entry struct {
	Version   Version
	ExpiresAt time.Time // zero if the value never expires
}

// Item is a key that ListWith has found.
type Item struct {
	Key   string
	Value []byte
	Entry
}

// ListOptions are the options of ListWith.
type ListOptions struct {
	// Limit is the most keys to return, or 0 for all.
	Limit int
	// Local reads strong keys from the node's own copy, which needs no majority but may be stale.
	Local bool
	// Quorum insists on asking the voters, even with Local. The prefix must be under strong/.
	Quorum bool
	// AfterKey returns only the keys after this one, such as the last key of an earlier call.
	AfterKey string
	// At returns the keys and values of that time, as in GetAt, unless it is zero.
	At time.Time
}

// Revision is one write in a key's history.
type Revision struct {
	Value   []byte // nil for a delete, and for a value that exceeds 64 KiB or is no longer stored
	Version Version
	Deleted bool
}

// Swap is the result of CAS or DeleteIf.
//
// If the key was as expected, Version is the new version, or zero if the write succeeded but its
// first response was lost. Otherwise Value and Version are the current ones, or zero if the key
// does not exist. Value is also nil if the token may not read it.
type Swap struct {
	Swapped bool
	Version Version
	Value   []byte
}

type object = map[string]any

type envelope struct {
	Version
	Key              string
	Size             *int64
	Omitted, Deleted bool
	ExpiresAt        time.Time `json:"expires_at"`
	ContentType      string    `json:"content_type"`
	Data             json.RawMessage
	Text             string
	Binary           []byte `json:"data_base64"`
}

// bytes returns a copy of the value, or nil if there is none. Only one of its three forms is set.
func (e envelope) bytes() []byte {
	if e.Omitted || e.Deleted || e.UUID == "" {
		return nil
	}
	return append(append([]byte(e.Text), e.Data...), e.Binary...)
}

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

// decodeExactly fails if writing the decoded value back would change it.
func (e envelope) decodeExactly(into any) error {
	switch into.(type) {
	case *[]byte, *string:
		return e.decode(into)
	}
	strict := json.NewDecoder(bytes.NewReader(e.bytes()))
	strict.DisallowUnknownFields()
	if !json.Valid(e.bytes()) {
		return e.decode(into)
	} else if err := strict.Decode(into); err != nil {
		return fmt.Errorf("the value of %s does not fit its type: %w", e.Key, err)
	}
	again, err := json.Marshal(into)
	if err != nil {
		return err
	}
	return checkKept("value of "+e.Key+" at $", tree(e.bytes()), tree(again))
}

func tree(validJSON []byte) (root any) {
	decoder := json.NewDecoder(bytes.NewReader(validJSON))
	decoder.UseNumber()
	_ = decoder.Decode(&root)
	return root
}

// checkKept fails if a part of the old JSON is missing from the new, or has another value there.
// An empty part may be missing, as with omitempty, and a string may have a new format, as times do.
func checkKept(path string, old, again any) error {
	isKept := old == nil && again == nil
	switch old := old.(type) {
	case object:
		fields, _ := again.(object)
		for name, field := range old {
			if err := checkKept(path+"."+name, field, fields[name]); err != nil {
				return err
			}
		}
		return nil
	case []any:
		items, _ := again.([]any)
		isKept = len(items) == len(old)
		for at := 0; isKept && at < len(old); at++ {
			if err := checkKept(fmt.Sprintf("%s[%d]", path, at), old[at], items[at]); err != nil {
				return err
			}
		}
	case json.Number:
		number, _ := again.(json.Number)
		isKept = significantDigits(old) == significantDigits(number)
	case string, bool:
		isKept = again != nil || old == "" || old == false
	}
	if !isKept {
		return fmt.Errorf("an update would change the %s; check that field's type and tag", path)
	}
	return nil
}

func significantDigits(number json.Number) string {
	mantissa, _, _ := strings.Cut(strings.ToLower(number.String()), "e")
	return strings.Trim(strings.ReplaceAll(mantissa, ".", ""), "-0")
}

type body struct {
	data        []byte
	contentType string
}

// fields describes a write of this value for a swap.
func (b body) fields(ttl string) object {
	content := base64.StdEncoding.EncodeToString(b.data)
	fields := object{"data_base64": content, "content_type": b.contentType}
	if ttl != "" {
		fields["ttl"] = ttl
	}
	return fields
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

func asPatch(patch any) (body, error) {
	data, err := json.Marshal(patch)
	switch {
	case err != nil:
		return body{}, err
	case data[0] == '{':
		return body{data, "application/merge-patch+json"}, nil
	case data[0] == '[':
		return body{data, "application/json-patch+json"}, nil
	}
	return body{}, errors.New("a patch is an object or an array; wrap JSON text in json.RawMessage")
}

// duration returns "" for 0.
func duration(span time.Duration) string {
	if span == 0 {
		return ""
	}
	return fmt.Sprintf("%dms", span.Milliseconds())
}

func timeText(at time.Time) string { return at.UTC().Format(time.RFC3339Nano) }

func isStrong(key string) bool { return strings.HasPrefix(key, "strong/") }
