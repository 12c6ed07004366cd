package audit

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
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
	"go.uber.org/zap/zaptest/observer"

	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/request"
)

// configIn returns the configuration of a log whose files are in a directory.
func configIn(t *testing.T, dir string) Config {
	rules, err := ParseRules("all", nil)
	require.NoError(t, err)
	return Config{
		Rules: func() *Rules { return rules }, Block: true, MaxWait: time.Minute, NoSync: true, Member: 0xa,
		File:  File{Path: filepath.Join(dir, "audit.log"), MaxSize: 1},
		Files: files.OS(), SavedPath: filepath.Join(dir, "SAVED"), Logger: zap.NewNop(),
	}
}

// runOnce writes some lines as one run of a member. If killed is set, it leaves the saved head as a
// kill would.
func runOnce(t *testing.T, cfg Config, lines int, killed bool) Head {
	l := New(cfg)
	for i := range lines {
		require.NoError(t, l.Write(t.Context(), putOf(fmt.Sprint("key", i))))
	}
	saved := readFile(t, cfg.SavedPath)
	require.NoError(t, l.Close(t.Context()))
	if killed {
		require.NoError(t, os.WriteFile(cfg.SavedPath, []byte(saved), 0o600))
	}

	head, err := ParseHead(l.Head())
	require.NoError(t, err)
	return head
}

func readFile(t *testing.T, path string) string {
	content, err := os.ReadFile(path)
	require.NoError(t, err)
	return string(content)
}

func readLogs(t *testing.T, cfg Config) (contents [][]string) {
	paths, err := filepath.Glob(filepath.Join(filepath.Dir(cfg.File.Path), "audit*"))
	require.NoError(t, err)
	for _, path := range paths {
		contents = append(contents, []string{readFile(t, path)})
	}
	return contents
}

// TestRestarts: the chain goes on after everything that can happen between two runs, and shows the
// lines that were lost or changed meanwhile.
func TestRestarts(t *testing.T) {
	t.Parallel()
	rewrite := func(change func(lines []string) []string) func(Config) error {
		return func(cfg Config) error {
			lines := slices.Collect(strings.Lines(readFile(t, cfg.File.Path)))
			return os.WriteFile(cfg.File.Path, []byte(strings.Join(change(lines), "")), 0o600)
		}
	}
	for name, test := range map[string]struct {
		killed          bool
		between         func(Config) error
		notes, findings []string
	}{
		"nothing":           {between: func(Config) error { return nil }},
		"a wiped directory": {between: func(cfg Config) error { return os.Remove(cfg.SavedPath) }},
		"a damaged head":    {between: func(cfg Config) error { return os.WriteFile(cfg.SavedPath, []byte{0}, 0o600) }},
		"a moved file":      {between: func(cfg Config) error { return os.Rename(cfg.File.Path, cfg.File.Path+".1") }},
		"a rotation and a wiped directory": {between: func(cfg Config) error {
			old := strings.Replace(cfg.File.Path, ".log", "-2026-01-02T03-04-05.000.log", 1)
			return errors.Join(os.Rename(cfg.File.Path, old), os.Remove(cfg.SavedPath))
		}},
		"a kill within a line": {
			killed: true, between: rewrite(func(l []string) []string { return append(l, l[0][:40]) }),
			notes: []string{"crash", "cut-off"},
		},
		"a power cut": {
			killed: true, between: rewrite(func(l []string) []string { return l[:1] }),
			notes: []string{"crash"}, findings: []string{"missing"},
		},
		"a removed end": {between: rewrite(func(l []string) []string { return l[:2] }), findings: []string{"missing"}},
		"a changed end": {
			between:  rewrite(func(l []string) []string { return append(l[:2], strings.Replace(l[2], "y", "Y", 1)) }),
			findings: []string{"changed"},
		},
	} {
		cfg := configIn(t, t.TempDir())
		runOnce(t, cfg, 3, test.killed)
		require.NoError(t, test.between(cfg), name)
		head := runOnce(t, cfg, 2, false)
		require.EqualValues(t, 5, head.Sequence, name)

		r := verifyLines(t, Expected{From: 1, Heads: []Head{head}}, readLogs(t, cfg)...)
		require.Equal(t, test.findings, kindsOf(r.Findings), name)
		require.Equal(t, test.notes, kindsOf(r.Notes), name)
	}
}

// TestRestartsWithStandardOutput: only the saved head continues a chain that cannot be read back.
func TestRestartsWithStandardOutput(t *testing.T) {
	t.Parallel()
	var out bytes.Buffer
	cfg := configIn(t, t.TempDir())
	cfg.File, cfg.Out = File{}, &out
	runOnce(t, cfg, 2, true)
	old := readFile(t, cfg.SavedPath)
	require.EqualValues(t, 4, runOnce(t, cfg, 2, false).Sequence)

	// A power cut has lost the last changes of the saved head.
	require.NoError(t, os.WriteFile(cfg.SavedPath, []byte(old), 0o600))
	heads := []Head{runOnce(t, cfg, 1, false)}

	require.NoError(t, os.Remove(cfg.SavedPath))
	heads = append(heads, runOnce(t, cfg, 1, false))

	r := verifyLines(t, Expected{Heads: heads}, []string{out.String()})
	require.Empty(t, r.Findings)
	require.Len(t, r.Chains, 2)
	require.Contains(t, kindsOf(r.Notes), "numbers-repeat")
}

// TestLostLinesAreCounted: the report at a stop includes the lines behind the batch that has failed.
func TestLostLinesAreCounted(t *testing.T) {
	cfg := configIn(t, t.TempDir())
	synctest.Test(t, func(t *testing.T) {
		reader, out := io.Pipe()
		require.NoError(t, reader.Close())
		core, logs := observer.New(zap.ErrorLevel)
		cfg.File, cfg.Out, cfg.Logger = File{}, out, zap.New(core)
		l := New(cfg)
		for range 3 {
			l.Append(putOf("key"))
			synctest.Wait()
		}
		require.NoError(t, l.Close(t.Context()))
		require.Equal(t, 1, logs.FilterField(zap.Int("lines", 3)).Len(), logs.All())
	})
}

// TestRemovedFile: the log follows its path, also while it is idle.
func TestRemovedFile(t *testing.T) {
	cfg := configIn(t, t.TempDir())
	cfg.NoSync = false
	synctest.Test(t, func(t *testing.T) {
		l := New(cfg)
		require.NoError(t, l.Write(t.Context(), putOf("first")))
		for _, remove := range []func(string) error{os.Remove, func(p string) error { return os.Truncate(p, 0) }} {
			require.NoError(t, remove(cfg.File.Path))
			require.NoError(t, l.Write(t.Context(), putOf("next")))
			r := verifyLines(t, Expected{}, readLogs(t, cfg)...)
			require.Empty(t, r.Findings)
			require.Equal(t, l.Head(), r.Chains[0].Head)
		}

		require.NoError(t, os.Remove(cfg.File.Path))
		time.Sleep(2 * idleInterval)
		require.FileExists(t, cfg.File.Path)
		require.NoError(t, l.Close(t.Context()))
	})
}

func TestOldFiles(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	cfg := configIn(t, dir)
	cfg.File.MaxBackups, cfg.File.MaxAge = 2, 1
	ancient, foreign := filepath.Join(dir, "audit-2001-01-02T03-04-05.000.log.gz"), filepath.Join(dir, "audit-b.log")
	for _, path := range []string{ancient, foreign, cfg.File.Path} {
		require.NoError(t, errors.Join(os.WriteFile(path, nil, 0o600), os.Chmod(path, 0o640)))
	}

	l, long := New(cfg), longRecord()
	require.NoError(t, l.Write(t.Context(), &long))
	require.NoFileExists(t, ancient)
	for range 100 {
		require.NoError(t, l.Write(t.Context(), &long))
	}
	require.NoError(t, l.Close(t.Context()))

	require.FileExists(t, foreign)
	require.Len(t, cfg.File.backups(), 2)
	for _, path := range []string{cfg.File.backups()[0].path, cfg.File.Path} {
		info, err := os.Stat(path)
		require.NoError(t, err)
		require.LessOrEqual(t, info.Size(), int64(1<<20))
		require.EqualValues(t, 0o640, info.Mode())
	}
	r := verifyLines(t, Expected{}, readLogs(t, cfg)...)
	require.Empty(t, r.Findings)
	require.Equal(t, l.Head(), r.Chains[0].Head)
}

// volatile is an output that keeps only what was synced. A failed sync discards the rest.
type volatile struct {
	mu              sync.Mutex
	durable, cached []byte
	syncs           int
	err             error
}

func (v *volatile) Write(p []byte) (int, error) {
	v.mu.Lock()
	defer v.mu.Unlock()
	v.cached = append(v.cached, p...)
	return len(p), nil
}

func (v *volatile) Sync() error {
	v.mu.Lock()
	defer v.mu.Unlock()
	if v.syncs++; v.err == nil {
		v.durable = append(v.durable, v.cached...)
	}
	v.cached = nil
	return v.err
}

func (v *volatile) fail(err error) {
	v.mu.Lock()
	defer v.mu.Unlock()
	v.err = err
}

// waiterFunc implements Waiter.
type waiterFunc func(error)

func (f waiterFunc) LineWritten(err error, _ *request.ResponseBatch) { f(err) }

// TestOneSyncForATurn: no request is answered before its line is durable.
func TestOneSyncForATurn(t *testing.T) {
	cfg, out := configIn(t, t.TempDir()), &volatile{}
	cfg.File, cfg.Out, cfg.NoSync = File{}, out, false
	synctest.Test(t, func(t *testing.T) {
		l := New(cfg)
		var turn request.ResponseBatch
		durable := make(chan int, 100)
		for range cap(durable) {
			count := waiterFunc(func(error) { durable <- bytes.Count(out.durable, []byte("\n")) })
			l.WriteThen(putOf("a"), count, &turn)
			synctest.Wait()
		}
		turn.Send()
		for range cap(durable) {
			require.Equal(t, cap(durable), <-durable)
		}
		require.Equal(t, 1, out.syncs)

		// After a failed sync, the line is written again.
		out.fail(errors.New("no space left"))
		result := make(chan error, 1)
		l.WriteThen(putOf("late"), waiterFunc(func(err error) { result <- err }), nil)
		require.ErrorIs(t, <-result, ErrStuck)
		require.True(t, l.IsBlocking())
		require.ErrorIs(t, l.WriteBefore(t.Context(), NewEvent(SettingsChanged, nil)), ErrStuck)

		out.fail(nil)
		require.NoError(t, l.WriteBefore(t.Context(), NewEvent(SnapshotSent, nil)))
		require.Contains(t, string(out.durable), `"late"`)
		require.NotContains(t, string(out.durable), SettingsChanged)

		// An event whose line is late does not happen, and a second line says so.
		out.fail(errors.New("no space left"))
		require.ErrorIs(t, l.WriteBefore(t.Context(), NewEvent(SettingsChanged, nil)), ErrStuck)
		synctest.Wait() // a retry is due at the same time, and would be the last if Close overtook it
		out.fail(nil)
		require.NoError(t, l.Close(t.Context()))
		require.Contains(t, string(out.durable), `"event":"settings","error":"not carried out`)
		require.Empty(t, verifyLines(t, Expected{From: 1}, []string{string(out.durable)}).Findings)

		l.WriteThen(putOf("closed"), waiterFunc(func(err error) { result <- err }), nil)
		require.ErrorIs(t, <-result, ErrStuck)
	})
}

// TestCallersWithoutLogin: a flood of refused requests fills a tenth of a file, and is then
// counted.
func TestCallersWithoutLogin(t *testing.T) {
	cfg := configIn(t, t.TempDir())
	synctest.Test(t, func(t *testing.T) {
		l := New(cfg)
		require.NoError(t, l.Write(t.Context(), putOf("precious")))
		refused := longRecord()
		refused.Quota = WithoutLogin
		const requests = 5000
		for i := range requests {
			refused.Address = fmt.Sprintf("10.0.0.%d:%d", i%20, i)
			require.NoError(t, l.Write(t.Context(), &refused))
		}
		require.NoError(t, l.Write(t.Context(), putOf("still recorded")))

		time.Sleep(summaryInterval + 2*idleInterval)
		content := readFile(t, cfg.File.Path)
		require.Less(t, len(content), 110<<10)
		require.Contains(t, content, "precious")
		require.Contains(t, content, "still recorded")

		lines := slices.Collect(strings.Lines(content))
		var summary struct {
			Details struct {
				Requests int64
				Hosts    map[string]int
			}
		}
		require.NoError(t, json.Unmarshal([]byte(lines[len(lines)-1]), &summary))
		require.EqualValues(t, requests-(len(lines)-3), summary.Details.Requests)
		require.Equal(t, l.Summarized(), summary.Details.Requests)
		require.Len(t, summary.Details.Hosts, maxSummaryHosts)

		// The quota grows again.
		time.Sleep(2 * time.Hour)
		require.NoError(t, l.Write(t.Context(), &refused))
		require.Equal(t, summary.Details.Requests, l.Summarized())
		require.NoError(t, l.Close(t.Context()))
	})
}

// TestLongRequests: no request has a long line, and one that was carried out has all its
// operations.
func TestLongRequests(t *testing.T) {
	t.Parallel()
	huge := strings.Repeat("\x01", 64<<10) // JSON needs six bytes for each
	op := Operation{Key: []byte(huge), End: []byte(huge), User: huge, Role: huge}
	op.URLs = slices.Repeat([]string{huge}, 20)
	r := &Record{Method: huge, User: huge, Certificate: huge, Address: huge, Error: huge}
	r.Operations = append(slices.Repeat([]Operation{op}, 5), slices.Repeat([]Operation{{Key: []byte("a")}}, 9000)...)

	type parsed struct {
		Operations []struct {
			Key    string
			Bytes  int    `json:"key_bytes"`
			SHA256 string `json:"key_sha256"`
		}
		Part    int
		LeftOut int `json:"operations_left_out"`
	}
	parse := func(r *Record) (lines []parsed) {
		for text := range strings.Lines(newTestChain().link(r, marks{true, true, true})) {
			require.Less(t, len(text), 48<<10, "journald would split the line")
			lines = append(lines, parsed{})
			require.NoError(t, json.Unmarshal([]byte(text), &lines[len(lines)-1]))
		}
		return lines
	}

	operations := 0
	for i, line := range parse(r) {
		require.Equal(t, i+1, line.Part)
		operations += len(line.Operations)
	}
	require.Equal(t, len(r.Operations), operations)

	r.Refused = true
	lines := parse(r)
	require.Len(t, lines, 1)
	require.Equal(t, len(r.Operations)-1, lines[0].LeftOut)
	require.Equal(t, len(huge), lines[0].Operations[0].Bytes)
	require.Len(t, lines[0].Operations[0].SHA256, 64)

	text := "a" + strings.Repeat("ü", maxKey)
	require.Equal(t, text[:maxKey-1], parse(putOf(text))[0].Operations[0].Key, "a character was split")
	require.Len(t, parse(NewEvent(Started, Details{"name": huge})), 1)
}
