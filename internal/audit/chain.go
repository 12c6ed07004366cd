package audit

import (
	"bytes"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"iter"
	"strconv"
	"strings"
)

// hash is the SHA-256 of a line without its line break.
type hash = [sha256.Size]byte

// Head identifies a line of a chain, and through its hash all lines before it. The zero value
// stands for no line.
type Head struct {
	// Chain is random, and the same in all lines of a chain.
	Chain    string
	Sequence int64
	Hash     hash
}

// String returns the head as CHAIN:SEQUENCE:HASH, or "" for no line.
func (h Head) String() string {
	if h.Sequence == 0 {
		return ""
	}
	return fmt.Sprintf("%s:%d:%x", h.Chain, h.Sequence, h.Hash)
}

// ParseHead parses the result of Head.String.
func ParseHead(text string) (Head, error) {
	chain, rest, _ := strings.Cut(strings.ToLower(strings.TrimSpace(text)), ":")
	number, digits, _ := strings.Cut(rest, ":")
	sequence, err := strconv.ParseInt(number, 10, 64)
	sum, isHash := parseHash(digits)
	if err != nil || !isHash || !isPosition(chain, sequence) {
		return Head{}, errors.New("a head has the form CHAIN:SEQUENCE:HASH, as `dolmen audit head` prints it")
	}
	return Head{Chain: chain, Sequence: sequence, Hash: sum}, nil
}

func parseHash(digits string) (sum hash, ok bool) {
	decoded, err := hex.DecodeString(digits)
	if err != nil || len(decoded) != len(sum) {
		return sum, false
	}
	return hash(decoded), true
}

// chainDigits is the length of the name of a chain.
const chainDigits = 16

// isPosition reports whether a member can have written this name of a chain and this number.
func isPosition(chain string, sequence int64) bool {
	const maxSequence = 1 << 62 // so that the numbers after it do not overflow
	_, err := strconv.ParseUint(chain, 16, 64)
	return err == nil && len(chain) == chainDigits && sequence > 0 && sequence < maxSequence
}

// marks are the fields that only some lines of a chain have.
type marks struct {
	// First marks the first line of a file, or the first that a process writes to its standard
	// output.
	First bool `json:"first"`
	// AfterCrash marks the first line of a run if the run before did not close the log.
	AfterCrash bool `json:"after_crash"`
	// MayRepeat says that the member could not read its last line after the crash. It continues
	// from its saved head, which may be some lines older.
	MayRepeat bool `json:"may_repeat"`
}

// maxChainFields is more than the bytes that chain.appendLinked adds to a line.
const maxChainFields = 224

// chain adds the fields of the chain to lines.
type chain struct {
	member uint64
	head   Head  // the last line; only Chain is set before the first
	next   marks // of the next line
}

// appendLinked appends lines to b, and links each into the hash chain: it adds fields such as the
// line's sequence number and the hash of the line before it. Each line must be a JSON object
// followed by a line break. Afterwards, c.head identifies the last line.
func (c *chain) appendLinked(b, lines []byte) []byte {
	for line := range bytes.Lines(lines) {
		start := len(b)
		// Reopen the line's JSON object, to add the fields at its end.
		o := jsonObject{b: append(b, line[:len(line)-len("}\n")]...), hasFields: true}
		o.appendFlag("first", c.next.First)
		o.appendFlag("after_crash", c.next.AfterCrash)
		o.appendFlag("may_repeat", c.next.MayRepeat)
		o.appendID("member", c.member)
		o.appendText("chain", c.head.Chain)
		o.appendNumber("sequence", c.head.Sequence+1)
		if c.head.Sequence > 0 {
			o.appendHash("previous", &c.head.Hash)
		}
		b = append(o.b, '}')

		// This line is the new head. Its hash does not cover the line break. The marks in c.next
		// were meant for this line only, so they are cleared.
		c.head.Sequence++
		c.head.Hash, c.next = sha256.Sum256(b[start:]), marks{}
		b = append(b, '\n')
	}
	return b
}

// lineKind says what a piece of text in a log is.
type lineKind int

const (
	foreign   lineKind = iota // other output
	cutOff                    // the beginning of a line
	unchained                 // a line without valid fields of the chain, as older versions write it
	chained
)

// parsedLine has the fields of a line that verification needs.
type parsedLine struct {
	kind lineKind
	Head
	marks
	previous     hash // zero in the first line of a chain
	time, member string
	event        Event
	// dropped is the number of lines that the member has left out before this one.
	dropped int64
	// counted is the number of requests for which this line is the summary.
	counted int64
}

// lineStart begins each line. It occurs nowhere else in a line, because strings escape their
// quotes.
const lineStart = `{"time":"`

// parseText returns the audit lines in one line of text. There can be several: if a crash has cut
// off an audit line, the next one may follow without a line break. parseText skips what precedes
// the first audit line, such as a byte order mark or the timestamp of a log collector. Text without
// any audit line yields one line of the kind foreign, unless it is blank.
func parseText(text []byte) iter.Seq[parsedLine] {
	return func(yield func(parsedLine) bool) {
		// White space and zero bytes at the end are no part of a line, and must not enter its hash.
		text = bytes.TrimRight(text, " \t\r\n\x00")
		start := bytes.Index(text, []byte(lineStart))
		if start < 0 {
			if len(text) > 0 {
				yield(parsedLine{kind: foreign})
			}
			return
		}

		// An audit line ends at the next lineStart, or at the end of the text. rest itself begins
		// with lineStart, so the search for the next one skips a byte.
		for rest := text[start:]; len(rest) > 0; {
			end := len(rest)
			if next := bytes.Index(rest[1:], []byte(lineStart)); next >= 0 {
				end = next + 1
			}
			if !yield(parseLine(rest[:end])) {
				return
			}
			rest = rest[end:]
		}
	}
}

// parseLine classifies a text that begins with lineStart: as a line of a chain, an audit line
// without valid chain fields, a line that was cut off, or the output of something else. Only for a
// line of a chain does the result have more than its kind.
func parseLine(text []byte) parsedLine {
	var fields struct {
		marks
		Time, Method, Event     string
		Member, Chain, Previous string
		Sequence                int64
		LeftOut                 int64 `json:"left_out"`
		Details                 struct{ Requests int64 }
	}
	var syntax *json.SyntaxError
	// Only a syntax error shows a cut line. A field of a wrong type stays zero, and the checks
	// below classify the line.
	if err := json.Unmarshal(text, &fields); errors.As(err, &syntax) {
		return parsedLine{kind: cutOff}
	}

	// Each line of a chain except the first has the hash of the line before it.
	previous, hasPrevious := parseHash(fields.Previous)
	needsPrevious := fields.Sequence > 1
	switch {
	case isPosition(fields.Chain, fields.Sequence) && hasPrevious == needsPrevious:
		return parsedLine{
			kind: chained, Head: Head{Chain: fields.Chain, Sequence: fields.Sequence, Hash: sha256.Sum256(text)},
			marks: fields.marks, previous: previous, time: fields.Time, member: fields.Member, dropped: fields.LeftOut,
			event: Event(fields.Event), counted: fields.Details.Requests,
		}
	case fields.Method == "" && fields.Event == "" && fields.LeftOut == 0:
		// An audit line describes a request, an event, or dropped lines. This text does not.
		return parsedLine{kind: foreign}
	}
	return parsedLine{kind: unchained}
}
