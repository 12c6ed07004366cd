package archiving

import (
	"context"
	"fmt"
	"time"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
	"github.com/dolmen-io/dolmen/internal/backup/storage"
	"github.com/dolmen-io/dolmen/internal/backup/writer"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/config/live"
)

// OpenTarget returns the target of the continuous backup that the settings name. It makes no
// connection.
func OpenTarget(b *live.Backup) (archive.Target, error) {
	o := storage.Options{
		Endpoint:         b.S3.Endpoint,
		Region:           b.S3.Region,
		PathStyle:        b.S3.PathStyle,
		ServerEncryption: b.S3.Encryption,
		CAFile:           b.S3.CAFile,
		Recipients:       writer.PublicKeys(b.Recipients),
	}
	if b.S3.Credentials == config.BackupCredentialsInstance {
		o.Credentials = storage.InstanceCredentials
	}

	t, err := storage.Open(b.To, o)
	if err != nil {
		return nil, fmt.Errorf("--backup-to: %w", err)
	}
	return t, nil
}

// hasBackupTimeout is how long HasBackup waits for an answer of the target.
const hasBackupTimeout = 10 * time.Second

// HasBackup reports whether the target of the backup has data of a cluster. It returns false if b
// names no target.
//
// HasBackup is for a machine that is about to found a cluster, and so knows of no earlier archive.
// If the target's directory is missing, HasBackup assumes that the target is new, and creates the
// directory. So a volume that is not mounted causes an error only if the system lists its mount, or
// if the parent is missing too. The target is accessed through calls, because a share may hang.
func HasBackup(ctx context.Context, b *live.Backup, calls *storage.Calls) (bool, error) {
	if b.To == "" {
		return false, nil
	}
	if err := calls.Await(ctx, func(context.Context) error { return storage.MakeDir(b.To) }); err != nil {
		return false, err
	}

	t, err := OpenTarget(b)
	if err != nil {
		return false, err
	}

	ctx, cancel := storage.WithSilenceLimit(ctx, hasBackupTimeout)
	defer cancel()
	return archive.HasTimeline(ctx, storage.NewBounded(t, calls))
}

// CheckTarget returns an error if the address of the target or one of its settings is
// malformed. It does not look for credentials and certificates, because a member must start without
// them: the archiver reads them later, and retries until it succeeds.
func CheckTarget(b *live.Backup) error {
	_, err := OpenTargetOffline(b)
	return err
}

// OpenTargetOffline returns a target without credentials and certificates. Only its name is usable.
// It returns nil if the settings name no target.
func OpenTargetOffline(b *live.Backup) (archive.Target, error) {
	if b.To == "" {
		return nil, nil
	}
	syntax := *b

	// Instance credentials are not fetched before the first request.
	syntax.S3.CAFile, syntax.S3.Credentials = "", config.BackupCredentialsInstance
	return OpenTarget(&syntax)
}
