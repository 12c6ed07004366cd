// Package launch reads how a supervisor starts etcd: the arguments, variables and mounts in a pod
// manifest or in environment files. Package config interprets the arguments and variables.
package launch

import (
	"errors"
	"fmt"
	"os"
	"path"
	"slices"
	"strings"

	"github.com/dolmen-io/dolmen/internal/base/input"
)

// Sources names the places that have the settings of a member.
type Sources struct {
	// Manifest is the path of a pod manifest. It replaces Args. The variables of Environ and
	// EnvFiles then only supply the values that the manifest takes from Kubernetes.
	Manifest string
	// Args are etcd's flags. The name of the program may precede them.
	Args []string
	// ConfigFile is the path of etcd's configuration file, as with etcd's flag.
	ConfigFile string
	// Environ is the environment of the caller. It is the member's too if InheritsEnviron is true.
	Environ         []string
	InheritsEnviron bool
	// EnvFiles are the paths of environment files. A later file overrides an earlier one.
	EnvFiles []string
	// Mounts override those of the manifest.
	Mounts []Mount
}

// Spec describes the process of a member.
type Spec struct {
	Args    []string // without the name of the program
	Environ []string // "NAME=value", each name once
	Mounts  []Mount
	// Pod is nil unless the settings are from a manifest.
	Pod *Pod
	// Notes name the lines of environment files that supervisors read differently.
	Notes []string
}

// Read returns the process that the sources describe. It fails if a setting cannot be determined.
// Its errors contain no values of variables, which may be secret.
func Read(from Sources) (*Spec, error) {
	given := input.Variables{}
	if from.InheritsEnviron {
		given = input.ParseEnviron(from.Environ)
	}

	var notes []string
	for _, name := range from.EnvFiles {
		text, err := os.ReadFile(name)
		if err != nil {
			return nil, err
		}
		fileNotes, err := given.AddFile(string(text), input.ParseEnviron(from.Environ))
		if err != nil {
			return nil, fmt.Errorf("environment file %s: %w", name, err)
		}
		for _, note := range fileNotes {
			notes = append(notes, name+": "+note)
		}
	}

	spec := &Spec{Args: from.Args, Environ: given.List()}
	if len(spec.Args) > 0 && isEtcd(spec.Args[0]) {
		spec.Args = spec.Args[1:]
	}
	if from.Manifest != "" {
		text, err := os.ReadFile(from.Manifest)
		if err != nil {
			return nil, err
		}
		if spec, err = parseManifest(text, given); err != nil {
			return nil, fmt.Errorf("manifest %s: %w", from.Manifest, err)
		}
	}
	if from.ConfigFile != "" {
		spec.Args = slices.Concat(spec.Args, []string{"--config-file=" + from.ConfigFile})
	}
	spec.Mounts = append(spec.Mounts, from.Mounts...)
	spec.Notes = notes
	return spec, nil
}

// isEtcd reports whether the first word of a command line names etcd.
func isEtcd(word string) bool { return !strings.HasPrefix(word, "-") && path.Base(word) == "etcd" }

// Mount makes a file or directory visible in a container.
type Mount struct {
	// Host is its path on this machine, or empty if that is unknown.
	Host      string
	Container string
	// IsEphemeral is true if the content is deleted with the pod.
	IsEphemeral bool
}

// ParseMount parses HOST:CONTAINER. It ignores options after a second colon, such as Docker's "ro".
func ParseMount(text string) (Mount, error) {
	parts := strings.Split(strings.TrimSpace(text), ":")
	if len(parts) < 2 || len(parts) > 3 || parts[0] == "" || !path.IsAbs(parts[1]) {
		return Mount{}, fmt.Errorf("%q is not HOST-PATH:CONTAINER-PATH, as in /srv/etcd:/var/lib/etcd", text)
	}
	return Mount{Host: parts[0], Container: parts[1]}, nil
}

// ErrEphemeral is the error for a path whose content does not outlast its pod.
var ErrEphemeral = errors.New("is not on a persistent volume, so a pod with another image will not have it")

// ErrUnknownPath is the error for a path whose place on this machine is unknown.
var ErrUnknownPath = errors.New("cannot be located on this machine")

// HostPath returns the path on this machine of a file that the member knows by name.
func (s *Spec) HostPath(name string) (string, error) {
	if s.Pod != nil && !path.IsAbs(name) {
		if s.Pod.WorkingDir == "" {
			return "", fmt.Errorf("%s %w: it depends on the working directory of the image; make it absolute",
				name, ErrUnknownPath)
		}
		name = path.Join(s.Pod.WorkingDir, name)
	}

	mount, rest := s.findMount(path.Clean(name))
	switch {
	case mount == nil && s.Pod == nil:
		return name, nil
	case mount == nil || mount.IsEphemeral:
		return "", fmt.Errorf("%s %w", name, ErrEphemeral)
	case mount.Host == "":
		return "", fmt.Errorf("%s %w: its volume is not a hostPath; give --volume HOST-PATH:%s",
			name, ErrUnknownPath, mount.Container)
	}
	return path.Join(mount.Host, rest), nil
}

// findMount returns the innermost mount that contains a path, or nil, and the path below it. Of two
// mounts at the same place, the later one wins.
func (s *Spec) findMount(name string) (found *Mount, rest string) {
	for i, m := range s.Mounts {
		below, ok := strings.CutPrefix(name+"/", strings.TrimSuffix(path.Clean(m.Container), "/")+"/")
		if ok && (found == nil || len(below) <= len(rest)) {
			found, rest = &s.Mounts[i], below
		}
	}
	return found, rest
}
