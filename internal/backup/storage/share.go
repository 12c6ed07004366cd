package storage

import (
	"fmt"
	"os"
	"path/filepath"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/base/machine"
	"github.com/dolmen-io/dolmen/internal/telemetry"
)

// checkMounted returns an error if the system lists a mount for the directory that is not mounted.
// Callers ask only if the directory is missing or has no archive. So an outdated entry in
// /etc/fstab does not stop an archive that is in use.
func (d *directory) checkMounted() error {
	if d.machine == nil {
		return nil
	}
	missing, found := machine.FindMissingMount(d.machine, d.root, resolveLinks)
	if !found {
		return nil
	}

	command := telemetry.ShellLine("mount", missing.At)
	if isUnit := filepath.Ext(missing.File) != ""; isUnit {
		command = telemetry.ShellLine("systemctl", "start", filepath.Base(missing.File))
	}
	return fmt.Errorf("%w: %s is not mounted, although %s lists it; run `%s`, or remove that entry if it is outdated",
		archive.ErrUnavailable, missing.At, missing.File, command)
}

// resolveLinks follows the symbolic links in the part of an absolute path that exists.
func resolveLinks(path string) string {
	if resolved, err := filepath.EvalSymlinks(path); err == nil {
		return resolved
	}
	if parent := filepath.Dir(path); parent != path {
		return filepath.Join(resolveLinks(parent), filepath.Base(path))
	}
	return path
}

// IsOnFileSystemOf reports whether the target at address is a directory on the same file system as
// dir. If the target is missing, as after its share has disappeared, the nearest directory above it
// counts. The call blocks while a file server hangs.
func IsOnFileSystemOf(address, dir string) bool {
	path, err := parseDir(address)
	if err != nil {
		return false // the address is not that of a directory
	}
	target, err := os.Stat(path)
	for os.IsNotExist(err) && path != filepath.Dir(path) {
		path = filepath.Dir(path)
		target, err = os.Stat(path)
	}
	other, otherErr := os.Stat(dir)
	return err == nil && otherErr == nil && files.OnSameDevice(target, other)
}
