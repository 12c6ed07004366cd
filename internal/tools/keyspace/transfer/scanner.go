package transfer

import (
	"bufio"
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"strconv"
	"strings"

	"github.com/dolmen-io/dolmen/internal/base/input"
)

// FileError says why a file cannot be imported.
type FileError struct {
	Line   int
	Reason string
}

// Error implements error.
func (e *FileError) Error() string { return fmt.Sprintf("line %d: %s", e.Line, e.Reason) }

// maxScalar bounds the memory for one string of a file, which is a few times its length. etcd
// recommends values of at most 10 MiB, and an escape sequence takes up to six bytes for one.
const maxScalar = 64 << 20

// scanner reads the punctuation and the values of JSON from a stream. Unlike json.Decoder, it knows
// the line of each, and accepts a comma after the last item, which remains if a user deletes a
// line.
type scanner struct {
	in   *bufio.Reader
	line int
}

// knownFormats is the advice for a file in another format.
const knownFormats = `the file must be JSON from "dolmen export", "etcdctl get -w json" or "consul kv export"`

// newScanner returns a scanner for a text file. It returns a FileError if the first bytes show that
// the file is compressed with gzip, or binary.
func newScanner(file io.Reader) (*scanner, error) {
	s := &scanner{in: bufio.NewReaderSize(input.Decode(file), 64<<10), line: 1}
	start, err := s.in.Peek(2)
	if err != nil && !errors.Is(err, io.EOF) {
		return nil, s.explainEnd(err)
	}
	if string(start) == "\x1f\x8b" {
		return nil, s.fail("the file is compressed; unpack it with gunzip")
	}
	if bytes.IndexByte(start, 0) >= 0 {
		return nil, s.fail("the file is binary, or in UTF-16 without a byte order mark; save it as UTF-8")
	}
	return s, nil
}

// skipWord consumes a word if the input continues with it, and reports whether it does.
func (s *scanner) skipWord(word string) (bool, error) {
	next, err := s.in.Peek(len(word))
	if err != nil && !errors.Is(err, io.EOF) {
		return false, err
	}
	if string(next) != word {
		return false, nil
	}
	_, err = s.in.Discard(len(word))
	return true, err
}

// fail returns a FileError for the current line.
func (s *scanner) fail(format string, args ...any) error {
	return &FileError{s.line, fmt.Sprintf(format, args...)}
}

// skipSpace moves to the next byte that is no white space, and returns it without consuming it. It
// returns io.EOF at the end of the file.
func (s *scanner) skipSpace() (byte, error) {
	for previous := byte(0); ; {
		c, err := s.in.ReadByte()
		switch {
		case err != nil:
			return 0, err
		case c == '\r' || c == '\n' && previous != '\r':
			s.line++
		case c != ' ' && c != '\t' && c != '\n':
			return c, s.in.UnreadByte()
		}
		previous = c
	}
}

// peek is skipSpace for a place at which the file must not end.
func (s *scanner) peek() (byte, error) {
	c, err := s.skipSpace()
	return c, s.explainEnd(err)
}

// explainEnd replaces io.EOF and input.ErrDamaged by a FileError.
func (s *scanner) explainEnd(err error) error {
	switch {
	case errors.Is(err, io.EOF):
		return s.fail("the file ends too early; copy or export it again")
	case errors.Is(err, input.ErrDamaged):
		return s.fail("%v", err)
	}
	return err
}

// expect consumes the next byte, which must be one of some marks.
func (s *scanner) expect(marks string) (byte, error) {
	c, err := s.peek()
	if err != nil {
		return 0, err
	}
	if strings.IndexByte(marks, c) < 0 {
		return 0, s.failAt(strings.Join(strings.Split(marks, ""), " or "))
	}
	return s.in.ReadByte()
}

// failAt returns the error for a next character that is not the expected one.
func (s *scanner) failAt(expected string) error {
	found, _, _ := s.in.ReadRune() // the caller has seen its first byte
	return s.fail("found %q instead of %s; %s", found, expected, knownFormats)
}

// readItems reads a JSON array or object, including its opening and closing bracket. It calls fn at
// the start of each item, and fn must read that item. A comma after the last item is allowed.
func (s *scanner) readItems(opening, closing string, fn func() error) error {
	if _, err := s.expect(opening); err != nil {
		return err
	}
	for {
		c, err := s.peek()
		if err != nil {
			return err
		}
		// No item follows if the array or object is empty, or after a trailing comma.
		if c != closing[0] {
			if err := fn(); err != nil {
				return err
			}
		}
		mark, err := s.expect("," + closing) // either of the two
		if err != nil {
			return err
		}
		if mark == closing[0] {
			return nil
		}
	}
}

// readFields reads an object. It calls fn at the start of each field's value.
func (s *scanner) readFields(fn func(name string) error) error {
	return s.readItems("{", "}", func() error {
		name, err := s.readString("a name in quotes")
		if err == nil {
			_, err = s.expect(":")
		}
		if err != nil {
			return err
		}
		return fn(name)
	})
}

// readString reads a JSON string and returns it decoded. expected describes the string for the
// error that is returned if the input has no string here.
func (s *scanner) readString(expected string) (text string, err error) {
	if c, err := s.peek(); err != nil {
		return "", err
	} else if c != '"' {
		return "", s.failAt(expected)
	}

	var raw []byte     // the string as the file has it, with both quotes
	isEscaped := false // whether a backslash applies to the next byte
	for {
		c, err := s.in.ReadByte()
		switch {
		case err != nil:
			return "", s.explainEnd(err)
		case c == '\n' || c == '\r':
			return "", s.fail(`a text lacks its closing quote; write a line break as \n`)
		case len(raw) == maxScalar:
			return "", s.fail("a text is longer than %d MiB, which is the limit for a key or a value", maxScalar>>20)
		}
		raw = append(raw, c)
		isClosingQuote := c == '"' && !isEscaped && len(raw) > 1
		if isClosingQuote {
			break
		}
		isEscaped = c == '\\' && !isEscaped
	}

	if err := json.Unmarshal(raw, &text); err != nil {
		return "", s.fail(`%v; write a backslash as \\, and a tab as \t`, err)
	}
	if hasReplacements(raw, text) {
		return "", s.explainEnd(input.ErrDamaged)
	}
	return text, nil
}

// hasReplacements reports whether encoding/json has replaced invalid bytes, or half of a surrogate
// pair, in the text that it has decoded from raw.
func hasReplacements(raw []byte, text string) bool {
	found := strings.Count(text, "\ufffd")
	if found == 0 {
		return false
	}
	written := strings.ReplaceAll(string(raw), `\\`, "-")
	return found > strings.Count(written, "\ufffd")+strings.Count(strings.ToLower(written), `\ufffd`)
}

// readNumber reads a number. It may have a fraction and an exponent, as jq prints large numbers.
func (s *scanner) readNumber() (string, error) {
	const maxDigits = 32
	if _, err := s.peek(); err != nil {
		return "", err
	}
	next, _ := s.in.Peek(maxDigits) // the next read returns the error again
	number := string(next[:len(next)-len(bytes.TrimLeft(next, "+-.0123456789Ee"))])
	if number == "" {
		return "", s.failAt("a number")
	}
	_, err := s.in.Discard(len(number))
	return number, err
}

// readNumberOrString reads a number that may be in quotes, as etcd's JSON gateway writes it.
func (s *scanner) readNumberOrString() (f field, err error) {
	c, err := s.peek()
	if err != nil {
		return f, err
	}
	if f.isNumber = c != '"'; f.isNumber {
		f.text, err = s.readNumber()
	} else {
		f.text, err = s.readString("a number")
	}
	return f, err
}

// readBool reads true or false.
func (s *scanner) readBool() (bool, error) {
	c, err := s.peek()
	if err != nil {
		return false, err
	}
	value := c == 't'
	found, err := s.skipWord(strconv.FormatBool(value))
	if err == nil && !found {
		err = s.failAt("true or false")
	}
	return value, err
}
