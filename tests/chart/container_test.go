//go:build chart

package chart

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"syscall"

	core "k8s.io/api/core/v1"
)

// root returns the root directory of the container. It belongs to root, so the container cannot
// write to it. Its mounts end with the namespaces of the test.
func (p *pod) root() string { return "/run/pods/" + p.id() }

// mountVolumes builds the root directory.
func (p *pod) mountVolumes() error {
	c := p.Spec.Containers[0]
	content := map[string][]byte{
		"/etc/hosts": []byte("127.0.0.1 localhost\n"),
		"/etc/resolv.conf": fmt.Appendf(nil, "nameserver %s\nsearch %s.svc.cluster.local svc.cluster.local "+
			"cluster.local\noptions ndots:5\n", hostAddress, p.Namespace),
		imageProgram: nil,
	}
	// The program of the tests is not linked statically.
	binds := map[string]string{"/lib": "/lib", "/lib64": "/lib64", "/proc": "/proc"}
	maps.DeleteFunc(binds, func(dir, _ string) bool { _, err := os.Stat(dir); return err != nil })
	binds[imageProgram] = cmp.Or(p.node.images[c.Image], p.node.images[""])

	modes := map[string]os.FileMode{} // of the files whose volume has one
	for _, mount := range c.VolumeMounts {
		for _, v := range p.Spec.Volumes {
			if v.Name != mount.Name {
				continue
			}
			files, dir, err := p.openVolume(v)
			if err != nil {
				return err
			}
			for name, data := range files {
				path := filepath.Join(mount.MountPath, name)
				content[path] = data
				if v.Secret != nil && v.Secret.DefaultMode != nil {
					modes[path] = os.FileMode(*v.Secret.DefaultMode)
				}
			}
			if dir != "" {
				binds[mount.MountPath] = dir
			}
		}
	}

	var errs []error
	for path, data := range content {
		errs = append(errs, os.MkdirAll(filepath.Dir(p.root()+path), 0o755), os.WriteFile(p.root()+path, data, 0o644))
	}
	for path, mode := range modes {
		errs = append(errs, os.Chmod(p.root()+path, mode))
		if group := p.Spec.SecurityContext.FSGroup; group != nil {
			errs = append(errs, os.Chown(p.root()+path, 0, int(*group)))
		}
	}
	for path, source := range binds {
		if path != imageProgram {
			errs = append(errs, os.MkdirAll(p.root()+path, 0o755))
		}
		errs = append(errs, syscall.Mount(source, p.root()+path, "", syscall.MS_BIND, ""))
	}
	return errors.Join(errs...)
}

// openVolume returns the files of a volume, or its directory.
func (p *pod) openVolume(v core.Volume) (files map[string][]byte, dir string, err error) {
	switch {
	case v.Secret != nil:
		files, err = p.readSecret(v.Secret.SecretName, v.Secret.Optional)
		return files, "", err

	case v.ConfigMap != nil:
		texts, err := p.readConfigMap(v.ConfigMap.Name, v.ConfigMap.Optional)
		files = map[string][]byte{}
		for name, text := range texts {
			files[name] = []byte(text)
		}
		return files, "", err

	case v.Projected != nil && v.Projected.Sources[0].ServiceAccountToken != nil:
		var issued struct{ Status struct{ Token string } }
		account := pathOf(p.Namespace, "serviceaccounts", p.Spec.ServiceAccountName)
		err = p.node.call(http.MethodPost, account+"/token", object{
			"spec": object{"boundObjectRef": object{"apiVersion": "v1", "kind": "Pod", "name": p.Name, "uid": p.UID}},
		}, &issued)
		return map[string][]byte{
			"token": []byte(issued.Status.Token), "ca.crt": p.node.authority.PEM(), "namespace": []byte(p.Namespace),
		}, "", err

	case v.PersistentVolumeClaim != nil:
		var claim core.PersistentVolumeClaim
		if err := p.get("persistentvolumeclaims", v.PersistentVolumeClaim.ClaimName, &claim); err != nil {
			return nil, "", err
		}
		dir = filepath.Join(p.node.volumes, string(claim.UID))
		err = os.MkdirAll(dir, 0o755)
		if group := p.Spec.SecurityContext.FSGroup; group != nil {
			err = errors.Join(err, os.Chown(dir, 0, int(*group)), os.Chmod(dir, 0o775|os.ModeSetgid))
		}
		return nil, dir, err
	}
	return nil, "", fmt.Errorf("the stand-in does not know the kind of volume %s", v.Name)
}

func (p *pod) readSecret(name string, optional *bool) (map[string][]byte, error) {
	var secret core.Secret
	err := p.get("secrets", name, &secret)
	return secret.Data, ignoreOptional(err, optional)
}

func (p *pod) readConfigMap(name string, optional *bool) (map[string]string, error) {
	var config core.ConfigMap
	err := p.get("configmaps", name, &config)
	return config.Data, ignoreOptional(err, optional)
}

func ignoreOptional(err error, optional *bool) error {
	if errors.Is(err, errNotFound) && optional != nil && *optional {
		return nil
	}
	return err
}

// reference matches a variable in an argument or in the value of another.
var reference = regexp.MustCompile(`\$\((\w+)\)`)

// expandContainer returns the arguments and the environment of a container that starts now.
func (p *pod) expandContainer() (args, environ []string, err error) {
	c := p.Spec.Containers[0]
	variables := map[string]string{
		"KUBERNETES_SERVICE_HOST": hostAddress, "KUBERNETES_SERVICE_PORT": apiPort,
		"DOLMEN_HEARTBEAT_INTERVAL": "400", "DOLMEN_ELECTION_TIMEOUT": "2000", // many members share few processors
	}
	maps.Copy(variables, storeVariables())

	for _, from := range c.EnvFrom {
		if ref := from.ConfigMapRef; ref != nil {
			data, failed := p.readConfigMap(ref.Name, ref.Optional)
			maps.Copy(variables, data)
			err = errors.Join(err, failed)
			continue
		}
		data, failed := p.readSecret(from.SecretRef.Name, from.SecretRef.Optional)
		for name, value := range data {
			variables[name] = string(value)
		}
		err = errors.Join(err, failed)
	}

	expand := func(text string) string {
		return reference.ReplaceAllStringFunc(text, func(found string) string {
			return cmp.Or(variables[found[2:len(found)-1]], found)
		})
	}
	fields := map[string]string{
		"metadata.name": p.Name, "metadata.namespace": p.Namespace, "metadata.uid": string(p.UID),
	}
	for _, v := range c.Env {
		switch from := v.ValueFrom; {
		case from == nil:
			variables[v.Name] = expand(v.Value)
		case from.FieldRef != nil:
			variables[v.Name] = fields[from.FieldRef.FieldPath]
		case from.SecretKeyRef != nil:
			data, failed := p.readSecret(from.SecretKeyRef.Name, from.SecretKeyRef.Optional)
			if value, found := data[from.SecretKeyRef.Key]; found {
				variables[v.Name] = string(value)
			}
			err = errors.Join(err, failed)
		default:
			data, failed := p.readConfigMap(from.ConfigMapKeyRef.Name, from.ConfigMapKeyRef.Optional)
			if value, found := data[from.ConfigMapKeyRef.Key]; found {
				variables[v.Name] = value
			}
			err = errors.Join(err, failed)
		}
	}

	for name, value := range variables {
		environ = append(environ, name+"="+value)
	}
	for _, arg := range c.Args {
		args = append(args, expand(arg))
	}
	return args, environ, err
}
