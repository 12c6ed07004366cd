package embed

import (
	"context"
	"errors"
	"fmt"

	"github.com/dolmen-io/dolmen/internal/datadir"
)

// Migration is the result of MigrateBack.
type Migration struct {
	// Unchanged is true if the directory already belonged to etcd. The other fields are then empty.
	Unchanged bool

	// NeededVersion is the oldest etcd that starts on the directory, such as "3.7".
	NeededVersion string

	// NeededQuotaBytes is a QuotaBackendBytes with which etcd accepts writes. It can exceed the
	// quota that was enough for Dolmen, because etcd counts its whole file.
	NeededQuotaBytes int64
}

// MigrateBack converts the data of a stopped member in place, as "dolmen migrate back" does. etcd
// then starts on it as the same member, with all keys, history, leases and users. dir and walDir
// are Config.Dir and Config.WalDir, so walDir is usually empty.
//
// The call can be repeated, also after a crash. StartEtcd converts the directory again.
func MigrateBack(ctx context.Context, dir, walDir string) (Migration, error) {
	if dir == "" {
		return Migration{}, errors.New("embed: migrate back: no data directory")
	}

	const existingEngine = ""
	options := datadir.OfflineOptions(dir, walDir, existingEngine)
	data, err := datadir.ConvertToEtcd(ctx, options, datadir.ConvertOptions{})
	switch {
	case errors.Is(err, datadir.ErrBelongsToEtcd):
		return Migration{Unchanged: true}, nil
	case err != nil:
		return Migration{}, fmt.Errorf("embed: migrate back: %w", err)
	}
	return Migration{NeededVersion: data.OldestEtcd(), NeededQuotaBytes: data.NeededQuota}, nil
}
