package audit

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/zap"
)

func TestRules(t *testing.T) {
	r, err := ParseRules("write", []string{"/a/=none", "/a/secret/=all", "/b=x/=auth"})
	require.NoError(t, err)
	for _, c := range []struct {
		key, end string
		want     Level
	}{
		{"", "", Write},
		{"/c", "", Write},
		{"/a", "", Write},
		{"/a/1", "", None},
		{"/a/secret/1", "", All},
		{"/b=x/1", "", Auth},
		{"/a/", "/a0", All},               // all of /a/ has secrets in it
		{"/a/t", "/a/u", None},            // behind them
		{"/a/secret/", "/a/secret0", All}, // just them
		{"/a/secret/1", "/a/secret/2", All},
		{"/b=x/", "/b=x0", Auth},
		{"/b=x/", "/b=y", Write}, // a little more
		{"/c", "\x00", Write},
		{"/", "\x00", All},
		{"\x00", "\x00", All},
	} {
		require.Equal(t, c.want, r.LevelOf([]byte(c.key), []byte(c.end)), "%q to %q", c.key, c.end)
	}
	require.False(t, r.Off())
	r, err = ParseRules("none", []string{"", "\xff\xff=none"})
	require.NoError(t, err)
	require.True(t, r.Off())
	require.Equal(t, None, r.LevelOf([]byte("\xff\xff1"), nil))
	for _, bad := range []string{"a", "=all", "a=most", "a="} {
		_, err := ParseRules("none", []string{bad})
		require.ErrorContains(t, err, "audit rule ", bad)
	}
	_, err = ParseRules("none", []string{"a=all", "a=none"})
	require.ErrorContains(t, err, "has a rule already")
	_, err = ParseRules("some", nil)
	require.ErrorIs(t, err, errLevel)
}

func TestLine(t *testing.T) {
	yes := true
	r := Record{
		Begun: time.Date(2026, 1, 2, 3, 4, 5, 6000, time.UTC), Took: 1500 * time.Microsecond,
		User:        "alice",
		Certificate: "al\"ice",
		Address:     "127.0.0.1:5",
		Method:      "/etcdserverpb.KV/Txn",
		Revision:    7,
		Code:        "OK",
		Succeeded:   &yes,
		Operations: []Operation{
			{Kind: "put", Key: []byte("a/ü\x00"), Lease: -1},
			{Kind: "delete", Key: []byte("\xff"), End: []byte{0}, InFailureBranch: true},
			{Member: 0xabc, URLs: []string{"http://a", "http://b"}}, {},
		},
	}
	line := string(r.appendLines(nil))
	require.Equal(t,
		`{"time":"2026-01-02T03:04:05.000006Z","method":"/etcdserverpb.KV/Txn","user":"alice","certificate":"al\"ice",`+
			`"address":"127.0.0.1:5","operations":[{"op":"put","key":"a/ü\u0000","lease":"ffffffffffffffff"},`+
			`{"op":"delete","key_base64":"/w==","end":"\u0000","branch":"failure"},{"member":"abc","urls":["http://a","http://b"]},{}],`+
			`"succeeded":true,"revision":7,"code":"OK","seconds":0.001500}`+"\n", line)
	require.True(t, json.Valid([]byte(line)))
}

// gated is an output whose writes block while held is locked. While err is set, each write fails
// after half of its bytes.
type gated struct {
	held sync.Mutex
	mu   sync.Mutex
	err  error
	got  bytes.Buffer
}

func (g *gated) Write(p []byte) (int, error) {
	g.held.Lock()
	defer g.held.Unlock()
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.err != nil {
		p = p[:len(p)/2]
	}
	n, _ := g.got.Write(p)
	return n, g.err
}

func (g *gated) fail(err error) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.err = err
}

func (g *gated) lines() []string {
	g.mu.Lock()
	defer g.mu.Unlock()
	return strings.Split(strings.TrimSuffix(g.got.String(), "\n"), "\n")
}

func canceled(t *testing.T) context.Context {
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	return ctx
}

func open(t *testing.T, out *gated, block bool) *Log {
	rules, err := ParseRules("all", nil)
	require.NoError(t, err)
	return New(Config{
		Rules:   func() *Rules { return rules },
		Block:   block,
		MaxWait: 5 * time.Second,
		Out:     out,
		Logger:  zap.NewNop(),
	})
}

// longSize is about the size of the line of a longRecord.
const longSize = 42 * maxKey

func longRecord() Record {
	return Record{Method: "long", Operations: slices.Repeat([]Operation{{Key: bytes.Repeat([]byte("x"), maxKey)}}, 42)}
}

// TestDrop: while the output hangs, requests do not wait. Lines that do not fit into the queue are
// counted, and a line in the log says how many.
func TestDrop(t *testing.T) {
	out := &gated{}
	l := open(t, out, false)
	out.held.Lock()
	long := longRecord()
	written := 0
	for ; l.Dropped() < 3; written++ {
		require.NoError(t, l.AwaitRoom(t.Context()))
		require.NoError(t, l.Write(t.Context(), &long))
	}
	require.Less(t, written, 3*maxQueued/longSize, "more waits than may")
	out.held.Unlock()
	require.NoError(t, l.Close(t.Context()))
	lines := out.lines()
	require.Len(t, lines, written-3+1)
	require.Contains(t, lines[len(lines)-1], `"left_out":3,`)
}

// TestBlock: while the output hangs, a request that waits for its line gets an error, and new
// requests are not admitted until lines are written.
func TestBlock(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		hang := make(chan struct{})
		out := &hanging{until: hang}
		rules, err := ParseRules("all", nil)
		require.NoError(t, err)
		l := New(Config{
			Rules:   func() *Rules { return rules },
			Block:   true,
			MaxWait: 5 * time.Second,
			Out:     out,
			Logger:  zap.NewNop(),
		})
		require.NoError(t, l.AwaitRoom(t.Context()))
		require.ErrorIs(t, l.Write(t.Context(), &Record{Method: "first"}), ErrStuck)
		begun := time.Now()
		require.ErrorIs(t, l.AwaitRoom(t.Context()), ErrStuck)
		require.Equal(t, 5*time.Second, time.Since(begun))
		admitted := make(chan error)
		go func() { admitted <- l.AwaitRoom(t.Context()) }()
		synctest.Wait()
		close(hang)
		require.NoError(t, <-admitted)
		require.NoError(t, l.Write(t.Context(), &Record{Method: "second"}))
		require.Equal(t, 2, bytes.Count(out.got.Bytes(), []byte{'\n'}),
			"the second line was not there when Write returned")
		require.Zero(t, l.Dropped())
		require.NoError(t, l.Close(t.Context()))
	})
}

// hanging is an output that hangs until a channel is closed.
type hanging struct {
	until <-chan struct{}
	got   bytes.Buffer
}

func (h *hanging) Write(p []byte) (int, error) {
	<-h.until
	return h.got.Write(p)
}

// TestFullDisk: for a while each write fails in the middle of a line. In the end the log has every
// line.
func TestFullDisk(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		out := &gated{err: errors.New("no space left")}
		l := open(t, out, true)
		first := make(chan error)
		go func() { first <- l.Write(t.Context(), &Record{Method: "first"}) }()
		time.Sleep(2500 * time.Millisecond)
		require.ErrorIs(t, l.AwaitRoom(canceled(t)), context.Canceled, "let in while nothing can be written")
		out.fail(nil)
		require.NoError(t, <-first)
		require.NoError(t, l.AwaitRoom(t.Context()))
		require.NoError(t, l.Close(t.Context()))
		lines := out.lines()
		require.True(t, json.Valid([]byte(lines[len(lines)-1])), lines)
		require.False(t, json.Valid([]byte(lines[0])), lines)
	})
}

// TestStuckClose: Close does not wait forever for an output that hangs.
func TestStuckClose(t *testing.T) {
	out := &gated{}
	l := open(t, out, false)
	out.held.Lock()
	require.NoError(t, l.Write(t.Context(), &Record{Method: "first"}))
	require.ErrorIs(t, l.Close(canceled(t)), ErrStuck)
	out.held.Unlock()
	<-l.done
	require.NoError(t, l.Close(t.Context()))
	require.NoError(t, (*Log)(nil).Close(t.Context()))
	require.NoError(t, l.Write(t.Context(), &Record{}))
	require.EqualValues(t, 1, l.Dropped())
}

// TestFile writes more than one file may contain. The file is rotated, and no line is split.
func TestFile(t *testing.T) {
	path := filepath.Join(t.TempDir(), "audit.log")
	rules, err := ParseRules("all", nil)
	require.NoError(t, err)
	open := func(path string) *Log {
		return New(Config{
			Rules: func() *Rules { return rules }, Block: true, MaxWait: time.Minute,
			File: File{Path: path, MaxSize: 1}, Logger: zap.NewNop(),
		})
	}
	l := open(path)
	require.NoFileExists(t, path, "nothing is to be written yet")
	require.NoError(t, l.CheckWritable())
	require.FileExists(t, path)
	const lines = 50
	long := longRecord()
	for range lines {
		require.NoError(t, l.Write(t.Context(), &long))
	}
	require.NoError(t, l.Close(t.Context()))
	files, err := filepath.Glob(filepath.Join(filepath.Dir(path), "audit*.log"))
	require.NoError(t, err)
	require.Len(t, files, 3)
	count := 0
	for _, f := range files {
		content, err := os.ReadFile(f)
		require.NoError(t, err)
		for line := range bytes.Lines(content) {
			require.True(t, json.Valid(line))
			count++
		}
	}
	require.Equal(t, lines, count)
	l = open(filepath.Join(path, "below-a-file"))
	require.ErrorContains(t, l.CheckWritable(), "open the audit log")
	require.NoError(t, l.Close(t.Context()))
}
