package audit

import (
	"bufio"
	"bytes"
	"compress/gzip"
	"errors"
	"fmt"
	"io"
	"slices"

	"github.com/klauspost/compress/zstd"
)

// Source is a file with lines of audit logs. It may be compressed by gzip or zstd.
type Source struct {
	Name string
	io.Reader
}

// maxReadLine limits a line of text. It exceeds maxLine, because older versions did not cut keys.
const maxReadLine = 256 << 20

// sourceReader returns the lines of a Source one by one.
type sourceReader struct {
	name    string
	scanner *bufio.Scanner
	number  int64        // of the last line of text that was scanned
	pending []parsedLine // the rest of that line
}

// openSource returns a reader for the lines of s. It decompresses gzip and zstd, which it
// recognizes by the first bytes. It returns an error with advice for xz, bzip2, zip and UTF-16, and
// reads anything else as plain text.
func openSource(s Source) (*sourceReader, error) {
	buffered := bufio.NewReader(s)
	magic, _ := buffered.Peek(4) // the scanner gets the error again
	begins := func(prefixes ...string) bool {
		return slices.ContainsFunc(prefixes, func(p string) bool { return bytes.HasPrefix(magic, []byte(p)) })
	}

	var text io.Reader = buffered
	var err error
	switch {
	case begins("\x1f\x8b"): // gzip
		text, err = gzip.NewReader(buffered)
	case begins("\x28\xb5\x2f\xfd"): // zstd
		text, err = zstd.NewReader(buffered, zstd.WithDecoderConcurrency(1)) // so it has no goroutine to end
	case begins("\xfd7zX", "BZh", "PK\x03\x04"): // xz, bzip2, zip
		err = errors.New("it is compressed, but not by gzip or zstd; unpack it first")
	case begins("\xff\xfe", "\xfe\xff"): // the byte order marks of UTF-16
		err = errors.New("it was converted to UTF-16; convert it back to UTF-8, for example with iconv")
	}
	if err != nil {
		return nil, fmt.Errorf("read %s: %w", s.Name, err)
	}

	scanner := bufio.NewScanner(text)
	scanner.Buffer(nil, maxReadLine)
	return &sourceReader{name: s.Name, scanner: scanner}, nil
}

// peek returns the next line without consuming it. It returns nil at the end and after an error.
func (r *sourceReader) peek() *parsedLine {
	for len(r.pending) == 0 {
		if !r.scanner.Scan() {
			return nil
		}
		r.number++
		r.pending = slices.Collect(parseText(r.scanner.Bytes()))
	}
	return &r.pending[0]
}

// advance consumes the line that peek has returned.
func (r *sourceReader) advance() { r.pending = r.pending[1:] }

// place returns the file and the number of the line that peek has returned.
func (r *sourceReader) place() place { return place{r.name, r.number} }

// place is a line of text in a file.
type place struct {
	file string
	line int64
}
