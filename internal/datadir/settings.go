package datadir

import (
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"

	"github.com/dolmen-io/dolmen/internal/base/files"
)

// LogSettings is the content of the SETTINGS file: the settings that change the effect of log
// entries, as the member had them in its last run. A restore needs them to apply the member's log.
type LogSettings struct {
	MinTTL      int64 `json:"min-ttl"` // in seconds
	MaxLearners int   `json:"max-learners"`
}

// ReadLogSettings returns the record in the directory of a member, zero if there is none.
func ReadLogSettings(fsys files.System, dir string) (LogSettings, error) {
	s, err := files.ReadJSON[LogSettings](fsys, filepath.Join(dir, settingsFile))
	if err != nil {
		return s, fmt.Errorf("read the settings of the member, in the removable file %s: %w", settingsFile, err)
	}
	return s, nil
}

// Write makes the record durable. If it cannot, it removes an outdated one.
func (s LogSettings) Write(fsys files.System, dir string) error {
	if stored, err := ReadLogSettings(fsys, dir); err == nil && stored == s {
		return nil
	}

	path := filepath.Join(dir, settingsFile)
	err := files.WriteJSON(fsys, path, s)
	if err == nil {
		return nil
	}
	if removeErr := fsys.Remove(path); !errors.Is(removeErr, fs.ErrNotExist) {
		err = errors.Join(err, removeErr)
	}
	return fmt.Errorf("record the settings of the member: %w", err)
}
