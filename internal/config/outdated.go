package config

import (
	"cmp"
	"errors"
	"flag"
	"os"
	"path/filepath"
	"slices"

	"go.uber.org/zap"
)

// checkRemovedBootstrap refuses --discovery and --proxy for a member without data, which would
// found a cluster of its own. etcd 3.5 ignores both once it has data, so they often stay set.
func (c *Config) checkRemovedBootstrap() error {
	logDir := cmp.Or(c.WALDir, filepath.Join(cmp.Or(c.DataDir, c.Name+".etcd"), "member", "wal"))
	if c.removedBootstrap == "" || hasSegment(logDir) {
		return nil
	}
	return errors.New(c.removedBootstrap)
}

// hasSegment reports whether a directory has a segment of a raft log.
func hasSegment(dir string) bool {
	entries, _ := os.ReadDir(dir)
	return slices.ContainsFunc(entries, func(e os.DirEntry) bool { return filepath.Ext(e.Name()) == ".wal" })
}

// setFormer sets the option of a former flag from a variable or a key of the file, and adds it to
// given. etcd 3.7 ignores these, so setFormer only warns if the value is invalid or the replacement
// is set too. The caller must have set all present options.
func setFormer(o *option, set func(*option) error, given map[string]bool, notices *Notices) (isSet bool) {
	// A failed attempt can change the setting, so the first one is made on a copy.
	err := set(newOptionTable(Default()).find(o.Name))
	if former := o.Value.(formerValue); given[former.flag] {
		err = errors.New(former.replacement() + " is set too")
	}
	if err == nil {
		err = set(o)
	}
	if err != nil {
		notices.warn("the flag is of an older version of etcd and has no effect; leave it out",
			zap.String("flag", o.Name), zap.Error(err))
		return false
	}
	given[o.Name] = true
	return true
}

func isFormer(v flag.Value) bool {
	_, is := v.(formerValue)
	return is
}
