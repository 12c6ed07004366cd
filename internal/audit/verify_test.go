package audit

import (
	"bytes"
	"compress/gzip"
	"flag"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/klauspost/compress/zstd"
	"github.com/stretchr/testify/require"
)

var seeds = flag.Uint64("seeds", 12, "the number of random logs in TestEveryDamageIsFound")

const oldLine = `{"time":"2026-01-02T03:04:05.000006Z","method":"/etcdserverpb.KV/Put","code":"OK"}` + "\n"

// testChain writes the lines of a chain as a member does.
type testChain struct{ chain }

func newTestChain() *testChain {
	c := &testChain{chain{member: 0xa}}
	c.head, _ = resumeChain(Saved{}, Head{})
	return c
}

func (c *testChain) link(r *Record, m marks) string {
	c.next = m
	return string(c.appendLinked(nil, r.appendLines(nil)))
}

func putOf(key string) *Record {
	return &Record{Begun: time.Now(), Method: "put", Code: "OK", Operations: []Operation{{Key: []byte(key)}}}
}

// puts returns the lines of a new file.
func (c *testChain) puts(n int) (lines []string) {
	for i := range n {
		lines = append(lines, c.link(putOf(fmt.Sprint("key", i)), marks{First: i == 0}))
	}
	return lines
}

func sourcesOf(files ...[]string) (sources []Source) {
	for i, lines := range files {
		sources = append(sources, Source{fmt.Sprint("file", i), strings.NewReader(strings.Join(lines, ""))})
	}
	return sources
}

func verifyLines(t *testing.T, expected Expected, files ...[]string) *Report {
	t.Helper()
	r, err := Verify(sourcesOf(files...), expected)
	require.NoError(t, err)
	return r
}

func kindsOf(findings []Finding) (kinds []string) {
	for _, f := range findings {
		kinds = append(kinds, f.Kind)
	}
	return kinds
}

// randomLog returns the files of a random log and its head.
func randomLog(random *rand.Rand) (files [][]string, head Head) {
	c := newTestChain()
	c.puts(random.IntN(2) * 5) // a file that rotation has removed
	for range 1 + random.IntN(3) {
		var lines []string
		for i := range 2 + random.IntN(6) {
			key := []string{"a", "ü\"\\", "\xff", lineStart, "a{", "\n"}[random.IntN(6)]
			r, m := putOf(key), marks{First: i == 0}
			if random.IntN(5) == 0 {
				r, m.AfterCrash = NewEvent([]Event{Started, Stopped}[random.IntN(2)], Details{"name": key}), true
			}
			lines = append(lines, c.link(r, m))
		}
		files = append(files, lines)
	}
	return files, c.head
}

// disguise returns files as copies may have them: in any order, with other output, prefixes and
// other line breaks.
func disguise(random *rand.Rand, files [][]string) (copies [][]string) {
	prefix := []string{"", "", "Dec 26 10:00:00 host dolmen[7]: "}[random.IntN(3)]
	end := []string{"\n", "\r\n"}[random.IntN(2)]
	for _, i := range random.Perm(len(files)) {
		lines := []string{[]string{"", "\ufeff"}[random.IntN(2)]}
		for _, line := range files[i] {
			if random.IntN(8) == 0 {
				lines = append(lines, `{"level":"info","ts":1,"method":"x"}`+end)
			}
			if random.IntN(8) == 0 { // a full disk has cut the line off
				lines = append(lines, line[:random.IntN(len(line)-1)]+end)
			}
			lines = append(lines, prefix+strings.TrimSuffix(line, "\n")+end)
		}
		copies = append(copies, lines)
	}
	return copies
}

// TestEveryDamageIsFound removes, changes and moves each line of random logs.
func TestEveryDamageIsFound(t *testing.T) {
	t.Parallel()
	for seed := range *seeds {
		random := rand.New(rand.NewPCG(seed, 0))
		files, head := randomLog(random)
		expected := Expected{Heads: []Head{head}}
		r := verifyLines(t, expected, disguise(random, files)...)
		require.Empty(t, r.Findings, "seed %d", seed)
		require.Equal(t, head.String(), r.Chains[0].Head)

		for f, lines := range files {
			for i, line := range lines {
				check := func(damage string, changed []string) {
					damaged := slices.Clone(files)
					damaged[f] = changed
					r := verifyLines(t, expected, disguise(random, damaged)...)
					require.False(t, r.Sound, "seed %d: line %d of file %d was %s:\n%s", seed, i, f, damage, changed)
				}
				check("removed", slices.Delete(slices.Clone(lines), i, i+1))

				for range 20 {
					text := []byte(line)
					text[random.IntN(len(text)-1)] ^= 1 << random.IntN(7)
					check("changed", slices.Replace(slices.Clone(lines), i, i+1, string(text)))
				}

				for to := range lines {
					if to != i {
						check("moved", slices.Insert(slices.Delete(slices.Clone(lines), i, i+1), to, line))
					}
				}
			}
		}
	}
}

func TestFindings(t *testing.T) {
	t.Parallel()
	c := newTestChain()
	one, two, three := c.puts(4), c.puts(4), c.puts(4)
	head := Expected{Heads: []Head{c.head}}
	edited := func(line string) []string { return []string{strings.Replace(line, "key", "KEY", 1)} }

	for name, test := range map[string]struct {
		files    [][]string
		expected Expected
		want     Finding
	}{
		"a line":    {[][]string{one[:1], one[2:]}, Expected{}, Finding{"missing", "file1", 1, "sequence 2 is"}},
		"a file":    {[][]string{three, one}, head, Finding{"missing", "file0", 1, "sequences 5 to 8 are"}},
		"the end":   {[][]string{one, two}, head, Finding{"missing-end", "file1", 4, "sequences 9 to 12 are"}},
		"all":       {[][]string{{}}, head, Finding{"missing", "", 0, "no line of chain"}},
		"the start": {[][]string{two[1:]}, Expected{}, Finding{"missing", "file0", 1, "add --from=6"}},
		"old files": {[][]string{two}, Expected{From: 1}, Finding{"missing", "file0", 1, "sequences 1 to 4 are"}},
		"an edit": {
			[][]string{slices.Concat(one[:1], edited(one[1]), one[2:])}, Expected{},
			Finding{"changed", "file0", 2, "sequence 2"},
		},
		"the last line": {
			[][]string{slices.Concat(three[:3], edited(three[3]))}, head,
			Finding{"changed", "", 0, "differs from the head"},
		},
		"an old head": {
			[][]string{two}, Expected{Heads: []Head{{Chain: c.head.Chain, Sequence: 2}}},
			Finding{"missing", "", 0, "lack the head's line"},
		},
		"a forged line": {
			[][]string{slices.Concat(one[:2], []string{oldLine}, one[2:])}, Expected{},
			Finding{"inserted", "file0", 3, "not part of the chain"},
		},
		"a forged line at the top of a file": {
			[][]string{one, append([]string{oldLine}, two...)}, Expected{},
			Finding{"inserted", "file1", 1, "not part of the chain"},
		},
		"dropped lines": {
			[][]string{{string(newTestChain().appendLinked(nil, appendDropped(nil, time.Now(), 7)))}}, Expected{},
			Finding{"dropped", "file0", 1, "(7)"},
		},
	} {
		r := verifyLines(t, test.expected, test.files...)
		require.Len(t, r.Findings, 1, name)
		require.Contains(t, r.Findings[0].Text, test.want.Text, name)
		r.Findings[0].Text = test.want.Text
		require.Equal(t, test.want, r.Findings[0], name)
	}

	require.True(t, verifyLines(t, Expected{From: 6}, two[1:]).Sound)
	many := c.puts(3 * maxFindings)
	slices.Reverse(many)
	r := verifyLines(t, Expected{}, many)
	require.Len(t, r.Findings, maxFindings)
	require.Equal(t, 2*maxFindings, r.Unlisted)
}

// TestSoundLogs: all of these have notes, and no findings.
func TestSoundLogs(t *testing.T) {
	t.Parallel()
	c := newTestChain()
	one := c.puts(3)
	saved := *c
	two := c.puts(2)
	resumed := saved.link(NewEvent(Started, nil), marks{AfterCrash: true, MayRepeat: true})
	stop, start := c.link(NewEvent(Stopped, nil), marks{}), c.link(NewEvent(Started, nil), marks{})
	other := newTestChain()
	otherOne, otherTwo := other.puts(2), other.puts(2)

	for name, test := range map[string]struct {
		files [][]string
		notes []string
	}{
		"rotated":     {[][]string{two}, []string{"earlier-lines"}},
		"a copy":      {[][]string{one, two, one}, []string{"repeated"}},
		"an upgrade":  {[][]string{append([]string{oldLine}, one...), {oldLine}}, []string{"unchained", "unchained"}},
		"a downgrade": {[][]string{slices.Concat(one, two, []string{stop, oldLine, start})}, []string{"unchained"}},
		"an old head": {[][]string{slices.Concat(one, two, []string{resumed})}, []string{"numbers-repeat", "crash"}},
		"no break":    {[][]string{{one[0], one[1][:30], "\x00\x00", one[1], one[2]}}, []string{"cut-off"}},
		"two chains":  {[][]string{otherTwo, slices.Concat(two, otherOne)}, []string{"earlier-lines"}},
	} {
		r := verifyLines(t, Expected{}, test.files...)
		require.Empty(t, r.Findings, name)
		require.Equal(t, test.notes, kindsOf(r.Notes), name)
	}

	_, err := Verify(sourcesOf([]string{oldLine}, nil), Expected{})
	require.ErrorIs(t, err, ErrNoChain)
}

// TestOlderVersionAfterRotation: an older version may have begun a file between two runs.
func TestOlderVersionAfterRotation(t *testing.T) {
	t.Parallel()
	c := newTestChain()
	one := []string{oldLine, c.link(NewEvent(Restored, nil), marks{}), c.link(NewEvent(Stopped, nil), marks{})}
	two := []string{oldLine, c.link(NewEvent(Forced, nil), marks{})}
	three := []string{oldLine, c.link(NewEvent(Started, nil), marks{AfterCrash: true})}

	require.Empty(t, verifyLines(t, Expected{}, one, one, two, two, three).Findings)
}

// TestForgedTextStaysText: a line cannot send control characters to the terminal of an auditor.
func TestForgedTextStaysText(t *testing.T) {
	t.Parallel()
	line := `{"time":"\u001b[8m","member":"a\nb","chain":"0123456789abcdef","sequence":1}`

	c := verifyLines(t, Expected{}, []string{line}).Chains[0]
	require.Equal(t, []string{`\x1b[8m`, `\x1b[8m`, `a\nb`}, append([]string{c.FirstTime, c.LastTime}, c.Members...))
}

func TestCompressedFiles(t *testing.T) {
	t.Parallel()
	c := newTestChain()
	var zipped bytes.Buffer
	w := gzip.NewWriter(&zipped)
	w.Write([]byte(strings.Join(c.puts(3), "")))
	require.NoError(t, w.Close())
	encoder, err := zstd.NewWriter(nil)
	require.NoError(t, err)
	packed := encoder.EncodeAll([]byte(strings.Join(c.puts(3), "")), nil)

	r := verifyLines(t, Expected{From: 1, Heads: []Head{c.head}}, []string{string(packed)}, []string{zipped.String()})
	require.Empty(t, r.Findings)
	require.EqualValues(t, 6, r.Chains[0].Confirmed)

	for content, want := range map[string]string{
		zipped.String()[:zipped.Len()-4]: "unexpected EOF", "BZh9": "unpack it first", "\xff\xfe{\x00": "UTF-16",
	} {
		_, err := Verify(sourcesOf([]string{content}), Expected{})
		require.ErrorContains(t, err, "read file0")
		require.ErrorContains(t, err, want)
	}
}

func TestParseHead(t *testing.T) {
	t.Parallel()
	c := newTestChain()
	c.puts(2)
	parsed, err := ParseHead(" " + strings.ToUpper(c.head.String()) + "\r\n")
	require.NoError(t, err)
	require.Equal(t, c.head, parsed)

	for _, bad := range []string{"", "2", c.head.String() + "0", c.head.String()[1:], c.head.Chain + ":2"} {
		_, err := ParseHead(bad)
		require.Error(t, err, bad)
	}
}

// FuzzVerify: Verify accepts any input, and no text in a record can disturb a chain.
func FuzzVerify(f *testing.F) {
	c := newTestChain()
	f.Add(strings.Join(c.puts(3), ""), strings.Join(c.puts(2), "")+oldLine)
	f.Add(lineStart+lineStart, "\x1f\x8b")
	f.Add(c.link(NewEvent(Started, nil), marks{AfterCrash: true, MayRepeat: true}), "\"}\r\n")

	f.Fuzz(func(t *testing.T, a, b string) {
		if r, err := Verify(sourcesOf([]string{a}, []string{b}), Expected{}); err == nil {
			require.Equal(t, len(r.Findings) == 0, r.Sound)
		}

		c := newTestChain()
		record := putOf(a)
		record.User, record.Error, record.Operations[0].URLs = b, a, []string{a, b}
		lines := []string{c.link(record, marks{}), c.link(NewEvent(Started, Details{"name": b}), marks{})}
		r := verifyLines(t, Expected{Heads: []Head{c.head}}, lines)
		require.Empty(t, r.Findings)
		require.Empty(t, r.Notes)
	})
}
