// Package site gives a test a network of machines, each in its own namespaces. The functions of
// site.sh do all the work, so a test can print what it has done as a shell script.
//
// The package also makes all other namespaces of tests: see Namespaces, Network and Container.
//
// A site needs Linux, the rights of root, and the programs of iproute2 and util-linux.
package site

import (
	"fmt"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/tests/harness"
	"github.com/dolmen-io/dolmen/tests/harness/proc"
)

const (
	// root is $SITE of site.sh.
	root = "/run/site"
	// commandTimeout ends a command that hangs. It is longer than any wait of a command of Dolmen.
	commandTimeout = 5 * time.Minute
)

// scriptDir returns the directory of this package.
func scriptDir() string { return filepath.Join(harness.ModuleDir(), "harness", "site") }

// Site is a network of machines. The test process has the address 192.0.2.254 in it.
type Site struct {
	t        *testing.T
	library  string // the path of site.sh
	machines int

	mu struct {
		sync.Mutex
		script strings.Builder
		last   time.Time // when the last command of script began or ended
	}
}

// New creates a site without machines. A process that Reenter has started can call it once.
func New(t *testing.T) *Site {
	t.Helper()
	require.True(t, IsInside(), "a site needs a process that Reenter has started")

	tools := scriptDir()
	s := &Site{t: t, library: filepath.Join(tools, "site.sh")}
	s.mu.last = time.Now()
	s.Note("Run this as root: unshare %s bash FILE", Isolated)
	s.record(". " + Quote(s.library))
	s.Must("create_site " + Quote(tools))
	return s
}

// Quote returns a text as one word of the shell.
func Quote(text string) string { return "'" + strings.ReplaceAll(text, "'", `'\''`) + "'" }

// Script returns the commands that the site has run, with their pauses and the notes.
func (s *Site) Script() string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.mu.script.String()
}

// Note adds a comment to the script.
func (s *Site) Note(format string, args ...any) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for line := range strings.Lines(fmt.Sprintf(format, args...)) {
		s.mu.script.WriteString("# " + strings.TrimSuffix(line, "\n") + "\n")
	}
}

// record adds a command to the script, after the pause that has passed since the last one.
func (s *Site) record(command string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if pause := time.Since(s.mu.last); pause > time.Second {
		fmt.Fprintf(&s.mu.script, "sleep %.0f\n", pause.Seconds())
	}
	s.mu.last = time.Now()
	s.mu.script.WriteString(command + "\n")
}

// Must runs commands outside the machines, with the functions of site.sh. They must all succeed.
func (s *Site) Must(commands string) {
	s.t.Helper()
	s.record(commands)
	job := s.start("set -e\n" + commands)
	require.NoError(s.t, job.Wait(), "%s\n%s", commands, job.Output())
}

// start starts commands without recording them.
func (s *Site) start(commands string) *Job {
	cmd := exec.Command("timeout", fmt.Sprint(commandTimeout.Seconds()),
		"bash", "-c", `. "$0"; eval "$1"`, s.library, commands)
	job := &Job{}
	cmd.Stderr = &job.stderr
	var err error
	job.process, err = proc.Start(cmd)
	require.NoError(s.t, err)
	return job
}

// Job is a command that runs, or has ended.
type Job struct {
	process *proc.Process
	stderr  proc.Output
}

// Wait waits for the end of the command. It returns an error unless the exit status is 0.
func (j *Job) Wait() error { return j.process.Wait() }

// HasEnded reports whether Wait would return at once.
func (j *Job) HasEnded() bool { return j.process.HasEnded() }

// ExitStatus waits for the end of the command, and returns its exit status.
func (j *Job) ExitStatus() int { return j.process.ExitStatus() }

// Stdout returns the standard output so far.
func (j *Job) Stdout() string { return j.process.Output.String() }

// Output returns the standard output so far, followed by the standard error.
func (j *Job) Output() string { return j.Stdout() + j.stderr.String() }
