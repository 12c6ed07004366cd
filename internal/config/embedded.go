package config

import (
	"slices"

	"go.uber.org/zap"
)

// CheckFields prepares and validates a configuration whose fields a program has set. It returns the
// notices that Parse would return for the same settings.
func (c *Config) CheckFields() (notices Notices, err error) {
	c.setDurationDefaults()
	const fromFlags = false
	if err := c.validate(fromFlags); err != nil {
		return nil, err
	}

	noteIneffective(c.changedOptions(), &notices)
	c.addWarnings(&notices)
	return notices, nil
}

// changedOptions returns the names of the options whose values are not the defaults.
func (c *Config) changedOptions() map[string]bool {
	changed, defaults := map[string]bool{}, allOptions(Default())
	for i, o := range allOptions(c) {
		if o.Value.String() != defaults[i].Value.String() {
			changed[o.Name] = true
		}
	}
	return changed
}

// CompleteEmbedded is Complete for a member inside another program. Such a member must not run that
// program or change its process, so each setting that needs this gets a warning.
func (c *Config) CompleteEmbedded() Notices {
	c.IsEmbedded = true
	notices := c.Complete(noHost)

	isSet := c.changedOptions()
	isSet["backup-verify-every"] = c.Backup.To != "" && c.Backup.VerifyEvery != 0
	for _, s := range []struct{ flag, reason string }{
		{"backup-verify-every", "a test restore needs the program dolmen; set it to 0, and run dolmen backup verify"},
		{"memory-mlock", "it would lock the memory of the whole program"},
		{"raft-read-timeout", "it would apply to all members in the program"},
		{"raft-write-timeout", "it would apply to all members in the program"},
		{"shutdown-timeout", "it would end the whole program"},
	} {
		if isSet[s.flag] {
			notices.warn("setting has no effect on a member inside another program",
				zap.String("flag", s.flag), zap.String("reason", s.reason))
		}
	}
	return notices
}

// noHost keeps Complete from changing the URLs that a program has chosen to advertise.
func noHost() (string, error) { return "", nil }

// KeepDataDir uses --data-dir although a configuration file has replaced the flags, if that file
// names no directory. It takes the notices of Parse, and returns them corrected.
//
// Dolmen 1.0.0 used the default directory in this case. That one stays in use if it holds a member.
func (c *Config) KeepDataDir(holdsMember func(dir string) bool, notices Notices) Notices {
	if c.DataDir != "" || c.IgnoredDataDir == "" {
		return notices
	}
	notices = slices.DeleteFunc(notices, func(n Notice) bool {
		return slices.ContainsFunc(n.Fields, zap.String("ignored", "--data-dir").Equals)
	})

	former := *c
	former.Complete(noHost)
	c.DataDir = c.IgnoredDataDir
	if former.DataDir != c.DataDir && holdsMember(former.DataDir) {
		c.DataDir = former.DataDir
		notices.warn("Config.DataDir is ignored, because the working directory has the data of this member",
			zap.String("data-dir", c.DataDir), zap.String("ignored", c.IgnoredDataDir))
	}
	return notices
}
