package transfer

import (
	"bufio"
	"encoding/binary"
	"errors"
	"io"
	"unicode/utf16"
	"unicode/utf8"
)

// detectUTF16 returns the byte order of a file in UTF-16, and nil for other files. start has the
// first two bytes. They are a byte order mark or, as JSON begins with ASCII, have one zero byte.
func detectUTF16(start []byte) binary.ByteOrder {
	switch {
	case len(start) < 2:
		return nil
	case string(start) == "\xff\xfe", start[0] != 0 && start[1] == 0:
		return binary.LittleEndian
	case string(start) == "\xfe\xff", start[0] == 0 && start[1] != 0:
		return binary.BigEndian
	}
	return nil
}

// utf16Reader converts UTF-16, which Windows PowerShell writes for ">", to UTF-8. Damaged input
// becomes invalid UTF-8 instead of U+FFFD, so that the scanner refuses it and names its line.
type utf16Reader struct {
	in      *bufio.Reader
	order   binary.ByteOrder
	pending []byte // converted, but not read yet
}

// Read implements io.Reader.
func (r *utf16Reader) Read(p []byte) (int, error) {
	for len(r.pending) < len(p) {
		if err := r.convertCharacter(); err != nil {
			if len(r.pending) == 0 || !errors.Is(err, io.EOF) {
				return 0, err
			}
			break
		}
	}
	n := copy(p, r.pending)
	r.pending = append(r.pending[:0], r.pending[n:]...)
	return n, nil
}

// convertCharacter appends the next character to r.pending.
func (r *utf16Reader) convertCharacter() error {
	const invalid = 0xff // occurs nowhere in UTF-8
	next, err := r.in.Peek(4)
	if len(next) == 0 || err != nil && !errors.Is(err, io.EOF) {
		return err
	}

	unit := func(at int) rune { return rune(r.order.Uint16(next[at:])) }
	size := min(len(next), 2)
	switch {
	case len(next) >= 2 && !utf16.IsSurrogate(unit(0)):
		r.pending = utf8.AppendRune(r.pending, unit(0))
	case len(next) == 4 && utf16.DecodeRune(unit(0), unit(2)) != utf8.RuneError:
		r.pending, size = utf8.AppendRune(r.pending, utf16.DecodeRune(unit(0), unit(2))), 4
	default:
		r.pending = append(r.pending, invalid)
	}
	_, err = r.in.Discard(size)
	return err
}
