package standby

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"time"

	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/state/site"
)

// saveData writes the current data to a snapshot file in the data directory. occasion begins its
// name.
func (s *Site) saveData(ctx context.Context, occasion string) (*site.SavedData, error) {
	if err := s.Backup.CheckRoom(s.State.QuotaBytes()); err != nil {
		return nil, err
	}
	now := time.Now().UTC()
	name := occasion + "-" + now.Format("20060102T150405.000Z") + ".db"
	path, err := filepath.Abs(filepath.Join(s.Flags.DataDir, name))
	if err != nil {
		return nil, err
	}

	snapshot, err := s.Backup.OpenPositioned(ctx)
	if err != nil {
		return nil, err
	}
	err = files.WriteFrom(files.OS(), path, snapshot)
	if err = errors.Join(err, snapshot.Close()); err != nil {
		return nil, fmt.Errorf("save the data of this site: %w", err)
	}
	return &site.SavedData{
		Member: s.MemberID, File: name, Place: path + " on member " + s.Flags.Name,
		Revision: snapshot.Revision, Time: now,
	}, nil
}

// putAside saves the data that a copy is about to replace.
func (l *leader) putAside(ctx context.Context) error {
	saved, err := l.saveData(ctx, "before-follow")
	if err != nil {
		return err
	}
	l.Logger.Info("saved the old data of this site; remove the file when you no longer need it",
		zap.String("path", filepath.Join(l.Flags.DataDir, saved.File)))
	return l.change(ctx, func(r *site.Record) { r.Aside = saved.Place })
}
