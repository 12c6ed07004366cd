package robustness

import (
	"errors"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"

	"golang.org/x/sys/unix"
)

// launchWord as the first argument makes the test binary the launcher of a member. It prepares the
// process for injected faults and then execs the member.
//
//	robustness.test launch-a-member [-tmpfs bytes] member argument...
const launchWord = "launch-a-member"

// launchMember prepares the process according to the arguments after launchWord and execs the
// member. It returns only after an error.
func launchMember(args []string) error {
	flags := flag.NewFlagSet(launchWord, flag.ContinueOnError)
	size := flags.Int64("tmpfs", 0, "`bytes` of a file system of its own for the member's data")
	if err := flags.Parse(args); err != nil {
		return err
	}
	command := flags.Args()
	if len(command) == 0 {
		return errors.New("no command to become")
	}
	if *size > 0 {
		if err := mountData(command, *size); err != nil {
			return err
		}
	}
	return syscall.Exec(command[0], command, os.Environ())
}

// mountData gives the member's data directory a file system of its own, unless an earlier start
// has.
func mountData(command []string, size int64) error {
	const option = "--data-dir="
	at := slices.IndexFunc(command, func(arg string) bool { return strings.HasPrefix(arg, option) })
	if at < 0 {
		return fmt.Errorf("no %s in %q", option, command)
	}
	dir := strings.TrimPrefix(command[at], option)
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return err
	}
	var here, parent unix.Stat_t
	if err := errors.Join(unix.Stat(dir, &here), unix.Stat(filepath.Dir(dir), &parent)); err != nil {
		return err
	}
	if here.Dev != parent.Dev {
		return nil
	}
	return os.NewSyscallError("mount", unix.Mount("tmpfs", dir, "tmpfs", 0, fmt.Sprintf("mode=0700,size=%d", size)))
}
