package launch

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/base/input"
)

func writeFile(t *testing.T, text string) string {
	name := filepath.Join(t.TempDir(), "file")
	require.NoError(t, os.WriteFile(name, []byte(text), 0o600))
	return name
}

func TestLaterSourcesOverrideEarlierOnes(t *testing.T) {
	from := Sources{
		Args:     []string{"/usr/bin/etcd", "--name=a"},
		Environ:  []string{"A=0", "B=0"},
		EnvFiles: []string{writeFile(t, "B=1\nC=1"), writeFile(t, "C=2")},
	}
	spec, err := Read(from)
	require.NoError(t, err)
	require.Equal(t, &Spec{Args: []string{"--name=a"}, Environ: []string{"B=1", "C=2"}}, spec)

	from.InheritsEnviron, from.Args = true, []string{"--data-dir=/var/lib/etcd"}
	spec, err = Read(from)
	require.NoError(t, err)
	require.Equal(t, &Spec{Args: from.Args, Environ: []string{"A=0", "B=1", "C=2"}}, spec)
}

// testdata/kubeadm.yaml is the output of kubeadm 1.34, with another registry.
func TestManifestOfKubeadm(t *testing.T) {
	spec, err := Read(Sources{Manifest: "testdata/kubeadm.yaml", Environ: []string{"ETCD_A=1"}, InheritsEnviron: true})
	require.NoError(t, err)
	require.Equal(t, &Pod{Image: "registry.example/etcd:3.6.5-0", Program: "etcd"}, spec.Pod)
	require.Len(t, spec.Args, 19)
	require.Empty(t, spec.Environ)
	require.Contains(t, spec.Mounts, Mount{Host: "/var/lib/etcd", Container: "/var/lib/etcd"})

	text, err := os.ReadFile("testdata/kubeadm.yaml")
	require.NoError(t, err)
	saved, err := parseManifest([]byte("\ufeff---\r\n"+strings.ReplaceAll(string(text), "\n", " \r\n")), nil)
	require.NoError(t, err)
	require.Equal(t, spec, saved)
}

const podWithVariables = `
kind: Pod
spec:
  containers:
  - name: backup
  - name: store
    workingDir: /data
    command: [/usr/local/bin/etcd, "--name=$(NAME)"]
    args: ["$(URL)", "$$(NAME)", "$(UNDEFINED)", "$NAME $(", "$(EARLY)"]
    env:
    - {name: EARLY, value: "$(NAME)"}
    - {name: NAME, value: a}
    - {name: UNUSED, valueFrom: {fieldRef: {fieldPath: metadata.uid}}}
    - {name: IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
    - {name: URL, value: "http://$(IP):2380"}
    livenessProbe: {exec: {command: [/bin/sh, -c, "true"]}}
    volumeMounts:
    - {name: host, mountPath: /data/wal/, subPath: log}
    - {name: host, mountPath: /data, subPathExpr: "$(NAME)"}
    - {name: scratch, mountPath: /tmp}
    - {name: claim, mountPath: /claim}
    - {name: claim, mountPath: /given}
  volumes:
  - {name: host, hostPath: {path: /srv}}
  - {name: scratch, emptyDir: {}}
  - {name: claim, persistentVolumeClaim: {claimName: c}}
`

func TestManifestWithVariablesAndMounts(t *testing.T) {
	mount, err := ParseMount("/mnt:/given:ro")
	require.NoError(t, err)
	spec, err := Read(Sources{
		Manifest: writeFile(t, podWithVariables), EnvFiles: []string{writeFile(t, "IP=ip")}, Mounts: []Mount{mount},
	})
	require.NoError(t, err)
	require.Equal(t, []string{"--name=a", "http://ip:2380", "$(NAME)", "$(UNDEFINED)", "$NAME $(", "$(NAME)"}, spec.Args)
	require.Equal(t, []string{"/bin/sh"}, spec.Pod.Helpers)

	for name, want := range map[string]string{
		"/data": "/srv/a", "/data/wal/0": "/srv/log/0", "/data/wal2/": "/srv/a/wal2", "x": "/srv/a/x", "/given": "/mnt",
	} {
		got, err := spec.HostPath(name)
		require.NoError(t, err)
		require.Equal(t, want, got)
	}
	for _, name := range []string{"/tmp/x", "/database", "/data/../etc"} {
		_, err = spec.HostPath(name)
		require.ErrorIs(t, err, ErrEphemeral)
	}
	_, err = spec.HostPath("/claim/x")
	require.ErrorContains(t, err, "--volume HOST-PATH:/claim")
}

func TestManifestErrorsNameTheCause(t *testing.T) {
	pod := func(containers string) string { return "{kind: Pod, spec: {containers: [" + containers + "]}}" }
	for _, c := range [][2]string{
		{podWithVariables, "the value of IP"},
		{"data-dir: x", "--config-file"},
		{"ETCD_NAME=a", "expected a Pod"},
		{"kind: StatefulSet", "one Pod"},
		{pod("{name: a}, {name: b}"), "found 0"},
		{pod("{envFrom: [{secretRef: {name: a}}]}"), "envFrom"},
		{pod("{env: [{name: ETCD_NAME, valueFrom: {}}]}"), "the value of ETCD_NAME"},
		{pod("{volumeMounts: [{name: a}]}"), "not defined"},
	} {
		_, err := parseManifest([]byte(c[0]), nil)
		require.ErrorContains(t, err, c[1])
	}
}

func FuzzManifest(f *testing.F) {
	f.Add(podWithVariables, "/data/$(x)")
	f.Fuzz(func(t *testing.T, text, word string) {
		if spec, err := parseManifest([]byte(text), input.Variables{"IP": word}); err == nil {
			host, err := spec.HostPath(word)
			require.Equal(t, err != nil, host == "")
		}

		unescaped, err := podEnv{known: input.Variables{"x": "y"}}.expand(strings.ReplaceAll(word, "$", "$$"))
		require.NoError(t, err)
		require.Equal(t, word, unescaped)
	})
}
