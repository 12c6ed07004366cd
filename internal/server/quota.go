package server

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"time"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/datadir"
)

// ErrQuotaTooLow refuses a change of the settings that would stop all writes.
var ErrQuotaTooLow = errors.New("quota-backend-bytes would fall below the size of the stored data")

// quotaUse is a member's quota and the size that counts towards it, in bytes. It is also the
// content of datadir.QuotaFile, because only a member that has loaded its data knows that size.
type quotaUse struct {
	Quota  int64 `json:"quota"`
	Stored int64 `json:"stored"`
}

func (m *Member) readQuotaUse() quotaUse {
	return quotaUse{m.requests.quota.Limit(), m.storage.state.QuotaBytes()}
}

// checkNext returns ErrQuotaTooLow if a new quota is lower than the present one, and than the data.
func (u quotaUse) checkNext(quota int64) error {
	if isLowered := quota >= 0 && (u.Quota < 0 || quota < u.Quota); !isLowered || quota >= u.Stored {
		return nil
	}
	return fmt.Errorf("%w: it would be %d bytes, but %d are stored; set a higher one, or first delete and compact",
		ErrQuotaTooLow, quota, u.Stored)
}

// CheckQuota returns ErrQuotaTooLow if a reload would refuse the quota of cfg. It only reads the
// data directory. A start accepts such a quota, as etcd does.
func CheckQuota(cfg *config.Config) error {
	settings, err := cfg.LiveSettings()
	if err != nil {
		return err
	}
	last, _ := files.ReadJSON[quotaUse](files.OS(), quotaPath(cfg)) // without the file, every quota passes
	return last.checkNext(settings.QuotaBytes)
}

func quotaPath(cfg *config.Config) string {
	return filepath.Join(datadir.MemberDir(cfg.DataDir), datadir.QuotaFile)
}

// recordQuotaUse keeps datadir.QuotaFile current until ctx ends. To write rarely, it lets the size
// be wrong by a sixteenth and a MiB.
func (m *Member) recordQuotaUse(ctx context.Context) error {
	fsys := m.life.guardFiles(m.disk)
	written, _ := files.ReadJSON[quotaUse](fsys, quotaPath(m.cfg))
	deadline.Every(ctx, time.Second, func(time.Time) {
		use := m.readQuotaUse()
		isOff := max(use.Stored-written.Stored, written.Stored-use.Stored) > written.Stored/16+1<<20
		needsFile := isOff || (written.Stored > 0 && use.Quota != written.Quota)
		if needsFile && files.WriteJSON(fsys, quotaPath(m.cfg), use) == nil { // a full disk is reported elsewhere
			written = use
		}
	})
	return nil
}
