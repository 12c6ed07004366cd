package storage

import (
	"fmt"
	"os"
	"os/user"
	"path/filepath"
	"strconv"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
	"github.com/dolmen-io/dolmen/internal/base/display"
	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/base/machine"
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

	command := display.ShellLine("mount", missing.At)
	if isUnit := filepath.Ext(missing.File) != ""; isUnit {
		command = display.ShellLine("systemctl", "start", filepath.Base(missing.File))
	}
	return fmt.Errorf("%w: %s is not mounted, although %s lists it; run `%s`, or remove that entry if it is outdated",
		archive.ErrUnavailable, missing.At, missing.File, command)
}

// describeOwner returns a text to append to a permission error for a path, or "" if the path
// belongs to the user of this process. Unlike files.ExplainAccess, it does not suggest chown, which
// would lock the members out.
func describeOwner(path string) string {
	owner, found := files.FindOtherOwner(path)
	if !found {
		return ""
	}
	if os.Geteuid() != 0 {
		return "; " + owner.String()
	}

	// Both programs keep the environment, which has the settings. sudo would drop it.
	become := fmt.Sprintf("setpriv --reuid=%d --regid=%d --clear-groups", owner.UID, owner.GID)
	if named, err := user.LookupId(strconv.Itoa(owner.UID)); err == nil {
		become = display.ShellLine("runuser", "-u", named.Username, "--")
	}
	return fmt.Sprintf("; %s, and root has no rights there, as is usual with NFS; put `%s` before the command",
		owner, become)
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
