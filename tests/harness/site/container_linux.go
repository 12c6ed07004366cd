package site

import (
	"cmp"
	"context"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
)

// Container describes a container, which sees only its image, its volumes and its own processes.
// enter.sh has its host names.
type Container struct {
	Network  Network
	Image    string   // the directory with the files of the image
	Scratch  string   // a mount point, which containers can share
	Writable bool     // whether the root directory is
	Volumes  []string // as SOURCE:TARGET
	Env      []string
	Dir      string // the working directory; "" is /
	User     string // as UID:GID; "" is root
}

// Command returns a command that runs words as the first process of a new container.
func (c Container) Command(ctx context.Context, words ...string) *exec.Cmd {
	mode := "ro"
	if c.Writable {
		mode = "rw"
	}
	enter := []string{filepath.Join(scriptDir(), "enter.sh"), c.Image, c.Scratch, mode}

	chroot := []string{"/usr/bin/unshare", "--root", c.Scratch + "/root", "--wd", cmp.Or(c.Dir, "/")}
	if uid, gid, found := strings.Cut(c.User, ":"); found {
		chroot = append(chroot, "--setuid", uid, "--setgid", gid)
	}

	// OwnProcesses would put unshare between the test and the program, and it passes no signals on.
	cmd := c.Network.Command(ctx, slices.Concat(enter, c.Volumes, []string{"--", "env", "-i"}, c.Env, chroot, words)...)
	cmd.SysProcAttr = &syscall.SysProcAttr{Cloneflags: syscall.CLONE_NEWNS | syscall.CLONE_NEWPID}
	return cmd
}
