//go:build chart

package chart

import (
	"flag"
	"os"
	"os/exec"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	apps "k8s.io/api/apps/v1"
	batch "k8s.io/api/batch/v1"
	core "k8s.io/api/core/v1"
	"sigs.k8s.io/yaml"
)

var updateDocs = flag.Bool("update-docs", false, "write deploy/kubernetes.yaml anew")

// render returns the output of helm template for a release "dolmen" in the namespace "space", or
// its error message.
func render(t *testing.T, values string, flags ...string) (string, error) {
	return renderChart(t, "dolmen", chartDir, values, flags...)
}

// renderChart is render for any release and chart.
func renderChart(t *testing.T, release, chart, values string, flags ...string) (string, error) {
	args := append([]string{"template", "--namespace=space", "--values=-", release, chart}, flags...)
	cmd := exec.CommandContext(t.Context(), program(t, helm4), args...)
	cmd.Stdin, cmd.Env = strings.NewReader(values), []string{"HOME=" + t.TempDir()}
	output, err := cmd.CombinedOutput()
	return string(output), err
}

func mustRender(t *testing.T, values string, flags ...string) string {
	output, err := render(t, values, flags...)
	require.NoError(t, err, output)
	return output
}

// decodeKind decodes the one object of a kind in a manifest, and refuses fields that T lacks.
func decodeKind[T any](t *testing.T, manifest, kind string) (o T) {
	found := 0
	for document := range strings.SplitSeq(manifest, "\n---\n") {
		if strings.Contains(document, "\nkind: "+kind+"\n") {
			found++
			require.NoError(t, yaml.UnmarshalStrict([]byte(document), &o))
		}
	}
	require.Equal(t, 1, found, kind)
	return o
}

// TestPlainManifest: deploy/kubernetes.yaml is the chart's output, and can be applied over that of
// earlier versions.
func TestPlainManifest(t *testing.T) {
	t.Parallel()
	output := mustRender(t, "", "--show-only=templates/cluster.yaml")
	output = strings.ReplaceAll(output, "# Source: dolmen/templates/cluster.yaml\n", "")
	output = strings.ReplaceAll(strings.TrimPrefix(output, "---\n"), "\n\n", "\n")
	text := "# Written by make docs from deploy/helm/dolmen. docs/kubernetes-gitops.md says how to use it.\n\n" +
		strings.TrimSpace(output) + "\n"
	const path = root + "deploy/kubernetes.yaml"
	if *updateDocs {
		require.NoError(t, os.WriteFile(path, []byte(text), 0o644))
	}
	require.Equal(t, text, readText(t, path), "make docs writes it anew")

	// Kubernetes refuses to change these fields.
	set := decodeKind[apps.StatefulSet](t, text, "StatefulSet")
	require.Equal(t, "dolmen", set.Name)
	require.Equal(t, "dolmen-peers", set.Spec.ServiceName)
	require.Equal(t, map[string]string{"app": "dolmen"}, set.Spec.Selector.MatchLabels)
	require.EqualValues(t, "Parallel", set.Spec.PodManagementPolicy)
	require.Len(t, set.Spec.VolumeClaimTemplates, 1)
	claim := set.Spec.VolumeClaimTemplates[0]
	require.Equal(t, "data", claim.Name)
	require.Equal(t, []core.PersistentVolumeAccessMode{core.ReadWriteOnce}, claim.Spec.AccessModes)
	require.Nil(t, claim.Spec.StorageClassName)
	require.Equal(t, "20Gi", claim.Spec.Resources.Requests.Storage().String())
}

// TestValues: values that no scenario of TestCluster sets have their effect. A text after "!" must
// be missing.
func TestValues(t *testing.T) {
	t.Parallel()
	for values, expected := range map[string][]string{
		"replicas: 7": {"replicas: 7", "--expect=3", "!kind: Job"},
		"prefixLimits: [/*/=1GiB:500/s, /a/=unlimited]": {`"--prefix-limits=/*/=1GiB:500/s,/a/=unlimited"`},

		`restore: {point: " file-5c1e09aa.12.1000\n", from: s3://earlier, identitySecret: earlier}`: {
			"--pod-restore-point=file-5c1e09aa.12.1000\n", "!earlier",
		},
		"{enabled: true, rootPassword: null}":                             {"serviceName: dolmen-peers", "!password"},
		"nameOverride: store":                                             {"serviceName: dolmen-store-peers"},
		"{rootPassword: {secret: a}, userSecret: b, tls: {keySecret: c}}": {"/root/password", "!ETCDCTL_USER"},

		"{rootPassword: {secret: a}, acceptOpenPeers: true}": {"/root/password", "--insecure"},

		"auth: null": {"!-auth"},
		"{auth: {file: 'users: {}', secret: s, prune: true}, userSecret: u}": {
			`access.yaml: "users: {}"`, "--prune]", `{name: "u"}`, `{name: "s"}`, "hook: post-install",
		},

		"standby: null":            {"!standby"},
		"standby: {caSecret: far}": {"--standby-cacert=", `secretName: "far"`, "!standby-of", "!standby-cert"},

		"rbac: false": {"serviceAccountName: default", "!kind: Role", "!DOLMEN_POD_RELEASE", "!Token: true"},
		"tls: {issuer: ca, issuerKind: ClusterIssuer}": {
			"kind: ClusterIssuer", "secretName: dolmen-tls", `"*.dolmen-peers.space.svc"`,
		},
		"{tls: {secret: own}, flags: {peer-cert-allowed-cn: member}}": {"allowed-cn=member", "!allowed-hostname"},
		"{tls: {keySecret: key}, flags: {cluster-key-hosts: 'a.example.com,10.0.0.1'}}": {
			`.svc.cluster.local,a.example.com,10.0.0.1"`, "!hosts=a.example.com", "!-file=", "!--insecure",
		},
		"monitoring: {enabled: true, labels: {release: prometheus}}": {
			"DolmenNoLeader", `"title": "Dolmen"`, `"release":"prometheus"`, "replacement: dolmen/space/dolmen",
		},
		"flags: {quota-backend-bytes: 8589934592, auto-compaction-retention: 1h, pre-vote: false}": {
			"--quota-backend-bytes=8589934592", "--auto-compaction-retention=1h", "--pre-vote=false",
		},
		"flags: {initial-cluster-state: existing}": {"--initial-cluster-state=existing",
			"!DOLMEN_INITIAL_CLUSTER_STATE"},
		"flags: {initial-cluster-state: new}": {"!--initial-cluster-state", "DOLMEN_INITIAL_CLUSTER_STATE"},
		"storage: {size: 1Ti, class: fast}":   {"storage: 1Ti", "storageClassName: fast"},
	} {
		output := mustRender(t, values)
		for _, text := range expected {
			text, isUnwanted := strings.CutPrefix(text, "!")
			require.Equal(t, !isUnwanted, strings.Contains(output, text), "%s: %s", values, text)
		}
	}
}

// TestPodValues: the job gets the fields of the pods too, and OpenShift can choose the user.
func TestPodValues(t *testing.T) {
	t.Parallel()
	output := mustRender(t,
		"pod: {securityContext: {runAsNonRoot: true}, serviceAccountName: own, nodeSelector: {disk: ssd}}")
	for _, spec := range []core.PodSpec{
		decodeKind[apps.StatefulSet](t, output, "StatefulSet").Spec.Template.Spec,
		decodeKind[batch.Job](t, output, "Job").Spec.Template.Spec,
	} {
		require.Len(t, spec.Containers[0].Resources.Requests, 2, "a ResourceQuota can demand both")
		require.Equal(t, "own", spec.ServiceAccountName)
		require.Equal(t, map[string]string{"disk": "ssd"}, spec.NodeSelector)
		require.Equal(t, &core.PodSecurityContext{
			RunAsNonRoot:        new(true),
			FSGroupChangePolicy: new(core.FSGroupChangeOnRootMismatch),
			SeccompProfile:      &core.SeccompProfile{Type: core.SeccompProfileTypeRuntimeDefault},
		}, spec.SecurityContext)
	}
}

// TestStandbyValues: each flag names a file of the right secret, and the password stays in its own.
func TestStandbyValues(t *testing.T) {
	t.Parallel()
	output := mustRender(t, `standby: {of: ["https://a1:2379", a2], userSecret: user, caSecret: ca, certSecret: cert}`)
	pod := decodeKind[apps.StatefulSet](t, output, "StatefulSet").Spec.Template.Spec
	member := pod.Containers[0]

	paths := map[string]string{} // by secret
	for _, volume := range pod.Volumes {
		for _, mount := range member.VolumeMounts {
			if mount.Name == volume.Name {
				paths[volume.Secret.SecretName] = mount.MountPath
			}
		}
	}
	require.Subset(t, member.Args, []string{
		"--standby-of=https://a1:2379,a2", "--standby-cacert=" + paths["ca"] + "/ca.crt",
		"--standby-cert=" + paths["cert"] + "/tls.crt", "--standby-key=" + paths["cert"] + "/tls.key",
	})

	const variable = "DOLMEN_STANDBY_USER"
	secret := &core.SecretKeySelector{LocalObjectReference: core.LocalObjectReference{Name: "user"}, Key: variable}
	require.Contains(t, member.Env, core.EnvVar{Name: variable, ValueFrom: &core.EnvVarSource{SecretKeyRef: secret}})
}

// TestRefusedValues: a wrong value is named, with the reason.
func TestRefusedValues(t *testing.T) {
	t.Parallel()
	for values, reason := range map[string]string{
		"replicas: 4":                                                  "at '/replicas': value must be one of 1, 3, 5, 7",
		"replica: 5":                                                   "additional properties 'replica' not allowed",
		"image: {repository: dolmen}":                                  "at '/image': got object, want string",
		"storage: {size: 20 GB}":                                       "at '/storage/size': '20 GB' does not match pattern",
		"tls: {issuerKind: Secret}":                                    "at '/tls/issuerKind': value must be one of 'Issuer', 'ClusterIssuer'",
		"backup: {to: /mnt/backups}":                                   "at '/backup/to': '/mnt/backups' does not match pattern '^(s3://.+)?$'",
		"flags: {--max-txn-ops: 1}":                                    "invalid propertyName '--max-txn-ops'",
		"flags: {max-txn-ops: [1]}":                                    "at '/flags/max-txn-ops': got array, want ",
		`monitoring: {enabled: "false"}`:                               "at '/monitoring/enabled': got string, want boolean",
		"pod: {containers: []}":                                        "additional properties 'containers' not allowed",
		"restore: {point: backup.db}":                                  "for a file dolmen snapshot verify",
		`restore: {point: "14:03"}`:                                    `restore.point is "14:03", which is no point ID`,
		"{prefixLimits: [/a/=1G], flags: {prefix-limits: /b/=1G}}":     "keep one of them",
		"restore: {point: 20261219t090012z-9f3a1c02.12400.1000000000}": "set restore.from or backup.to",

		"fullnameOverride: Store":                  `"Store" cannot name the objects`,
		"nameOverride: " + strings.Repeat("a", 46): "at most 52",
		"tls: {keySecret: key, issuer: ca}":        "tls.keySecret takes the place of",
		"rootPassword: {secret: a}":                "leaves the peer port open",
		"standby: {of: a1}":                        "at '/standby/of': got string, want array",
		`standby: {of: ["root:secret@a1"]}`:        "at '/standby/of/0'",

		"{standby: {userSecret: a}, flags: {standby-user: b}}":           "standby.userSecret and flags.standby-user",
		"{standby: {of: [a1]}, restore: {point: file-5c1e09aa.12.1000}}": "to restore, remove standby.of",
	} {
		output, err := render(t, values)
		require.Error(t, err, values)
		require.Contains(t, output, reason)
	}
}
