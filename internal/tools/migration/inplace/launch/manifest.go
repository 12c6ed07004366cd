package launch

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"path"
	"regexp"
	"slices"

	"sigs.k8s.io/yaml"

	"github.com/dolmen-io/dolmen/internal/base/input"
)

// Pod has the properties of etcd's container that matter for another image.
type Pod struct {
	Image      string
	WorkingDir string
	// Program is the first word of the command line. It is empty if the image chooses the program.
	Program string
	// Helpers are the programs that probes and lifecycle hooks run in the container.
	Helpers []string
}

// manifest has the fields of a Pod of Kubernetes that this package reads.
type manifest struct {
	Kind string
	Spec struct {
		Containers []container
		Volumes    []volume
	}
}

type volume struct {
	Name     string
	HostPath struct{ Path string }
	EmptyDir *struct{}
}

type container struct {
	Name, Image, WorkingDir string
	Command, Args           []string
	Env                     []struct {
		Name, Value string
		ValueFrom   *struct{}
	}
	EnvFrom      []struct{}
	VolumeMounts []struct{ Name, MountPath, SubPath, SubPathExpr string }

	StartupProbe, LivenessProbe, ReadinessProbe handler
	Lifecycle                                   struct{ PostStart, PreStop handler }
}

type handler struct{ Exec struct{ Command []string } }

// parseManifest returns the process that the kubelet starts for etcd's container. given supplies
// the variables whose values are not in the manifest.
func parseManifest(text []byte, given input.Variables) (*Spec, error) {
	var m manifest
	if err := yaml.Unmarshal(text, &m); err != nil {
		return nil, fmt.Errorf("expected a Pod in YAML or JSON: %w; look for tabs, non-breaking spaces and pasted text",
			err)
	}
	switch m.Kind {
	case "Pod":
	case "":
		return nil, errors.New(`the file is empty or lacks "kind: Pod"; give etcd's own configuration with --config-file`)
	default:
		return nil, fmt.Errorf("the kind is %q, not \"Pod\"; give the manifest of one Pod", m.Kind)
	}
	c, err := findEtcd(m.Spec.Containers)
	if err != nil {
		return nil, err
	}
	env, err := c.resolveEnv(given)
	if err != nil {
		return nil, err
	}

	spec := &Spec{Environ: env.known.List(), Pod: &Pod{Image: c.Image, WorkingDir: c.WorkingDir, Helpers: c.helpers()}}
	for i, word := range slices.Concat(c.Command, c.Args) {
		if word, err = env.expand(word); err != nil {
			return nil, err
		}
		if i == 0 { // the images that replace etcd have no entry point
			spec.Pod.Program = word
		} else {
			spec.Args = append(spec.Args, word)
		}
	}
	spec.Mounts, err = c.resolveMounts(m.Spec.Volumes, env)
	return spec, err
}

// findEtcd returns the only container, or else the only one that is named etcd or runs it.
func findEtcd(containers []container) (*container, error) {
	if len(containers) > 1 {
		containers = slices.DeleteFunc(containers, func(c container) bool {
			return c.Name != "etcd" && (len(c.Command) == 0 || !isEtcd(c.Command[0]))
		})
	}
	if len(containers) != 1 {
		return nil, fmt.Errorf("expected one container that is named etcd or runs it, found %d", len(containers))
	}
	return &containers[0], nil
}

func (c *container) helpers() (programs []string) {
	hooks := c.Lifecycle
	for _, h := range []handler{c.StartupProbe, c.LivenessProbe, c.ReadinessProbe, hooks.PostStart, hooks.PreStop} {
		if command := h.Exec.Command; len(command) > 0 && !slices.Contains(programs, command[0]) {
			programs = append(programs, command[0])
		}
	}
	return programs
}

func (c *container) resolveMounts(volumes []volume, env podEnv) (mounts []Mount, err error) {
	for _, m := range c.VolumeMounts {
		i := slices.IndexFunc(volumes, func(v volume) bool { return v.Name == m.Name })
		if i < 0 {
			return nil, fmt.Errorf("the volume %q is mounted but not defined", m.Name)
		}
		expanded, err := env.expand(m.SubPathExpr)
		if err != nil {
			return nil, err
		}

		mount := Mount{Container: path.Join("/", m.MountPath), IsEphemeral: volumes[i].EmptyDir != nil}
		if host := volumes[i].HostPath.Path; host != "" {
			mount.Host = path.Join(host, cmp.Or(expanded, m.SubPath))
		}
		mounts = append(mounts, mount)
	}
	return mounts, nil
}

// podEnv is the environment of a container.
type podEnv struct {
	known input.Variables
	// unknown has the reason for each variable whose value only Kubernetes knows. Such a variable
	// is harmless unless a setting depends on it.
	unknown map[string]error
}

// resolveEnv evaluates the variables in their order, because each may refer to earlier ones.
func (c *container) resolveEnv(given input.Variables) (podEnv, error) {
	env := podEnv{known: input.Variables{}, unknown: map[string]error{}}
	if len(c.EnvFrom) > 0 {
		if len(given) == 0 {
			return env, errors.New("the variables of envFrom are not in the file; give them with --env-file")
		}
		maps.Copy(env.known, given)
	}

	for _, e := range c.Env {
		value, err := env.expand(e.Value)
		if e.ValueFrom != nil {
			var isGiven bool
			if value, isGiven = given[e.Name]; !isGiven {
				err = fmt.Errorf("the value of %s is not in the file; give it with --env or --env-file", e.Name)
			}
		}
		if err != nil && input.IsSetting(e.Name) {
			return env, err
		}
		env.known[e.Name], env.unknown[e.Name] = value, err
	}
	return env, nil
}

var reference = regexp.MustCompile(`\$\$|\$\([^)]*\)`)

// expand replaces $(NAME) by the value of the variable, and $$ by $. As in Kubernetes, a reference
// to an undefined variable stays as it is.
func (e podEnv) expand(text string) (expanded string, err error) {
	expanded = reference.ReplaceAllStringFunc(text, func(match string) string {
		if match == "$$" {
			return "$"
		}
		name := match[len("$(") : len(match)-len(")")]
		err = cmp.Or(err, e.unknown[name])
		if value, ok := e.known[name]; ok {
			return value
		}
		return match
	})
	return expanded, err
}
