package integration

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"filippo.io/age"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
	"github.com/dolmen-io/dolmen/tests/harness"
)

// joined is a cluster that was formed with --join. Its members are called m0, m1 and so on.
type joined struct {
	*operator
	peers, clients []string
	scheme         string
	members        []*harness.Member
}

// newJoined reserves the addresses of n members.
func newJoined(t *testing.T, n int, scheme string) *joined {
	addresses := harness.Addresses(t, 2*n)
	j := &joined{
		operator: newOperator(t, ""),
		peers:    addresses[:n],
		clients:  addresses[n:],
		scheme:   scheme,
	}
	for i := range n {
		m := harness.NewMember(t, fmt.Sprint("m", i))
		m.MayEnd = true // after its removal
		j.members = append(j.members, m)
	}
	j.flags = "--endpoints=" + scheme + "://" + j.clients[0]
	return j
}

// start starts member i with further flags.
func (j *joined) start(i int, flags string) {
	j.startCommand(i,
		fmt.Sprintf(
			"dolmen --name=m%d --join=%s --expect=%d --listen-peer-urls=%[4]s://%[5]s --listen-client-urls=%[4]s://%[6]s %[7]s",
			i, strings.Join(j.peers, ","), len(j.peers), j.scheme, j.peers[i], j.clients[i], flags))
}

// startCommand starts member i with a command line.
func (j *joined) startCommand(i int, line string) {
	j.members[i].Launch(j.shell(context.Background(), "exec "+line))
}

// awaitLog waits until the current run of member i has logged a text.
func (j *joined) awaitLog(i int, text string) {
	j.Helper()
	require.NoError(j, j.members[i].AwaitLog(text), "m%d has not logged %q", i, text)
}

// wipe kills member i and removes its data.
func (j *joined) wipe(i int) {
	j.members[i].Kill()
	require.NoError(j, os.RemoveAll(filepath.Join(j.dir, fmt.Sprintf("m%d.etcd", i))))
}

// eventually repeats a command until it succeeds and prints a text. It returns that output.
func (o *operator) eventually(command, text string) (out string) {
	o.Helper()
	require.EventuallyWithT(o, func(t *assert.CollectT) {
		var err error
		out, err = o.run(command)
		require.NoError(t, err, out)
		require.Contains(t, out, text)
	}, memberPatience, 200*time.Millisecond, command)
	return out
}

// TestReplaceKeepsSettings replaces a member of a cluster with TLS, users, signed tokens, a quota
// and a backup by the printed commands. Before, the members have reloaded their certificates.
func TestReplaceKeepsSettings(t *testing.T) {
	t.Parallel()
	j := newJoined(t, 3, "https")
	authority := servertest.NewAuthority(t, "authority")
	servertest.WriteFile(t, j.dir, "ca.crt", authority.PEM())
	servertest.WriteFile(t, j.dir, "jwt.key", []byte("a secret of the members"))
	authority.Issue("root", nil).WriteFiles(j.dir, "root")
	issue := func(i int) {
		authority.Issue("member", []string{"127.0.0.1"}).WriteFiles(j.dir, fmt.Sprint("m", i))
	}
	flags := func(i int) string {
		return fmt.Sprintf("--cert-file=m%[1]d.crt --key-file=m%[1]d.key --trusted-ca-file=ca.crt --client-cert-auth "+
			"--peer-cert-file=m%[1]d.crt --peer-key-file=m%[1]d.key --peer-trusted-ca-file=ca.crt --peer-client-cert-auth "+
			"--auth-token=jwt,priv-key=jwt.key,sign-method=HS256 --quota-backend-bytes=1G '--backup-to=%[2]s/the backup'", i, j.dir)
	}
	for i := range 3 {
		issue(i)
		j.start(i, flags(i))
	}
	j.flags += " --cacert=ca.crt --cert=root.crt --key=root.key"
	j.eventually("dolmen ctl user add root:secret "+j.flags, "created")
	j.must("dolmen ctl auth enable " + j.flags)

	// After a renewed certificate, the member must not count its connection to a lost member twice.
	issue(0)
	j.awaitLog(0, "reloaded a TLS file")
	j.eventually("dolmen ctl endpoint health --cluster "+j.flags, "is healthy")

	j.wipe(2)
	replacing := j.replace(j.advice("Member m2 does not answer(?s:.*?)replace it"))
	start, _ := replacing.await("start")
	for _, flag := range []string{
		"--cert-file=m2.crt", "--client-cert-auth", "--auth-token=jwt", "--quota-backend-bytes", "--backup-to",
	} {
		require.Contains(t, start, flag)
	}
	require.NotContains(t, start, "secret")
	j.startCommand(2, start)
	replacing.await("done")
	require.NoError(t, replacing.Wait())
	j.eventually("dolmen status --json "+j.flags+" | grep -o '\"serves\":true' | wc -l", "3")
	out, _ := j.run("dolmen status --json " + j.flags)
	require.NotContains(t, out, "settings-differ")

	// Another key for tokens, and no certificates from clients.
	servertest.WriteFile(t, j.dir, "other.key", []byte("another secret"))
	j.members[1].Stop()
	j.start(1, flags(1)+" --client-cert-auth=false --auth-token=jwt,priv-key=other.key,sign-method=HS256")
	j.eventually("dolmen status "+j.flags+" | tr -s ' \\n' ' '",
		"set DOLMEN_CLIENT_CERT_AUTH=true in its /etc/dolmen/dolmen.env (or the flags of these names), give it the key files")
	j.awaitLog(0, "another member has other settings than this one")
}

// TestRecipientsDiffer: a leader without the recipients writes nothing in clear text, and a change
// of all members ends with a backup that the new key restores.
func TestRecipientsDiffer(t *testing.T) {
	t.Parallel()
	j := newJoined(t, 3, "http")
	recipients := map[string]string{}
	for _, name := range []string{"old", "new"} {
		key, err := age.GenerateX25519Identity()
		require.NoError(t, err)
		servertest.WriteFile(t, j.dir, name+".txt", []byte(key.String()+"\n"))
		recipients[name] = key.Recipient().String()
	}
	archive := filepath.Join(j.dir, "archive")
	flags := func(key string) string { return "--backup-to=" + archive + " --backup-recipients=" + recipients[key] }
	j.start(0, flags("none"))
	j.start(1, flags("old"))
	j.start(2, flags("old"))

	found := j.awaitProblems(j.flags, "m0: settings-differ")
	require.Equal(t, []struct{ Flag, Value string }{{"backup-recipients", recipients["old"]}}, found[0].Settings)
	all := "--endpoints=" + strings.Join(j.clients, ",")
	j.eventually("dolmen ctl move-leader $(dolmen ctl member list "+j.flags+" | grep ' m0,' | cut -d, -f1) "+all, "")
	j.must("dolmen ctl put first value " + j.flags)
	out, err := j.run("dolmen backup now " + j.flags)
	require.Error(t, err, out)
	require.Contains(t, out, "leaves archiving to them")
	j.eventually("dolmen backup verify "+archive+" --identity=old.txt", "")

	for i := range 3 {
		j.members[i].Stop()
		j.start(i, flags("new"))
		j.eventually(fmt.Sprintf("dolmen ctl put key%d value --endpoints=%s", i, j.clients[i]), "OK")
	}
	j.awaitProblems(j.flags)
	j.eventually("rm -f state.db; dolmen backup fetch "+archive+
		" --at=latest --identity=new.txt -o state.db && grep -c key2 state.db", "")
	require.Empty(t, j.must("find archive -type f ! -name '*.age'"))
}

// TestTwoMembersWiped replaces two of five members, which wait with --join, and then removes both
// through one of them. In the cluster of three that remains, two lost members are too many.
func TestTwoMembersWiped(t *testing.T) {
	t.Parallel()
	j := newJoined(t, 5, "http")
	for i := range 5 {
		j.start(i, "")
	}
	j.awaitProblems(j.flags)

	wiped := []int{3, 4}
	for _, i := range wiped {
		j.wipe(i)
	}
	for _, i := range wiped {
		j.start(i, "")
	}
	for _, i := range wiped {
		require.Contains(t, j.must(fmt.Sprintf("dolmen cluster replace m%d %s", i, j.flags)), "has the vote")
	}
	j.awaitProblems(j.flags)

	require.Contains(t, j.must("dolmen cluster remove m3 m4 --endpoints="+j.clients[3]), "Removed m3, m4")
	j.awaitProblems(j.flags)

	for _, i := range []int{1, 2} {
		j.wipe(i)
		j.start(i, "")
	}
	out, err := j.run("dolmen cluster replace m1 " + j.flags)
	require.Error(t, err)
	require.Contains(t, out,
		"no member can be replaced without a majority, which the cluster lacks without members m1, m2")
}
