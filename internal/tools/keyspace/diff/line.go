package diff

import (
	"fmt"
	"strconv"
	"strings"
	"unicode"
	"unicode/utf8"

	"github.com/dolmen-io/dolmen/internal/base/display"
)

const (
	// maxLineBytes is how much of a text a line shows. maxBinaryBytes is the same for binary
	// values, whose bytes need up to four characters each.
	maxLineBytes, maxBinaryBytes = 1000, 64
	// A line of up to shortLine bytes is shown whole. Of a longer one, contextBytes are shown on
	// each side of a change.
	shortLine, contextBytes = 160, 32
	// maxWordBytes is how far a marked part grows on each side to the end of a word. It is enough
	// for a SHA-256 in hexadecimal. In longer words, such as base64, only the change is marked.
	maxWordBytes = 64
	// ellipsis stands for the part of a line that is cut.
	ellipsis = "…"
)

// writeWhole writes a line that only one value has. label is the name of its field, or empty.
func (w *writer) writeWhole(path, sign, label, text string) {
	if w.begin(path, 1) {
		w.Lines = append(w.Lines, Line{Sign: sign, Before: escape(label+cutEnd(text, maxLineBytes), false)})
	}
}

// pair is a line in both values. Its two texts differ.
type pair struct {
	path, label   string
	before, after string
	maxBytes      int // of a marked part
}

// writePair writes a changed line as a removed line and an added line, with the differing part
// marked. If the changes spread over a long stretch, it writes two such lines for each changed
// part. Once the output has reached w.maxLines, further lines are only counted in w.More.
func (w *writer) writePair(p pair) {
	if w.isFull() {
		w.More += 2 // the removed and the added line
		return
	}

	// Begin with one part, from the first differing character to the last. Split it if it is longer
	// than shortLine, or if a cut at maxBytes would hide changes.
	whole := narrow(p.before, p.after, hunk{0, len(p.before), 0, len(p.after)})
	parts := []hunk{whole}
	if whole.size() > min(shortLine, p.maxBytes) {
		parts = w.findParts(p.before, p.after, whole, p.maxBytes)
	}

	for _, h := range parts {
		// begin returns false once the output is full. The loop goes on, so that begin counts the
		// lines of the remaining parts too.
		if !w.begin(p.path, 2) {
			continue
		}
		if words := widen(p.before, p.after, h); words.size() <= p.maxBytes { // a cut would hide the change
			h = words
		}
		partA := cutEnd(p.before[h.fromA:h.toA], p.maxBytes)
		partB := cutEnd(p.after[h.fromB:h.toB], p.maxBytes)
		removed := p.mark(Removed, p.before, h.fromA, h.toA, partA)
		added := p.mark(Added, p.after, h.fromB, h.toB, partB)

		// Escaping can make the two lines look the same: one has a line break, for example, and the
		// other a backslash and an n. Quoting then shows the difference.
		if strings.TrimPrefix(removed.String(), Removed) == strings.TrimPrefix(added.String(), Added) {
			removed.Marked, added.Marked = strconv.QuoteToASCII(partA), strconv.QuoteToASCII(partB)
		}
		w.Lines = append(w.Lines, removed, added)
	}
}

// mark returns one side of a pair. marked is text[from:to], which may be cut.
func (p *pair) mark(sign, text string, from, to int, marked string) Line {
	before, after := text[:from], text[to:]
	if max(len(p.before), len(p.after)) > shortLine {
		before, after = cutStart(before, contextBytes), cutEnd(after, contextBytes)
	}

	l := Line{Sign: sign, Before: escape(p.label+before, false), After: escape(after, false)}
	l.Marked = escape(marked, true)
	if rest, endsInSpace := strings.CutSuffix(l.Marked, " "); endsInSpace && after == "" {
		l.Marked = rest + `\x20` // a terminal would not show it
	}
	return l
}

// findParts compares before and after word by word within whole, and returns the parts that differ.
// whole and the parts are ranges of bytes.
//
// A part is shown with its context: contextBytes of text on each side. findParts joins neighboring
// parts whose contexts would overlap, unless the joined part would exceed maxBytes. writePair would
// cut such a part, and so hide changes.
func (w *writer) findParts(before, after string, whole hunk, maxBytes int) (parts []hunk) {
	wordsA, wordsB := splitWords(before[whole.fromA:whole.toA]), splitWords(after[whole.fromB:whole.toB])
	offsetA, offsetB := newOffsets(wordsA, whole.fromA), newOffsets(wordsB, whole.fromB)
	for _, words := range w.findHunks(wordsA, wordsB) {
		// Convert the hunk from indexes of words to offsets of bytes.
		h := hunk{offsetA(words.fromA), offsetA(words.toA), offsetB(words.fromB), offsetB(words.toB)}
		last := len(parts) - 1
		contextsOverlap := last >= 0 && h.fromA-parts[last].toA < 2*contextBytes
		if contextsOverlap {
			joined := hunk{parts[last].fromA, h.toA, parts[last].fromB, h.toB}
			if joined.size() <= maxBytes {
				parts[last] = joined
				continue
			}
		}
		parts = append(parts, h)
	}

	// The parts consist of whole words so far. Drop the equal characters at their ends.
	for i, h := range parts {
		parts[i] = narrow(before, after, h)
	}
	return parts
}

// splitWords splits a text after each ASCII character that is no letter and no digit.
func splitWords(text string) []string {
	endsWord := func(c byte) bool {
		return c < utf8.RuneSelf && !unicode.IsLetter(rune(c)) && !unicode.IsDigit(rune(c))
	}
	count := 1 // the words are counted first, so that one allocation is enough
	for i := range len(text) {
		if endsWord(text[i]) {
			count++
		}
	}

	words, start := make([]string, 0, count), 0
	for i := range len(text) {
		if endsWord(text[i]) || i == len(text)-1 {
			words, start = append(words, text[start:i+1]), i+1
		}
	}
	return words
}

// newOffsets returns a function that returns the offset of a word, if the first one is at offset.
// Its arguments must not decrease.
func newOffsets(words []string, offset int) func(word int) int {
	next := 0
	return func(word int) int {
		for ; next < word; next++ {
			offset += len(words[next])
		}
		return offset
	}
}

// narrow shrinks a hunk of bytes by the common prefix and the common suffix of its two sides. It
// removes only whole characters.
func narrow(a, b string, h hunk) hunk {
	for h.fromA < h.toA && h.fromB < h.toB {
		char := firstChar(a[h.fromA:h.toA])
		if char != firstChar(b[h.fromB:h.toB]) {
			break
		}
		h.fromA, h.fromB = h.fromA+len(char), h.fromB+len(char)
	}
	for h.fromA < h.toA && h.fromB < h.toB {
		char := lastChar(a[h.fromA:h.toA])
		if char != lastChar(b[h.fromB:h.toB]) {
			break
		}
		h.toA, h.toB = h.toA-len(char), h.toB-len(char)
	}
	return h
}

// widen extends a hunk of bytes to whole words, so that "true" and "false" do not share their "e".
func widen(a, b string, h hunk) hunk {
	if isInWord(firstChar(a[h.fromA:])) || isInWord(firstChar(b[h.fromB:])) {
		n := measureWord(a[:h.fromA], b[:h.fromB], cutLastChar)
		h.fromA, h.fromB = h.fromA-n, h.fromB-n
	}
	if isInWord(lastChar(a[:h.toA])) || isInWord(lastChar(b[:h.toB])) {
		n := measureWord(a[h.toA:], b[h.toB:], cutFirstChar)
		h.toA, h.toB = h.toA+n, h.toB+n
	}
	return h
}

// measureWord returns how many bytes of a word two texts share at one of their ends, or 0 if these
// are more than maxWordBytes. cut removes a character from that end.
func measureWord(a, b string, cut func(text string) (char, rest string)) (bytes int) {
	for bytes <= maxWordBytes {
		charA, restA := cut(a)
		charB, restB := cut(b)
		if charA != charB || !isInWord(charA) {
			return bytes
		}
		a, b, bytes = restA, restB, bytes+len(charA)
	}
	return 0
}

// isInWord reports whether a character continues a word. In scripts without spaces between their
// words, each character counts as a word.
func isInWord(char string) bool {
	r, _ := utf8.DecodeRuneInString(char)
	return (r == '_' || unicode.In(r, unicode.Letter, unicode.Digit, unicode.Mark)) && !isInvisible(r) &&
		!unicode.In(r, unicode.Han, unicode.Hiragana, unicode.Katakana, unicode.Thai)
}

func cutFirstChar(text string) (char, rest string) {
	char = firstChar(text)
	return char, text[len(char):]
}

func cutLastChar(text string) (char, rest string) {
	char = lastChar(text)
	return char, text[:len(text)-len(char)]
}

// firstChar returns the first character of a text, or its first byte if that is invalid UTF-8.
func firstChar(text string) string {
	_, size := utf8.DecodeRuneInString(text)
	return text[:size]
}

// lastChar returns the last character of a text, or its last byte if that is invalid UTF-8.
func lastChar(text string) string {
	_, size := utf8.DecodeLastRuneInString(text)
	return text[len(text)-size:]
}

// cutEnd returns at most the first bytes of a text, in whole characters.
func cutEnd(text string, most int) string {
	if len(text) <= most {
		return text
	}
	for n := 1; n < utf8.UTFMax && !utf8.RuneStart(text[most]); n++ {
		most--
	}
	return text[:most] + ellipsis
}

// cutStart returns at most the last bytes of a text, in whole characters.
func cutStart(text string, most int) string {
	if len(text) <= most {
		return text
	}
	start := len(text) - most
	for n := 1; n < utf8.UTFMax && !utf8.RuneStart(text[start]); n++ {
		start++
	}
	return ellipsis + text[start:]
}

// escape makes a text safe to print on one line. It writes Go's escape sequences for invalid bytes,
// line ends, and characters that control a terminal or hide text. isMarked says that the text is
// the highlighted part of a change. Tabs, joiners and other invisible characters are then escaped
// too, so that the reader can see the change.
func escape(text string, isMarked bool) string {
	var b strings.Builder
	for len(text) > 0 {
		r, n := utf8.DecodeRuneInString(text)
		switch {
		case r == utf8.RuneError && n == 1:
			fmt.Fprintf(&b, `\x%02x`, text[0])
		case r == '\n' || r == '\r' || display.IsHidden(r) || isMarked && isInvisible(r):
			b.WriteString(strings.Trim(strconv.QuoteRuneToASCII(r), "'"))
		default:
			b.WriteString(text[:n])
		}
		text = text[n:]
	}
	return b.String()
}

func isInvisible(r rune) bool {
	return !unicode.IsPrint(r) || unicode.In(r, unicode.Variation_Selector, unicode.Other_Default_Ignorable_Code_Point)
}
