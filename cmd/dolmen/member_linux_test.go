package main

import (
	"bufio"
	"bytes"
	"encoding/binary"
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
)

// memberTimeout is how long a test waits for a member on a busy machine.
const memberTimeout = 30 * time.Second

// newProgram returns a call of the program in dir, which is killed at the end of the test.
func newProgram(t *testing.T, dir string, flags ...string) *exec.Cmd {
	cmd := exec.Command(os.Args[0], flags...)
	cmd.Dir, cmd.Env = dir, append(os.Environ(), programVariable+"=1", "GORACE=atexit_sleep_ms=0")
	t.Cleanup(func() {
		if cmd.Process != nil && cmd.Process.Kill() == nil {
			_ = cmd.Wait() // it reports the signal
		}
	})
	return cmd
}

// startMember starts a member on loopback, and waits until it is healthy. It returns the URL of its
// metrics and health checks.
func startMember(t *testing.T, stderr io.Writer, flags ...string) (member *exec.Cmd, url string) {
	url = "http://" + servertest.Address(t)
	member = newProgram(t, t.TempDir(), append([]string{
		"--listen-metrics-urls=" + url, "--listen-peer-urls=http://127.0.0.1:0",
		"--listen-client-urls=127.0.0.1:0", "--advertise-client-urls=localhost:2379",
	}, flags...)...)
	member.Stderr = stderr
	require.NoError(t, member.Start())
	awaitPage(t, url+"/health", `"health":"true"`)
	return member, url
}

// awaitPage waits until the page at url matches a regular expression.
func awaitPage(t *testing.T, url, pattern string) {
	client := http.Client{Timeout: memberTimeout}
	require.Eventually(t, func() bool {
		response, err := client.Get(url)
		if err != nil {
			return false
		}
		defer response.Body.Close()
		page, _ := io.ReadAll(response.Body) // a part of the page is tried again
		return regexp.MustCompile(pattern).Match(page)
	}, memberTimeout, 10*time.Millisecond, "%s lacks %s", url, pattern)
}

func requireEndsBySIGTERM(t *testing.T, member *exec.Cmd) {
	require.NoError(t, member.Process.Signal(syscall.SIGTERM))
	require.EqualError(t, member.Wait(), "signal: terminated")
}

func TestStalledLogReader(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel()
	reader, writer, err := os.Pipe()
	require.NoError(t, err)
	defer reader.Close()
	defer writer.Close()
	size, err := unix.FcntlInt(writer.Fd(), unix.F_GETPIPE_SZ, 0)
	require.NoError(t, err)
	_, err = writer.Write(make([]byte, size))
	require.NoError(t, err)

	member, _ := startMember(t, writer)
	requireEndsBySIGTERM(t, member)
}

func TestLogReaderExits(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel()
	reader, writer, err := os.Pipe()
	require.NoError(t, err)
	defer writer.Close()
	require.NoError(t, reader.Close())

	member, url := startMember(t, writer)
	awaitPage(t, url+"/metrics", `\ndolmen_log_dropped_total [1-9]`)
	requireEndsBySIGTERM(t, member)
}

// TestAuditReaderExits: only a new process can get a new standard output.
func TestAuditReaderExits(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel()
	for _, policy := range []string{"block", "drop"} {
		reader, writer, err := os.Pipe()
		require.NoError(t, err)
		require.NoError(t, reader.Close())

		var log bytes.Buffer
		member := newProgram(t, t.TempDir(), "--audit-level=all", "--audit-policy="+policy,
			"--listen-peer-urls=http://127.0.0.1:0", "--listen-client-urls=127.0.0.1:0",
			"--advertise-client-urls=localhost:2379")
		member.Stdout, member.Stderr = writer, &log
		require.NoError(t, member.Start())
		require.NoError(t, writer.Close())
		require.EqualError(t, awaitExit(member), "exit status 1", log.String())
		require.Contains(t, log.String(), "the reader of the audit log has exited")
	}
}

// awaitExit waits for a program, and kills it after memberTimeout.
func awaitExit(program *exec.Cmd) error {
	defer time.AfterFunc(memberTimeout, func() { _ = program.Process.Kill() }).Stop()
	return program.Wait()
}

// TestLogPipeWithoutReader stops a member that waits for the reader of a named pipe.
func TestLogPipeWithoutReader(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel()
	dir := t.TempDir()
	require.NoError(t, unix.Mkfifo(filepath.Join(dir, "pipe"), 0o600))
	member := newProgram(t, dir, "--log-outputs=file,pipe")
	require.NoError(t, member.Start())
	require.Eventually(t, func() bool {
		_, err := os.Stat(filepath.Join(dir, "file")) // the member opens it just before the pipe
		return err == nil
	}, memberTimeout, 10*time.Millisecond)
	require.NoError(t, member.Process.Signal(syscall.SIGTERM))
	require.EqualError(t, awaitExit(member), "signal: terminated")
}

// TestLogrotate renames the log file and sends SIGHUP.
func TestLogrotate(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel()
	path := filepath.Join(t.TempDir(), "log")
	member, _ := startMember(t, nil, "--log-outputs="+path)
	require.NoError(t, os.Rename(path, path+".1"))
	require.NoError(t, member.Process.Signal(syscall.SIGHUP))
	require.Eventually(t, func() bool {
		text, _ := os.ReadFile(path) // it is missing at first
		return bytes.Contains(text, []byte("reopened the log files"))
	}, memberTimeout, 10*time.Millisecond)
}

// TestLostClientTLS restarts a member with and without its certificate. The member has its own
// network namespace, because it listens on all addresses.
func TestLostClientTLS(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel()
	dir := t.TempDir()
	cert, key := servertest.NewAuthority(t, "ca").Issue("a", nil).WriteFiles(dir, "a")
	serves := func(listen string, flags ...string) bool {
		member := newProgram(t, dir, append(flags, "--listen-client-urls="+listen,
			"--advertise-client-urls=https://proxy.example:2379", "--listen-peer-urls=http://0.0.0.0:2380")...)
		member.SysProcAttr = &syscall.SysProcAttr{Cloneflags: syscall.CLONE_NEWNET}
		log, err := member.StderrPipe()
		require.NoError(t, err)
		if err := member.Start(); err != nil {
			t.Skip("needs a network namespace:", err)
		}

		var last string
		for lines := bufio.NewScanner(log); lines.Scan(); {
			if last = lines.Text(); strings.Contains(last, "ready to serve client requests") {
				requireEndsBySIGTERM(t, member)
				return true
			}
		}
		require.Error(t, member.Wait())
		require.Contains(t, last, "has had TLS")
		return false
	}

	const everywhere = "0.0.0.0:2379"
	require.True(t, serves(everywhere), "behind a TLS proxy")
	require.True(t, serves(everywhere), "behind a TLS proxy, again")
	require.True(t, serves(everywhere, "--cert-file="+cert, "--key-file="+key))
	require.False(t, serves(everywhere))
	require.True(t, serves("unix://rescue:0"))
	require.False(t, serves(everywhere), "after the rescue")
	require.True(t, serves("http://"+everywhere))
	require.True(t, serves(everywhere), "after the operator has written http")
}

// TestCommandsReadCertificatesAsMembersDo gives the same files to a member and to commands.
func TestCommandsReadCertificatesAsMembersDo(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel()
	dir, ca := t.TempDir(), servertest.NewAuthority(t, "ca")
	pair := ca.Issue("a", []string{"127.0.0.1"})
	inUTF16 := func(ascii []byte) []byte {
		content := binary.LittleEndian.AppendUint16(nil, 0xFEFF)
		for _, c := range ascii {
			content = append(content, c, 0)
		}
		return content
	}
	caFile := servertest.WriteFile(t, dir, "ca", append([]byte("\uFEFF"), ca.PEM()...))
	cert := servertest.WriteFile(t, dir, "cert", inUTF16(pair.PEM))
	key := servertest.WriteFile(t, dir, "key", inUTF16(pair.KeyPEM))
	empty := servertest.WriteFile(t, dir, "empty", nil)
	url := "https://" + servertest.Address(t)
	startMember(t, nil, "--listen-client-urls="+url, "--trusted-ca-file="+caFile, "--cert-file="+cert, "--key-file="+key)

	for _, words := range []string{"ctl put k v", "etcdctl put k v", "status"} {
		run := func(flags ...string) (string, error) {
			flags = append(flags, "--endpoints="+url, "--cert="+cert, "--key="+key)
			out, err := newProgram(t, dir, append(strings.Fields(words), flags...)...).CombinedOutput()
			return string(out), err
		}
		out, _ := run("--cacert=" + caFile) // status may warn of the machine
		require.Regexp(t, `^OK\n|leader`, out, words)
		out, _ = run("--cacert="+empty, "--insecure-skip-tls-verify")
		require.Regexp(t, `^OK\n|leader`, out, words)

		out, err := run("--cacert=" + empty)
		require.Error(t, err, words)
		require.Contains(t, out, empty+": it holds no PEM block", words)
	}

	// A shell gives a pipe for --cacert=<(cat ca.crt).
	for _, words := range []string{"status", "export k", "history k", "ctl snapshot save piped.db"} {
		cmd := newProgram(t, dir,
			append(strings.Fields(words), "--endpoints="+url, "--cert="+cert, "--key="+key, "--cacert=/dev/stdin")...)
		cmd.Stdin = bytes.NewReader(ca.PEM())
		out, _ := cmd.CombinedOutput()
		require.Regexp(t, `leader|"key": ?"k"|REVISION|Snapshot saved`, string(out), words)
	}

	// The member is its own destination, under another prefix.
	ctl := []string{"ctl", "--endpoints=" + url, "--cacert=" + caFile, "--cert=" + cert, "--key=" + key}
	mirror := newProgram(t, dir, append(slices.Clone(ctl), "make-mirror", "--prefix=k", "--dest-prefix=copy",
		"--dest-cacert="+caFile, "--dest-cert="+cert, "--dest-key="+key, url)...)
	require.NoError(t, mirror.Start())
	defer func() { _, _ = mirror.Process.Kill(), mirror.Wait() }()
	require.Eventually(t, func() bool {
		out, _ := newProgram(t, dir, append(slices.Clone(ctl), "get", "copy")...).Output()
		return string(out) == "copy\nv\n"
	}, time.Minute, 50*time.Millisecond)
}
