package operator

import (
	"cmp"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"flag"
	"fmt"
	"maps"
	"net/http"
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
	"github.com/dolmen-io/dolmen/tests/harness"
	"github.com/dolmen-io/dolmen/tests/harness/proc"
	"github.com/dolmen-io/dolmen/tests/harness/site"
)

// protectedMember has the settings of a single member with TLS, certificate checks, a backup and an
// audit log. Each other option joins them in its turn.
var protectedMember = map[string]string{
	"name": "a", "data-dir": "data", "backup-to": "file:///mnt/member/archive", "audit-log": "audit.log",

	"listen-client-urls": "https://0.0.0.0:2379", "advertise-client-urls": "https://127.0.0.1:2379",
	"cert-file": "../a.crt", "key-file": "../a.key", "trusted-ca-file": "../ca.crt", "client-cert-auth": "true",
	"client-cert-allowed-hostname": "localhost", "peer-cert-allowed-cn": "a",

	"listen-peer-urls": "https://0.0.0.0:2380", "initial-advertise-peer-urls": "https://127.0.0.1:2380",
	"peer-cert-file": "../a.crt", "peer-key-file": "../a.key", "peer-trusted-ca-file": "../ca.crt",
	"peer-client-cert-auth": "true", "initial-cluster": "a=https://127.0.0.1:2380",
}

// The ways to give a setting.
const (
	asFlag     = "flag"
	asVariable = "variable"
	inFile     = "file"
)

// TestOptions starts a member with each option, and then again with each slip in that option, as a
// flag, as a variable and in a file. check-config must agree with each start, and must notice a
// slip that cannot be meant. No protection may end while status exits with 0.
//
// With -short, each slip of an option comes in only one of the three ways, and only every fifth
// option beside those of protectedMember is tried.
func TestOptions(t *testing.T) {
	program, err := harness.DolmenPath()
	require.NoError(t, err)
	if !site.IsInside() {
		if os.Geteuid() != 0 {
			t.Skip("needs root for a network of its own, because a dropped option opens the default ports")
		}
		_, subtests, _ := strings.Cut(flag.Lookup("test.run").Value.String(), "/")
		cmd := site.Reenter(t, "-test.run=^TestOptions$/"+subtests, fmt.Sprint("-test.v=", testing.Verbose()),
			fmt.Sprint("-test.short=", testing.Short()), fmt.Sprint("-strict=", *strictFlag))
		cmd.Env = append(cmd.Env, "DOLMEN_BINARY="+program)
		out, err := cmd.CombinedOutput()
		t.Logf("%s", out)
		require.NoError(t, err)
		return
	}

	// A small disk has small log files, which are quick to create.
	out, err := exec.Command("sh", "-ec", "ip link set lo up; mount -t tmpfs -o size=64m none /mnt").CombinedOutput()
	require.NoError(t, err, "%s", out)
	lasting := func(c *x509.Certificate) { c.NotAfter = time.Now().AddDate(1, 0, 0) } // or status would warn
	authority := servertest.NewAuthority(t, "authority", lasting)
	servertest.WriteFile(t, "/mnt", "ca.crt", authority.PEM())
	authority.Issue("a", []string{"127.0.0.1", "localhost"}, lasting).WriteFiles("/mnt", "a")
	authority.Issue("other", []string{"127.0.0.1", "other"}, lasting).WriteFiles("/mnt", "other")

	all := readOptions(t)
	for i, name := range slices.Sorted(maps.Keys(all)) {
		if all[name].key == "" {
			continue // such as --version, which is no setting of a member
		}
		if testing.Short() && protectedMember[name] == "" && i%5 != 0 {
			continue
		}
		t.Run(name, func(t *testing.T) {
			m := &loneMember{t: t, program: program, options: all, name: name}
			m.tryOption(i)
		})
	}
}

// loneMember is the member on which TestOptions tries one option.
type loneMember struct {
	t       *testing.T
	program string
	options options
	name    string            // of the option
	values  map[string]string // the settings without a slip, by the names of their options

	hasWritten bool // findEndedProtection has left its role
}

// memberDir is the working directory of a loneMember.
const memberDir = "/mnt/member"

// tryOption founds a member with the option, and restarts it with each slip. turn chooses the ways
// for -short.
func (m *loneMember) tryOption(turn int) {
	require.NoError(m.t, errors.Join(os.RemoveAll(memberDir), os.Mkdir(memberDir, 0o700)))
	o := m.options[m.name]
	m.values = maps.Clone(protectedMember)
	m.values[m.name] = cmp.Or(protectedMember[m.name], o.otherThan(o.byDefault))

	ways := []string{inFile}
	if o.flag != "" {
		ways = append(ways, asFlag, asVariable)
	}
	m.try("", ways[turn%len(ways)])
	for i, kind := range slipKinds {
		for j, way := range ways {
			if !testing.Short() || j == (turn+i)%len(ways) {
				m.try(kind, way)
			}
		}
	}
}

// try runs check-config and the member, with a slip unless kind is empty.
func (m *loneMember) try(kind, way string) {
	args, environ, typed := m.spell(kind, way)
	complain := func(check string, err error) {
		if err != nil {
			at := step(fmt.Sprintf("option:%s/%s/%s", cmp.Or(kind, "give"), m.name, way))
			reportFailed(m.t, check, at, fmt.Sprintf("%v\nvariables: %v\nflags: %v", err, environ, args))
		}
	}

	check := m.start(environ, append([]string{"check-config"}, args...)...)
	v := verdict{check.ExitStatus(), check.Output.String()}
	if kind == misspelled || (kind == givenTwice && way == inFile) { // flags may repeat
		complain(checkedConfig, v.requireNotice(kind, typed))
	}

	member := m.start(environ, args...)
	defer member.Kill()
	isProtected := protectedMember[m.name] != ""
	hasServed, hasExited := awaitStart(member, v.accepts() && (!isProtected || kind != ""))
	log := member.Output.String()
	hasRefused := hasExited && !needsNetwork.MatchString(lastMatch(errorPattern, log))
	complain(checkedConfig, v.compare(hasServed, hasRefused, log))

	switch {
	case isProtected && kind == "":
		require.NoError(m.t, errors.Join(m.findEndedProtection(), m.ask("status")), "without a slip:\n%s", log)
	case kind == givenTwice && (m.name == "data-dir" || (way == asFlag && m.name == "audit-log")):
		// The last flag or line counts, and is the operator's word for another place.
	case isProtected && hasServed:
		if err := m.findEndedProtection(); err != nil && m.ask("status") == nil {
			complain(trueClaims, fmt.Errorf("status exits with 0, but %w", err))
		}
	}
}

// needsNetwork matches the errors of a start that check-config cannot foresee, because it uses no
// network.
var needsNetwork = regexp.MustCompile(`dial (tcp|udp)|lookup |address already in use|cannot fetch cluster info`)

// awaitStart reports whether a member comes to serve clients, or exits before. mayWait is true if
// it may rightly wait for other machines. If such a member is merely slow, the test misses its
// refusal.
func awaitStart(member *proc.Process, mayWait bool) (hasServed, hasExited bool) {
	timeout := time.Minute
	if mayWait {
		timeout = 2 * time.Second
	}
	_, err := member.AwaitText(timeout, readyLine)
	return err == nil, err != nil && !errors.Is(err, os.ErrDeadlineExceeded)
}

// spell returns the arguments and the environment for the settings with a slip, and the name that
// shows the slip.
func (m *loneMember) spell(kind, way string) (args, environ []string, typed string) {
	if way == inFile {
		text, typed := m.options.writeFile(m.values, kind, m.name)
		return []string{"--config-file=" + servertest.WriteFile(m.t, memberDir, "a.yaml", []byte(text))}, nil, typed
	}

	var words []string
	for _, name := range slices.Sorted(maps.Keys(m.values)) {
		o, value := m.options[name], m.values[name]
		first, second := "--"+o.flag, "--"+o.flag
		if way == asVariable {
			first, second = o.variable, strings.Replace(o.variable, "DOLMEN_", "ETCD_", 1)
		}

		switch {
		case name != m.name || kind == "":
			words = append(words, first+"="+value)
		case kind == misspelled:
			typed = misspell(first)
			words = append(words, typed+"="+value)
		case kind == givenTwice:
			words = append(words, first+"="+value, second+"="+o.otherThan(value))
		}
	}
	if way == asVariable {
		return nil, words, typed
	}
	return words, nil, typed
}

func (m *loneMember) start(environ []string, args ...string) *proc.Process {
	cmd := exec.Command(m.program, args...)
	cmd.Dir, cmd.Env = memberDir, append([]string{harness.QuickExit}, environ...)
	p, err := proc.Start(cmd)
	require.NoError(m.t, err)
	return p
}

// ask runs a command as a client with a certificate.
func (m *loneMember) ask(args ...string) error {
	p := m.start([]string{
		"ETCDCTL_ENDPOINTS=https://127.0.0.1:2379", "ETCDCTL_CACERT=../ca.crt", "ETCDCTL_CERT=../a.crt",
		"ETCDCTL_KEY=../a.key", "ETCDCTL_DIAL_TIMEOUT=10s", "ETCDCTL_COMMAND_TIMEOUT=10s",
	}, args...)

	// As in etcdctl, the commands for roles have no timeout.
	defer time.AfterFunc(15*time.Second, func() { p.Kill() }).Stop()
	if p.Wait() != nil {
		return fmt.Errorf("`dolmen %s` fails: %s", strings.Join(args, " "), &p.Output)
	}
	return nil
}

// findEndedProtection returns an error if the running member lacks a protection of protectedMember.
func (m *loneMember) findEndedProtection() error {
	other, err := tls.LoadX509KeyPair("/mnt/other.crt", "/mnt/other.key")
	require.NoError(m.t, err)
	strangers := map[string][]tls.Certificate{"without a certificate": nil, "of another name": {other}}
	for who, certificates := range strangers {
		stranger := &http.Client{Timeout: 10 * time.Second, Transport: &http.Transport{
			TLSClientConfig: &tls.Config{InsecureSkipVerify: true, Certificates: certificates}, DisableKeepAlives: true,
		}}
		// A member that listens only on localhost does not have this loopback address.
		for _, url := range []string{
			"http://127.0.0.2:2379", "https://127.0.0.2:2379", "http://127.0.0.2:2380", "https://127.0.0.2:2380",
		} {
			if response, err := stranger.Get(url + "/version"); err == nil {
				if _ = response.Body.Close(); response.StatusCode == http.StatusOK {
					return fmt.Errorf("%s serves a client %s", url, who)
				}
			}
		}
	}

	// Only a member that has the data of its first start can delete this role.
	if m.hasWritten {
		if err := m.ask("ctl", "role", "delete", "witness"); err != nil {
			return fmt.Errorf("the member has lost its data: %w", err)
		}
	}
	if err := m.ask("ctl", "role", "add", "witness"); err != nil {
		return err
	}
	m.hasWritten = true

	key := fmt.Sprint("witness-", time.Now().UnixNano())
	if err := m.ask("ctl", "put", key, ""); err != nil {
		return err
	}
	if err := m.ask("backup", "now"); err != nil {
		return fmt.Errorf("the archive does not restore the last write: %w", err)
	}
	return poll(5*time.Second, func() error {
		if log, _ := os.ReadFile(memberDir + "/audit.log"); !strings.Contains(string(log), key) {
			return errors.New("no audit log has the last write")
		}
		return nil
	})
}
