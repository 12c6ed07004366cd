//go:build images

package images

import (
	"flag"
	"fmt"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

var program = flag.String("program", "../../bin/static/dolmen", "the static program")

// images has the unpacked images.
type images struct{ dolmen, etcd, bitnami *image }

// buildArchives writes the archives as a release does, and returns the beginning of their paths.
func buildArchives(t *testing.T, umask string) string {
	name := filepath.Join(t.TempDir(), "image")
	run(t, "sh", "-c", `umask $0 && ../../tools/images.sh "$1" "$(go env GOARCH)" v1+dirty "$2"`, umask, *program, name)
	return name
}

func TestImages(t *testing.T) {
	name := buildArchives(t, "022")
	all := images{
		dolmen:  unpack(t, name+".dolmen.oci.tar"),
		etcd:    unpack(t, name+".etcd.oci.tar"),
		bitnami: unpack(t, name+".bitnami.oci.tar"),
	}

	for title, test := range map[string]func(*testing.T){
		"archives":     func(t *testing.T) { testArchives(t, name) },
		"defaults":     all.testDefaults,
		"variables":    all.testVariables,
		"arguments":    all.testArguments,
		"second store": all.testSecondStore,
		"wrong image":  all.testWrongImage,
		"certificate":  all.testCertificate,
		"Milvus":       all.testMilvus,
		"APISIX":       all.testAPISIX,
		"password":     all.testPassword,
		"shell":        all.testShell,
		"users of 3.5": all.testUsersOfEtcd35,
		"cluster":      all.testCluster,
		"refusals":     all.testRefusals,
	} {
		t.Run(title, test)
	}
}

// testArchives checks that a second build has the same bytes, and that Docker's format can be read.
func testArchives(t *testing.T, name string) {
	again := buildArchives(t, "077")
	for target, loaded := range map[string]string{
		"dolmen": "dolmen", "etcd": "dolmen-etcd", "bitnami": "dolmen-bitnami",
	} {
		suffix := "." + target + ".oci.tar"
		run(t, "cmp", name+suffix, again+suffix)
		run(t, "skopeo", "copy", "docker-archive:"+name+suffix+":"+loaded+":v1-dirty", "dir:"+t.TempDir())
	}
}

// outside reaches a member that listens on all addresses, but none that listens on localhost.
const outside = " --endpoints=127.0.0.2:2379"

// testDefaults starts each image with its own user, variables and command.
func (all images) testDefaults(t *testing.T) {
	for _, test := range []struct {
		image                              *image
		volume, data, owner, endpoint, env string
	}{
		{all.dolmen, "/var/lib/dolmen", "/data", "65532:65532", outside, ""},
		{all.etcd, "/var/lib/etcd", "/default.etcd", "0:0", "", ""},
		{all.bitnami, "/bitnami/etcd", "/data", "1001:0", outside, "ALLOW_NONE_AUTHENTICATION=yes"},
	} {
		require.FileExists(t, test.image.root+"/etc/ssl/certs/ca-certificates.crt")
		require.FileExists(t, test.image.root+"/usr/share/doc/dolmen/copyright")
		s := newService(t, test.image, strings.Fields(test.env)...)
		s.writable = true
		p := s.up()
		s.exec("etcdctl put key lost" + test.endpoint)
		require.Zero(t, p.stop())

		volume := test.image.newVolume(t, test.volume)
		s.writable, s.volumes[test.volume] = false, volume
		p = s.up()
		s.exec("etcdctl put key kept" + test.endpoint)
		s.fails("etcdctl snapshot save /snapshot.db", "read-only file system")
		s.exec("etcdctl snapshot save " + test.volume + "/snapshot.db")
		if check := test.image.Config.Healthcheck.Test; test.image == all.dolmen {
			s.exec(strings.Join(check[1:], " "))
		}
		require.Zero(t, p.stop())
		require.Equal(t, test.owner+"\n", run(t, "stat", "--format=%u:%g", volume+test.data+"/member"))

		p = s.up()
		require.Equal(t, "key\nkept\n", s.exec("etcdctl get key"))
		p.stop()
	}
}

// newDolmen returns a service of Dolmen's own image, and its volume.
func (all images) newDolmen(t *testing.T, env ...string) (*service, string) {
	s, volume := newService(t, all.dolmen, env...), all.dolmen.newVolume(t, "/var/lib/dolmen")
	s.volumes["/var/lib/dolmen"] = volume
	return s, volume
}

func (all images) testVariables(t *testing.T) {
	s, volume := all.newDolmen(t, "ETCD_DATA_DIR=/var/lib/dolmen/other", "ETCD_ADVERTISE_CLIENT_URLS=http://etcd:2379")
	s.up()
	require.Contains(t, s.exec("etcdctl member list"+outside), "http://etcd:2379")
	require.DirExists(t, volume+"/other/member")
	require.NoDirExists(t, volume+"/data")
}

// refuses checks that the member does not start, and that check-config predicts this.
func (s *service) refuses(text string) {
	s.fails("dolmen check-config --image-defaults=dolmen", text)
	p := s.start()
	require.False(s.t, p.becomesReady(), text)
	require.Contains(s.t, p.log(), text)
}

// testCertificate checks that the default client URL uses a certificate, but only in a new member.
func (all images) testCertificate(t *testing.T) {
	s, _ := all.newDolmen(t, "ETCD_AUTO_TLS=true")
	for range 2 {
		p := s.up()
		s.exec("etcdctl put key value --endpoints=https://127.0.0.2:2379 --insecure-skip-tls-verify")
		p.stop()
	}

	open, _ := all.newDolmen(t)
	open.up().stop()
	open.with("ETCD_AUTO_TLS=true").refuses("would lock out the clients")
	open.with("ETCD_AUTO_TLS=true", "ETCD_LISTEN_CLIENT_URLS=http://0.0.0.0:2379").up()
}

// testSecondStore changes the arguments of a container, and follows the advice of its refusal.
func (all images) testSecondStore(t *testing.T) {
	const listens = "--listen-client-urls=http://0.0.0.0:2379 --advertise-client-urls=http://etcd:2379"
	for _, test := range []struct{ before, after, dir string }{
		{listens, "", "default.etcd"},
		{"", listens, "data"},
		{listens + " --name=a", listens + " --name=b", "a.etcd"},
	} {
		s, _ := all.newDolmen(t)
		s.command = test.before
		p := s.up()
		require.Empty(t, s.exec("etcdctl get key"), "no variable of the image causes a warning")
		s.exec("etcdctl put key kept")
		p.stop()
		require.NotContains(t, p.log(), "add --image-defaults")

		s.command = test.after
		p = s.start()
		require.False(t, p.becomesReady(), test.dir)
		advice := "DOLMEN_DATA_DIR=/var/lib/dolmen/" + test.dir
		require.Contains(t, p.log(), advice)

		p = s.with(advice).up()
		require.Equal(t, "key\nkept\n", s.exec("etcdctl get key"+outside))
		p.stop()
	}
}

// testArguments checks that any argument replaces all defaults of Dolmen's image.
func (all images) testArguments(t *testing.T) {
	for command, dir := range map[string]string{"etcd": "default.etcd", "--name a": "a.etcd"} {
		s, volume := all.newDolmen(t)
		s.command = command
		require.Contains(t, s.up().log(), "add --image-defaults=dolmen")
		require.DirExists(t, fmt.Sprintf("%s/%s/member", volume, dir))
		require.Contains(t, mustRun(t, s.network.Command(t.Context(), "ss", "-ltn")), "127.0.0.1:2379")
	}
}

// testMilvus has the settings of deployments/docker/standalone/docker-compose.yml in Milvus.
func (all images) testMilvus(t *testing.T) {
	s := newService(t, all.etcd, "ETCD_AUTO_COMPACTION_MODE=revision", "ETCD_AUTO_COMPACTION_RETENTION=1000",
		"ETCD_QUOTA_BACKEND_BYTES=4294967296", "ETCD_SNAPSHOT_COUNT=50000")
	s.command = "etcd -advertise-client-urls=http://etcd:2379 -listen-client-urls http://0.0.0.0:2379 --data-dir /etcd"
	s.volumes["/etcd"] = t.TempDir()

	old := s.upEtcd35(s.volumes["/etcd"])
	s.exec("etcdctl put by-dev/meta kept")
	old.stop()

	s.up()
	s.exec("etcdctl endpoint health")
	require.Contains(t, s.exec("etcdctl get by-dev/meta"+outside), "kept")
}
