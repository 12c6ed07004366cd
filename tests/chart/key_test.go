//go:build chart

package chart

import (
	"crypto/tls"
	"crypto/x509"
	"io"
	"net/http"
	"strings"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	keyValue = "tls.keySecret=dolmen-key"
	// inPod begins a command in the first pod.
	inPod = "kubectl exec dolmen-0 -- dolmen "
)

// useClusterKey runs a release with a cluster key and users. Neither the job nor a command in a pod
// gets a password.
func useClusterKey(r *release) {
	r.run("dolmen certs create cluster.key")
	r.adoptKey()
	r.change(keyValue, "flags.cluster-key-hosts=store.example.com", "flags.console=read")
	requireKeyOpensOnlyClientPort(r)
	require.Contains(r.t, r.fail(r.deployCommand(r.values("tls.keySecret=", "tls.secret=certificate"), "")),
		"cannot change between tls.keySecret and certificates")

	r.run(inPod + "ctl user add root --no-password; " + inPod + "ctl user add app --no-password; " +
		inPod + "ctl user grant-role app root; " + inPod + "ctl auth enable")
	r.change("replicas=5")
	r.change("replicas=3", "rbac=false") // so only the job can remove the members
	r.run(replaceLost)
	r.requireHealthy()

	// The other pods copy the file over the peer port, before their members run.
	r.client.writing.Lock()
	r.run("dolmen ctl snapshot save backup.db --cluster-key=cluster.key --endpoints=" + r.client.config.Endpoints[0])
	r.run(inPod + "ctl put /after snapshot")
	point := filePointID.FindString(r.run("dolmen snapshot verify backup.db"))
	r.run("kubectl exec -i dolmen-2 -- dolmen snapshot receive " + point + " < backup.db")
	r.deploy("restore.point=" + point)
	r.awaitRollout(3)
	r.client.writing.Unlock()
	r.requireHealthy()
	require.Empty(r.t, r.run(inPod+"ctl get /after"))
}

// installWithUsers: the users of a file exist when Helm returns, and an upgrade prunes them.
func installWithUsers(r *release) {
	r.run(`dolmen certs create cluster.key; kubectl create secret generic dolmen-key --from-file=cluster.key
		kubectl create secret generic passwords --from-literal=password=first --from-literal=SHOP=second
		echo '{users: {root: {roles: [root]}, shop: {roles: [shop], password-env: SHOP}},
			roles: {shop: [{access: readwrite, prefix: /shop/}]}}' > both.yaml
		echo 'users: {root: {roles: [root]}}' > root.yaml`)
	values := r.values(keyValue, "replicas=1", "rootPassword.secret=passwords", "auth.secret=passwords")

	r.run(r.deployCommand(values, " --set-file auth.file=both.yaml"))
	r.run(inPod + "ctl --user=shop:second put /shop/k v")
	r.run(r.deployCommand(values, " --set-file auth.file=root.yaml --set auth.prune=true"))
	require.Equal(r.t, "root", strings.TrimSpace(r.run(inPod+"ctl user list")))
}

// followWithClusterKey: a standby needs only the key of its source, although that has users.
func followWithClusterKey(source *release) {
	source.run("dolmen certs create cluster.key")
	source.adoptKey()
	source.change(keyValue, "replicas=1")
	source.client.writing.Lock() // the client has no user
	defer source.client.writing.Unlock()
	source.run(inPod + "ctl user add root --no-password; " + inPod + "ctl auth enable")

	standby := newRelease(source.t, source.node, source.way, "second")
	standby.client.stop()
	standby.run("cp " + source.dir + "/cluster.key .; kubectl create secret generic dolmen-key --from-file=cluster.key")
	standby.deploy(keyValue, "replicas=1", "standby.of[0]=https://"+source.client.config.Endpoints[0])
	standby.awaitRollout(1)

	source.run(inPod + "ctl put /later copied")
	require.Contains(source.t, standby.run(inPod+"ctl get /later"), "copied")
}

// adoptKey puts cluster.key into the secret of keyValue, and starts a client with a certificate.
func (r *release) adoptKey() {
	r.run("kubectl create secret generic dolmen-key --from-file=cluster.key; " +
		"dolmen certs client app --cluster-key=cluster.key")
	r.startClient(clientv3.Config{TLS: r.loadIssued("app")})
}

// loadIssued returns the configuration of a client with the files of "dolmen certs client".
func (r *release) loadIssued(name string) *tls.Config {
	pair, err := tls.LoadX509KeyPair(r.dir+"/"+name+".crt", r.dir+"/"+name+".key")
	require.NoError(r.t, err)
	roots := x509.NewCertPool()
	require.True(r.t, roots.AppendCertsFromPEM([]byte(readText(r.t, r.dir+"/ca.crt"))))
	return &tls.Config{Certificates: []tls.Certificate{pair}, RootCAs: roots}
}

// requireKeyOpensOnlyClientPort: a client's certificate works under each name of a pod, and not at
// the peer port. Prometheus needs none.
func requireKeyOpensOnlyClientPort(r *release) {
	get := func(url string, secure *tls.Config) (string, error) {
		transport := &http.Transport{TLSClientConfig: secure, DisableKeepAlives: true}
		response, err := (&http.Client{Timeout: patience, Transport: transport}).Get(url)
		if err != nil {
			return "", err
		}
		defer response.Body.Close()
		require.Equal(r.t, http.StatusOK, response.StatusCode, url)
		body, err := io.ReadAll(response.Body)
		return string(body), err
	}

	p := r.listPods()[0]
	secure := r.loadIssued("app")
	for _, name := range []string{
		"dolmen", "dolmen.NS", "dolmen.NS.svc.cluster.local", "dolmen-peers.NS.svc", p.Name + ".dolmen-peers",
		p.Name + ".dolmen-peers.NS.svc.cluster.local", "localhost", "store.example.com",
	} {
		secure.ServerName = strings.Replace(name, "NS", r.namespace, 1)
		_, err := get("https://"+p.Status.PodIP+":2379/version", secure)
		require.NoError(r.t, err, name)
	}
	_, err := get("https://"+p.Status.PodIP+":2379/console/", secure)
	require.NoError(r.t, err)

	secure.InsecureSkipVerify = true // so that the member refuses, and not the client
	_, err = get("https://"+p.Status.PodIP+":2380/members", secure)
	require.Error(r.t, err)
	_, err = get("https://"+p.Status.PodIP+":2379/version", &tls.Config{InsecureSkipVerify: true})
	require.Error(r.t, err)

	metrics, err := get("http://"+p.Status.PodIP+":2381/metrics", nil)
	require.NoError(r.t, err)
	require.Contains(r.t, metrics, "etcd_server_has_leader 1")
}
