// Package input reads the files that users name: settings, variables, passwords, certificates and
// imports. It also measures the typos in what they type.
package input

import (
	"bufio"
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"math"
	"os"
	"sync"

	"golang.org/x/text/encoding/unicode"
	"golang.org/x/text/transform"
)

// pipes has a function for each pipe that was read, by its path, which returns the content. It is
// global because a pipe belongs to the process.
var pipes sync.Map

// IsPipe reports whether a path names a pipe, as that of --cacert=<(...) does.
func IsPipe(path string) bool {
	info, err := os.Stat(path)
	return err == nil && info.Mode()&fs.ModeNamedPipe != 0
}

// ReadFile is os.ReadFile, but reads a pipe only once, and then returns the same content. The
// caller must not modify it.
func ReadFile(path string) ([]byte, error) { return readOnce(path, math.MaxInt64) }

// readOnce is ReadFile for at most the first maxBytes.
func readOnce(path string, maxBytes int64) ([]byte, error) {
	read := func() ([]byte, error) {
		f, err := os.Open(path)
		if err != nil {
			return nil, err
		}
		content, err := io.ReadAll(io.LimitReader(f, maxBytes))
		return content, cmp.Or(err, f.Close())
	}
	if !IsPipe(path) {
		return read()
	}
	once, _ := pipes.LoadOrStore(path, sync.OnceValues(read))
	return once.(func() ([]byte, error))()
}

// ReadText is ReadFile and Decode.
func ReadText(path string) (string, error) { return ReadShortText(path, math.MaxInt64-1) }

// ReadShortText is ReadText, but refuses a file of more than maxBytes without reading all of it.
func ReadShortText(path string, maxBytes int64) (string, error) {
	content, err := readOnce(path, maxBytes+1)
	if err != nil {
		return "", err
	}
	if int64(len(content)) > maxBytes {
		return "", fmt.Errorf("%s is larger than %d KiB, so it is probably the wrong file", path, maxBytes>>10)
	}

	text, err := io.ReadAll(Decode(bytes.NewReader(content)))
	if err != nil {
		return "", &fs.PathError{Op: "read", Path: path, Err: err}
	}
	return string(text), nil
}

// ErrDamaged says that a text cannot be decoded.
var ErrDamaged = errors.New("a text has an invalid character; save the file as UTF-8")

// Decode converts a text that begins with a byte order mark to UTF-8 without one. Other input
// passes unchanged.
func Decode(r io.Reader) io.Reader {
	in, decoder := bufio.NewReader(r), unicode.BOMOverride(transform.Nop)
	first, err := in.Peek(1)
	switch {
	case err != nil:
		return failedReader{err}
	case first[0] >= 0xfe: // the marks of UTF-16
		decoder = transform.Chain(decoder, refuseReplacements{})
	}
	return transform.NewReader(in, decoder)
}

// refuseReplacements fails at the character with which x/text replaces damaged UTF-16.
type refuseReplacements struct{ transform.NopResetter }

// Transform implements transform.Transformer.
func (refuseReplacements) Transform(dst, src []byte, atEOF bool) (nDst, nSrc int, err error) {
	valid, _, isDamaged := bytes.Cut(src, []byte("\uFFFD"))
	if nDst, nSrc, err = transform.Nop.Transform(dst, valid, atEOF); err == nil && isDamaged {
		err = ErrDamaged
	}
	return nDst, nSrc, err
}

type failedReader struct{ err error }

func (r failedReader) Read([]byte) (int, error) { return 0, r.err }
