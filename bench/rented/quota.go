//go:build linux

package main

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"
)

// quotaPeriod is the period of CPU quotas, as in Kubernetes.
const quotaPeriod = 100 * time.Millisecond

// quota is a control group with a CPU quota.
type quota struct{ dir string }

// newQuota creates a control group. The caller must remove it.
func newQuota(cores float64) (*quota, error) {
	parent, isVersion2, err := findParentGroup(os.DirFS("/"))
	if err != nil {
		return nil, err
	}
	dir, err := os.MkdirTemp("/"+parent, "dolmen-rented-")
	if err != nil {
		return nil, fmt.Errorf("create a control group, which needs root: %w", err)
	}

	q := &quota{dir}
	write := func(name string, values ...any) error {
		return os.WriteFile(filepath.Join(dir, name), fmt.Appendln(nil, values...), 0)
	}
	period := quotaPeriod.Microseconds()
	allowed := int64(cores * float64(period))
	if isVersion2 {
		err = write("cpu.max", allowed, period)
	} else {
		err = errors.Join(write("cpu.cfs_period_us", period), write("cpu.cfs_quota_us", allowed))
	}
	if err != nil {
		return nil, errors.Join(err, q.remove())
	}
	return q, nil
}

// findParentGroup returns the nearest group around this process whose children can have a CPU
// quota. Version 2 allows that only where the controller is enabled, which is left as it is.
func findParentGroup(root fs.FS) (dir string, isVersion2 bool, err error) {
	const mountPoint = "sys/fs/cgroup"
	groups, err := fs.ReadFile(root, "proc/self/cgroup")
	if err != nil {
		return "", false, err
	}

	var unified string
	for line := range strings.Lines(string(groups)) {
		_, rest, _ := strings.Cut(strings.TrimSpace(line), ":")
		controllers, group, _ := strings.Cut(rest, ":")
		if controllers == "" {
			unified = group
		}
		if slices.Contains(strings.Split(controllers, ","), "cpu") {
			// A container has only its own group, at the mount point.
			dir = path.Join(mountPoint, "cpu", group)
			if _, err := fs.Stat(root, dir); err != nil {
				dir = path.Join(mountPoint, "cpu")
			}
			return dir, false, nil
		}
	}

	for dir = path.Join(mountPoint, unified); strings.HasPrefix(dir, mountPoint); dir = path.Dir(dir) {
		enabled, _ := fs.ReadFile(root, dir+"/cgroup.subtree_control")
		if slices.Contains(strings.Fields(string(enabled)), "cpu") {
			return dir, true, nil
		}
	}
	return "", false, errors.New("no control group has the controller cpu enabled for its children")
}

// launcher returns a command that joins the group, and becomes the command that follows it.
func (q *quota) launcher() []string {
	return []string{"sh", "-c", `echo $$ > "$0" && exec "$@"`, filepath.Join(q.dir, "cgroup.procs")}
}

// readThrottled returns the number of periods in which the group has used up its quota.
func (q *quota) readThrottled() (float64, error) {
	stat, err := os.ReadFile(filepath.Join(q.dir, "cpu.stat"))
	if err != nil {
		return 0, err
	}
	_, rest, _ := strings.Cut(string(stat), "nr_throttled ")
	count, _, _ := strings.Cut(rest, "\n")
	return strconv.ParseFloat(count, 64)
}

// remove removes the group. Its processes must have ended.
func (q *quota) remove() error { return os.Remove(q.dir) }
