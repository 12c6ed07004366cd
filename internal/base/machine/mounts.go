package machine

import (
	"io/fs"
	"path"
	"slices"
	"strings"
)

// mount is a mounted file system.
type mount struct {
	device  string
	root    string // the directory of the file system that is at the top of the mount
	at      string // the mount point
	kind    string
	options string
}

// readMounts returns the mounts in /proc/self/mountinfo, whose lines are
//
//	35 31 0:32 / /sys/fs/cgroup/memory rw,relatime shared:1 - cgroup cgroup rw,memory
//	       |   |          |                                      |            |
//	  device  root        at                                    kind       options
func readMounts(fsys fs.FS) (all []mount) {
	for _, line := range readLines(fsys, "proc/self/mountinfo") {
		before, after, _ := strings.Cut(line, " - ")
		place, system := strings.Fields(before), strings.Fields(after)
		if len(place) < 5 || len(system) < 2 { // the source between kind and options may be empty
			continue
		}
		all = append(all, mount{
			device: place[2], root: octalEscapes.Replace(place[3]), at: octalEscapes.Replace(place[4]),
			kind: system[0], options: system[len(system)-1],
		})
	}
	return all
}

// octalEscapes decodes the paths in mountinfo and fstab.
var octalEscapes = strings.NewReplacer(`\040`, " ", `\011`, "\t", `\012`, "\n", `\134`, `\`)

// isBoundToItself reports whether m shows the directory that would be there without it. systemd
// makes such a mount for ReadWritePaths, also at the mount point of a share that is not mounted.
func (m mount) isBoundToItself(all []mount) bool {
	if slices.Contains(strings.Split(octalEscapes.Replace(m.options), ","), "subvol="+m.root) {
		return false // a subvolume of Btrfs, which is often mounted at its own path
	}
	return slices.ContainsFunc(all, func(above mount) bool {
		return above.device == m.device && above.at != m.at && isWithin(m.at, above.at) &&
			path.Join(above.root, strings.TrimPrefix(m.at, above.at)) == m.root
	})
}

// isWithin reports whether name is dir or lies below it. Both are clean, absolute paths.
func isWithin(name, dir string) bool {
	return name == dir || dir == "/" || strings.HasPrefix(name, dir+"/")
}

// ListedMount is a mount in the configuration of the system.
type ListedMount struct {
	At   string // the mount point
	File string // /etc/fstab, or a unit of systemd
}

// FindMissingMount returns a mount that the system lists for the absolute path dir or a directory
// above it, but that is not mounted. resolve follows the symbolic links in a path. found is false
// if the mounts are unknown.
//
// An active automount counts as mounted: an access below it either mounts the share or fails.
func FindMissingMount(fsys fs.FS, dir string, resolve func(string) string) (missing ListedMount, found bool) {
	mounts := readMounts(fsys)
	if len(mounts) == 0 {
		return missing, false
	}

	resolved := resolve(dir)
	for _, listed := range append(readFstab(fsys), readMountUnits(fsys)...) {
		// Other mount points are not resolved, because their servers may hang.
		if listed.At == "/" || !isWithin(dir, listed.At) && !isWithin(resolved, listed.At) {
			continue
		}
		at := resolve(listed.At)
		holdsDir := func(m mount) bool {
			return isWithin(m.at, at) && isWithin(resolved, m.at) && !m.isBoundToItself(mounts)
		}
		if isWithin(resolved, at) && !slices.ContainsFunc(mounts, holdsDir) {
			return listed, true
		}
	}
	return missing, false
}

// readFstab returns the mounts in /etc/fstab, except directories that are bound to themselves.
func readFstab(fsys fs.FS) (all []ListedMount) {
	for _, line := range readLines(fsys, "etc/fstab") {
		f := strings.Fields(line)
		if len(f) >= 2 && !strings.HasPrefix(f[0], "#") && path.Clean(f[0]) != path.Clean(f[1]) {
			all = append(all, ListedMount{At: path.Clean(octalEscapes.Replace(f[1])), File: "/etc/fstab"})
		}
	}
	return all
}

// readMountUnits returns the mounts of the mount and automount units that an administrator has
// written or enabled. Packages also install units that are not in use, such as tmp.mount.
func readMountUnits(fsys fs.FS) (all []ListedMount) {
	for _, dir := range []string{"etc/systemd/system", "run/systemd/system"} {
		for _, pattern := range []string{"/*.*mount", "/*.wants/*.*mount", "/*.requires/*.*mount"} {
			units, _ := fs.Glob(fsys, dir+pattern) // it fails only for a malformed pattern
			for _, unit := range units {
				if at := readMountPoint(fsys, unit); at != "" && !isMasked(fsys, path.Base(unit)) {
					all = append(all, ListedMount{At: at, File: "/" + unit})
				}
			}
		}
	}
	return all
}

// isMasked reports whether `systemctl mask` has replaced a unit by an empty one.
func isMasked(fsys fs.FS, name string) bool {
	text, err := fs.ReadFile(fsys, "etc/systemd/system/"+name)
	return err == nil && len(text) == 0
}

// readMountPoint returns the mount point of a unit. It returns "" if the unit has none, or binds a
// directory to itself.
func readMountPoint(fsys fs.FS, unit string) string {
	settings := map[string]string{}
	for _, line := range readLines(fsys, unit) {
		name, value, _ := strings.Cut(line, "=")
		settings[strings.TrimSpace(name)] = path.Clean(strings.ReplaceAll(strings.TrimSpace(value), "%%", "%"))
	}
	if settings["What"] == settings["Where"] {
		return ""
	}
	return settings["Where"]
}
