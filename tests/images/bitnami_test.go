//go:build images

package images

import (
	"fmt"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

const (
	password    = "open#sesame"
	asRoot      = " --user=root:" + password
	healthCheck = "/opt/bitnami/scripts/etcd/healthcheck.sh"
	needsUser   = "user name is empty"
)

// newBitnami returns a service of the replacement of Bitnami's image, and its data directory.
func (all images) newBitnami(t *testing.T, env ...string) (*service, string) {
	s := newService(t, all.bitnami, env...)
	s.volumes["/bitnami/etcd"] = all.bitnami.newVolume(t, "/bitnami/etcd")
	return s, s.volumes["/bitnami/etcd"] + "/data"
}

// leaveAsBitnami stops etcd, and gives its files the owners that they have in Bitnami's image.
func leaveAsBitnami(t *testing.T, etcd *process, data string) {
	etcd.stop()
	run(t, "chown", "-R", "1001:0", data)
	run(t, "chown", "0:0", data, data+"/..")
	run(t, "chmod", "755", data+"/..")
}

// testWrongImage gives Dolmen's own image a volume and a password that were meant for Bitnami's.
func (all images) testWrongImage(t *testing.T) {
	s, volume := all.newDolmen(t)
	s.volumes["/bitnami/etcd"] = t.TempDir()
	s.upEtcd35(s.volumes["/bitnami/etcd"] + "/data").stop()
	s.refuses("use the image dolmen-bitnami")
	require.NoDirExists(t, volume+"/data")

	s, _ = all.newDolmen(t, "ETCD_ROOT_PASSWORD="+password)
	for range 2 {
		p := s.up()
		s.fails("etcdctl put key anonymous", needsUser)
		s.exec("etcdctl put key value" + asRoot)
		p.stop()
	}

	open, _ := all.newDolmen(t)
	open.up().stop()
	open.with("ETCD_ROOT_PASSWORD=" + password).refuses("would lock out the clients")
}

func (all images) testPassword(t *testing.T) {
	// The slow hash leaves time in which a waiting client could be served too early.
	s, _ := all.newBitnami(t, "ETCD_ROOT_PASSWORD_FILE=/run/secrets/root", "ETCD_BCRYPT_COST=12",
		"DOLMEN_AUDIT_LEVEL=auth")
	s.mountFile("/run/secrets/root", password+"\r\n")
	s.user, s.command = "4711:0", "/opt/bitnami/scripts/etcd/run.sh"

	p := s.start()
	s.fails("etcdctl put key anonymous", needsUser)
	require.Empty(t, s.exec("etcdctl get key"+asRoot))
	s.exec(healthCheck)
	p.stop()
	require.Error(t, s.container([]string{healthCheck}).Run())

	s.mountFile("/run/secrets/root", "other")
	require.Contains(t, s.up().log(), "root keeps its existing password")
	s.exec("etcdctl put key value" + asRoot)
	s.fails("etcdctl get key --user=root:other", "authentication failed")

	reset := s.client("dolmen reset-password")
	reset.Stdin = strings.NewReader("other\n")
	out, err := reset.CombinedOutput()
	require.NoError(t, err, "%s", out)
	s.exec(healthCheck)
}

// testShell runs health checks as Docker runs those of the form CMD-SHELL.
func (all images) testShell(t *testing.T) {
	s, _ := all.newBitnami(t, "ETCD_ROOT_PASSWORD="+password)
	check := func(text string, status int, output string) {
		cmd := s.container([]string{"/bin/sh", "-c", text})
		out, _ := cmd.CombinedOutput() // the status is checked
		require.Equal(t, status, cmd.ProcessState.ExitCode(), "%s: %s", text, out)
		require.Contains(t, string(out), output)
	}
	const asRoot = `ETCDCTL_API=3 etcdctl --user "root:${ETCD_ROOT_PASSWORD}" endpoint health`

	p := startProcess(t, s.container([]string{"sh", "-c", "etcd --name a"})).awaitReady()
	check(asRoot, 0, "is healthy")
	check(asRoot+" || exit 1", 0, "is healthy")
	check("exec etcdctl version >/dev/null 2>&1 || exit 1", 0, "")
	check(healthCheck, 0, "is healthy")
	check(asRoot+" | grep healthy", 126, "no real shell")
	check("curl -f localhost:2379/health || exit 1", 1, "this image has only")

	require.Zero(t, p.stop(), "the member gets the signal for the container")
	check("etcdctl endpoint health --command-timeout=1s", 1, "unhealthy")
}

// testUsersOfEtcd35 also takes the way back that docs/compose.md describes.
func (all images) testUsersOfEtcd35(t *testing.T) {
	s, data := all.newBitnami(t, "ETCD_NAME=a")
	old := s.upEtcd35(data)
	for _, line := range []string{
		"put /app/key kept", "user add root:" + password, "user grant-role root root", "user add app:pw",
		"role add app", "role grant-permission app readwrite /app/ --prefix", "user grant-role app app", "auth enable",
	} {
		s.exec("etcdctl " + line)
	}
	leaveAsBitnami(t, old, data)

	for _, variable := range []string{"ETCD_ROOT_PASSWORD=other", "ALLOW_NONE_AUTHENTICATION=yes"} {
		p := s.with(variable, "ETCD_DATA_DIR=/bitnami/etcd").up()
		s.fails("etcdctl get /app/key", needsUser)
		require.Contains(t, s.exec("etcdctl get /app/key --user=app:pw"), "kept")
		s.fails("etcdctl put /other value --user=app:pw", "permission denied")
		s.exec("etcdctl put /other value" + asRoot)
		p.stop()
	}
	require.Contains(t, s.exec("dolmen migrate back --data-dir /bitnami/etcd/data"), "2 keys, 0 leases, 2 users")
}

// testAPISIX has the settings of example/docker-compose.yml in apisix-docker.
func (all images) testAPISIX(t *testing.T) {
	s, data := all.newBitnami(t, "ETCD_ENABLE_V2=true", "ALLOW_NONE_AUTHENTICATION=yes",
		"ETCD_ADVERTISE_CLIENT_URLS=http://etcd:2379", "ETCD_LISTEN_CLIENT_URLS=http://0.0.0.0:2379")
	curl := func(args ...string) string {
		words := append([]string{"curl", "-sSf", "--noproxy", "*"}, args...)
		return mustRun(t, s.network.Command(t.Context(), words...))
	}

	old := s.upEtcd35(data)
	curl("127.0.0.2:2379/v3/kv/put", "-d", `{"key": "L2FwaXNpeC8=", "value": "a2VwdA=="}`)
	curl("127.0.0.2:2379/health") // leaves a read of the v2 API in the log
	leaveAsBitnami(t, old, data)

	_, err := s.start().AwaitText(patience, "etcd setup finished!")
	require.NoError(t, err)
	s.exec("etcdctl endpoint health")
	require.Contains(t, curl("127.0.0.2:2379/version"), `"etcdcluster":"3.`)
	require.Contains(t, curl("127.0.0.2:2379/v3/kv/range", "-d", `{"key": "L2FwaXNpeC8="}`), "a2VwdA==")
}

// testCluster lets the members of a new cluster set the password at the same time.
func (all images) testCluster(t *testing.T) {
	shared := newService(t, all.bitnami, "ETCD_ROOT_PASSWORD="+password, "ETCD_INITIAL_CLUSTER_STATE=new",
		"ETCD_INITIAL_CLUSTER=etcd1=http://etcd1:2380,etcd2=http://etcd2:2380,etcd3=http://etcd3:2380")
	var members []*service
	var clients []*process
	for i := 1; i <= 3; i++ {
		s := shared.with(strings.Fields(fmt.Sprintf(`ETCD_NAME=etcd%[1]d
			ETCD_LISTEN_PEER_URLS=http://127.0.0.1%[1]d:2380 ETCD_INITIAL_ADVERTISE_PEER_URLS=http://etcd%[1]d:2380
			ETCD_LISTEN_CLIENT_URLS=http://127.0.0.1%[1]d:2379
			ETCD_ADVERTISE_CLIENT_URLS=http://etcd%[1]d:2379`, i))...)
		s.volumes["/bitnami/etcd"] = all.bitnami.newVolume(t, "/bitnami/etcd")
		s.start()

		put := fmt.Sprintf("etcdctl put key anonymous --endpoints=etcd%d:2379", i)
		members, clients = append(members, s), append(clients, startProcess(t, s.client(put)))
	}

	for i, s := range members {
		<-clients[i].Ended()
		require.Contains(t, clients[i].log(), needsUser)
		s.exec(healthCheck)
	}
	require.Empty(t, shared.exec("etcdctl get key --endpoints=etcd1:2379"+asRoot))
}

// testRefusals checks that a refused start leaves the data of etcd as it is, and follows the advice
// for a snapshot.
func (all images) testRefusals(t *testing.T) {
	s, data := all.newBitnami(t, "ETCD_NAME=default")
	old := s.upEtcd35(data)
	s.exec("etcdctl put key kept")
	s.exec("etcdctl snapshot save /bitnami/etcd/snapshot.db")
	leaveAsBitnami(t, old, data)
	listFiles := func() string { return run(t, "find", data, "-printf", `%p %s %T@\n`) }
	before := listFiles()

	open := s.with("ALLOW_NONE_AUTHENTICATION=yes")
	mounted := open.with()
	mounted.mountFile("/opt/bitnami/etcd/conf/etcd.yaml", "name: a")
	for text, refused := range map[string]*service{
		"root has no password":               s,
		"cannot read the file":               open.with("ETCD_ROOT_PASSWORD_FILE=/missing"),
		"rename it to ETCD_CLIENT_CERT_AUTH": open.with("ETCD_CFG_CLIENT_CERT_AUTH=true"),
		"etcdutl snapshot restore":           open.with("ETCD_START_FROM_SNAPSHOT=yes"),
		"does not read the mounted file":     mounted,
	} {
		p := refused.start()
		require.False(t, p.becomesReady(), text)
		require.Equal(t, 1, p.ExitStatus())
		require.Contains(t, p.log(), text)
		require.Equal(t, before, listFiles())
	}

	restored, _ := all.newBitnami(t, "ETCD_ROOT_PASSWORD="+password)
	restored.volumes["/old"] = s.volumes["/bitnami/etcd"]
	restored.exec("etcdutl snapshot restore /old/snapshot.db --data-dir /bitnami/etcd/data")
	restored.up()
	restored.fails("etcdctl get key", needsUser)
	require.Contains(t, restored.exec("etcdctl get key"+asRoot), "kept")
}
