package inplace

import (
	"os"
	"path"
	"slices"
	"strings"

	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/tools/migration/inplace/launch"
)

// The images that take the place of etcd's official one and of Bitnami's.
const (
	imageEtcd    = "dolmen-etcd"
	imageBitnami = "dolmen-bitnami"
)

// usesBitnami reports whether etcd runs in Bitnami's image. Its variables alone do not prove that,
// because they get copied into compose files for other images. The place of the data decides then.
func usesBitnami(spec *launch.Spec) bool {
	if slices.Contains(spec.Environ, config.BitnamiImageVariable) {
		return true
	}
	if spec.Pod != nil && strings.Contains(spec.Pod.Image, "bitnami") {
		return true
	}
	if !config.HasBitnamiVariables(spec.Environ) {
		return false
	}
	cfg, _, err := parseSettings(spec)
	return err != nil || holdsMember(spec, config.BitnamiDataDir) || !holdsMember(spec, cfg.DataDir)
}

func holdsMember(spec *launch.Spec, dataDir string) bool {
	dir, err := spec.HostPath(datadir.MemberDir(dataDir))
	if err == nil {
		_, err = os.Stat(dir)
	}
	return err == nil
}

// adviseBitnami selects the replacement of Bitnami's image.
func (r *Report) adviseBitnami(spec *launch.Spec) {
	r.Image = imageBitnami
	r.Notes = append(r.Notes, "these are settings for Bitnami's image, so you need the image "+imageBitnami+
		"; the other images ignore ETCD_ROOT_PASSWORD and the data in "+config.BitnamiDataDir)
	for _, m := range spec.Mounts {
		if config.IsBitnamiConfigPath(m.Container) {
			r.record(checkFlags, Unchecked, "the image may refuse the configuration file in %s; "+
				"run this command with --env in a container of %s that has the same mounts", m.Container, imageBitnami)
		}
	}
}

// checkPod checks that the image has the programs that a manifest runs.
func (r *Report) checkPod(pod *launch.Pod) {
	r.record(checkSupervisor, OK, "the image %s has the programs that the pod runs", r.Image)
	if !runsMember(r.Image, pod.Program) {
		r.record(checkSupervisor, Failed,
			"the container's command is %q, which starts no member in the image %s; make it etcd and its flags",
			config.HideSecrets([]string{pod.Program})[0], r.Image)
	}
	for _, program := range pod.Helpers {
		if !hasProgram(r.Image, program) {
			r.record(checkSupervisor, Failed,
				"a probe or hook runs %s, which the image %s lacks; use httpGet, or etcdctl without a shell",
				program, r.Image)
		}
	}
}

// runsMember reports whether a container's program, "" for the default, is a member in an image.
func runsMember(image, program string) bool {
	isMember := slices.Contains([]string{"etcd", "dolmen", "run.sh"}, path.Base(program))
	return program == "" || isMember && hasProgram(image, program)
}

// hasProgram reports whether an image has a program. A test compares it with tools/layout.sh. The
// sh of Bitnami's image does not count, because it refuses most scripts.
func hasProgram(image, program string) bool {
	dir, name := path.Split(program)
	bin := "/usr/local/bin/"
	if image == imageBitnami {
		if dir == "/opt/bitnami/scripts/etcd/" {
			return name == "run.sh" || name == "healthcheck.sh"
		}
		bin = "/opt/bitnami/etcd/bin/"
	}
	return (dir == "" || dir == bin) && slices.Contains([]string{"dolmen", "etcd", "etcdctl", "etcdutl"}, name)
}

// checkInstaller recognizes, by their usual data directories, installers that break after a swap
// although the member starts.
func (r *Report) checkInstaller(dataDir string) {
	for _, installer := range []struct{ dir, reason string }{
		{"/rancher/rke2/", "RKE2 reads etcd's database file at a cold start, and Dolmen has no such file"},
		{"/rancher/k3s/", "k3s runs etcd inside its own process"},
		{"/var/lib/k0s/", "k0s brings its own etcd"},
	} {
		if strings.Contains(dataDir, installer.dir) {
			r.record(checkSupervisor, Failed, "%s", installer.reason)
			r.Next = "Do not swap this member. docs/installers.md says what this installer supports."
		}
	}
}
