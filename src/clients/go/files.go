// Reads token files and CAs as people save them.

package kvs

import (
	"bytes"
	"crypto/x509"
	"encoding/binary"
	"errors"
	"fmt"
	"os"
	"strings"
	"unicode/utf16"
	"unicode/utf8"
)

const (
	tokenFileBytesMax = 64 << 10 // a node accepts no more for all the headers of a request
	caFileBytesMax    = 16 << 20 // many times the size of a system's trust store
	byteOrderMark     = "\ufeff"
)

func readCA(path string) (*x509.CertPool, error) {
	pem, err := readText("CA", path, caFileBytesMax)
	if err != nil {
		return nil, err
	}
	roots := x509.NewCertPool()
	// Files that were joined with `cat` keep their byte-order marks.
	if !roots.AppendCertsFromPEM([]byte(strings.ReplaceAll(pem, byteOrderMark, ""))) {
		return nil, fmt.Errorf("%s contains no certificate in PEM, or has lost its line breaks", path)
	}
	return roots, nil
}

// readText only names a file that exists, because any other path may be a token in the wrong place.
func readText(kind, path string, limit int64) (string, error) {
	var content []byte
	file, err := os.Open(path)
	if err == nil {
		defer file.Close()
		content, err = readAll(file, limit)
	}
	if err == nil {
		if text, isText := decode(content); isText {
			return text, nil
		}
		err = errors.New("it is not text in UTF-8 or UTF-16; save it as UTF-8")
	}
	if cause := errors.Unwrap(err); cause != nil {
		err = cause
	}
	if _, missing := os.Stat(path); missing == nil {
		err = fmt.Errorf("%s: %w", path, err)
	}
	return "", fmt.Errorf("cannot read the %s file: %w", kind, err)
}

// decode takes UTF-8, or UTF-16 that begins with a byte-order mark, and removes the mark. Go's
// standard library has no such function, and this module has no dependencies.
func decode(content []byte) (text string, isText bool) {
	text, isText = string(content), utf8.Valid(content)
	for _, order := range []binary.ByteOrder{binary.LittleEndian, binary.BigEndian} {
		if len(content) >= 2 && order.Uint16(content) == 0xfeff {
			units := make([]uint16, len(content)/2)
			err := binary.Read(bytes.NewReader(content), order, units)
			text = string(utf16.Decode(units))
			isText = err == nil && len(content)%2 == 0 && !strings.ContainsRune(text, utf8.RuneError)
		}
	}
	return strings.TrimPrefix(text, byteOrderMark), isText && !strings.ContainsRune(text, 0)
}
