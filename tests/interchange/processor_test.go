package interchange

import (
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/dolmen-io/dolmen/tests/harness"
)

var emulated = flag.String("emulated", "", "shell command that runs the program of another processor")

// TestOtherProcessor starts the program of another processor on the files that this machine's has
// written, and the other way round.
func TestOtherProcessor(t *testing.T) {
	if *emulated == "" {
		t.Skip("needs the program of another processor; make test-arm64 builds it")
	}
	native, other := binary(t, harness.DolmenPath), filepath.Join(t.TempDir(), "dolmen")
	must(t, os.WriteFile(other, []byte("#!/bin/sh\nexec "+*emulated+` "$@"`), 0o755))
	t.Log(run(t, other, "version"))

	for _, engine := range []string{"pebble", "memory"} { // a static program has no RocksDB
		t.Run(engine, func(t *testing.T) { takeTurns(t, engine, native, other) })
	}
}

// takeTurns lets each program write, and the other one read the directory and the backups.
func takeTurns(t *testing.T, engine, native, other string) {
	start := func(program, dir string, args ...string) *harness.Server {
		return harness.Start(t, harness.Dolmen, harness.Options{
			Program: program, Engine: engine, DataDir: dir, NoFsync: true, Args: args, Timeout: 5 * time.Minute,
		})
	}

	// With few entries between flushes, a killed member has data in both its engine and its log.
	archive := t.TempDir()
	s := start(native, "", "--snapshot-count=20", "--backup-to="+archive)
	for turn, reader := range []string{other, native} {
		write(t, s, turn)
		want := readContents(t, s, false)
		file := filepath.Join(t.TempDir(), "saved.db")
		run(t, native, "ctl", "snapshot", "save", file, "--endpoints="+s.Endpoint())
		run(t, native, "backup", "now", "--endpoints="+s.Endpoint())

		s.Kill()
		s.SetProgram(reader)
		s.Restart()
		requireEqual(t, "the directory of a killed member", want, readContents(t, s, false))

		for _, from := range [][]string{{file}, {archive, "--at=latest"}} {
			dir := filepath.Join(t.TempDir(), "restored")
			run(t, reader, append([]string{
				"snapshot", "restore", "--data-dir=" + dir, "--storage-engine=" + engine, "--keep-revisions",
				"--initial-cluster=default=" + harness.AdvertisedPeer,
				"--initial-advertise-peer-urls=" + harness.AdvertisedPeer,
			}, from...)...)
			restored := start(reader, dir)
			requireEqual(t, "a restore of "+from[0], want, readContents(t, restored, false))
			restored.Stop()
		}
	}
	s.Stop()
}

// write fills a new member in turn 0, and adds keys in later turns.
func write(t *testing.T, s *harness.Server, turn int) {
	c := newClient(t, s, false)
	if turn == 0 {
		fill(t, c, 1, shortKeys)
		return
	}
	for i := range 50 {
		_, err := c.Put(t.Context(), fmt.Sprintf("/turn/%d/%d", turn, i), "value")
		must(t, err)
	}
}
