package pod

import (
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/dolmen-io/dolmen/internal/backup/snapfile"
	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/wal"
)

// volume is the volume of a pod. Its files are named after the data directory, here "data":
//
//	data.pod             the note
//	data.staged-POINT    a restored data directory that has never run
//	data.before-POINT    the data that a restore has replaced
//	data.removed         the data of the last member that was removed
type volume struct {
	fsys        files.System
	dir, logDir string
	note        note
}

// note is what a pod remembers besides the data of its member.
type note struct {
	// Points are the restore points that are settled: the pod has decided for good whether to keep
	// or replace its data. settle adds a point before it moves any directory.
	Points []string `json:"points,omitempty"`

	// Used are restore points that the pod must not begin to restore, because the record (the Helm
	// release's ConfigMap) or an archive has ruled them out. They stay here if the record is lost.
	Used []string `json:"used,omitempty"`

	// NewerThan is the cluster that the record named when the data directory was last found empty
	// or replaced by settle. checkCluster accepts the data while the record names that cluster.
	NewerThan string `json:"newer_than,omitempty"`

	// ServedIn is the UID of the last pod in which the member has served clients.
	ServedIn string `json:"served_in,omitempty"`

	// Scheme is that of the peer URL in the flags when the member has served last.
	Scheme string `json:"scheme,omitempty"`

	// Removed says that the data directory belongs to a member that its cluster has removed.
	Removed bool `json:"removed,omitempty"`

	// RemovedAt is when the member has learned of that removal. Older versions do not write it.
	RemovedAt time.Time `json:"removed_at,omitzero"`
}

// openVolume returns the pod's volume with its note, the file in which the pod keeps its own state.
//
// It also cleans up the staged directories, in which earlier restores have prepared their data:
//   - If note.Points has the directory's restore point, the pod had decided to use the directory
//     but crashed before renaming it. It now becomes the data directory.
//   - Otherwise the directory is removed, unless the flags still ask for its restore point.
//
// If that fails for one directory, openVolume goes on with the others and joins the errors. After
// an error the caller must not use the volume, even if it is not nil.
func openVolume(cfg *config.Config) (v *volume, err error) {
	v = &volume{fsys: files.OS(), dir: filepath.Clean(cfg.DataDir), logDir: datadir.WALDir(cfg.DataDir, cfg.WALDir)}
	if v.note, err = files.ReadJSON[note](v.fsys, v.notePath()); err != nil {
		return nil, fmt.Errorf("read %s: %w", v.notePath(), err)
	}

	entries, err := v.fsys.ReadDir(filepath.Dir(v.dir))
	if err != nil {
		return nil, fmt.Errorf("read the volume: %w", err)
	}

	stagedPrefix := filepath.Base(v.stagedDir("")) // as in "data.staged-"
	for _, e := range entries {
		point, isStaged := strings.CutPrefix(e.Name(), stagedPrefix)
		if !isStaged {
			continue
		}
		switch {
		case v.hasSettled(point): // settle was interrupted after it had written the note
			err = errors.Join(err, v.swap(point))
		case point != cfg.Pod.RestorePoint:
			err = errors.Join(err, v.fsys.RemoveAll(v.stagedDir(point)))
		}
	}
	return v, errors.Join(err, v.cleanInbox(cfg.Pod.RestorePoint))
}

// inbox returns the place of uploaded snapshot files.
func (v *volume) inbox() snapfile.Inbox { return snapfile.Inbox{Dir: filepath.Dir(v.dir)} }

// cleanInbox removes the snapshot files that the restore of point does not need any more. The image
// has no program with which the operator could do that. While the restore needs a file, partial
// files stay, because the upload can begin as soon as the container runs.
func (v *volume) cleanInbox(point string) error {
	if id, isFile := snapfile.ParsePointID(point); isFile && !v.hasSettled(point) {
		return v.inbox().KeepOnly(id)
	}
	return v.inbox().Clear()
}

func (v *volume) notePath() string              { return v.dir + ".pod" }
func (v *volume) removedDir() string            { return v.dir + ".removed" }
func (v *volume) stagedDir(point string) string { return v.dir + ".staged-" + point }
func (v *volume) beforeDir(point string) string { return v.dir + ".before-" + point }

func (v *volume) hasData() bool                { return wal.Exist(v.fsys, v.logDir) }
func (v *volume) hasSettled(point string) bool { return slices.Contains(v.note.Points, point) }

// readCluster returns the ID of the cluster to which the data belongs, 0 if there is no data or the
// beginning of the log is damaged.
func (v *volume) readCluster() (cluster uint64) {
	// The sentinel ends the scan at the first metadata. After any other error, cluster stays 0.
	found := errors.New("found")
	_, _ = wal.Scan(v.logDir, wal.Options{Files: v.fsys}, func(r wal.Record) error {
		if r.Metadata == nil {
			return nil
		}
		cluster = r.Metadata.ClusterID
		return found
	})
	return cluster
}

// nameCluster returns the name that the record has for a cluster in this data directory.
func (v *volume) nameCluster(id uint64) string { return fmt.Sprintf("%s:%x", filepath.Base(v.dir), id) }

// update changes the note durably.
func (v *volume) update(change func(*note)) error {
	change(&v.note)
	if err := files.WriteJSON(v.fsys, v.notePath(), v.note); err != nil {
		return fmt.Errorf("write %s: %w", v.notePath(), err)
	}
	return nil
}

// moveRemoved moves the data of a removed member away.
func (v *volume) moveRemoved() error {
	if files.Exists(v.fsys, v.dir) {
		if err := v.fsys.RemoveAll(v.removedDir()); err != nil {
			return err
		}
		if err := files.RenameDurably(v.fsys, v.dir, v.removedDir()); err != nil {
			return err
		}
	}
	return v.update(func(n *note) { n.Removed, n.RemovedAt, n.ServedIn = false, time.Time{}, "" })
}

// settle carries out the pod's decision about a restore point: it keeps the data directory, or
// replaces it with the restored data or an empty directory. The decision is committed once it is in
// the note, the pod's state file. After a later crash, openVolume finishes moving the directories.
//
// recordedCluster is the cluster that the record, the Helm release's ConfigMap, names now. If
// settle replaces the data, it stores that name in note.NewerThan, so that checkCluster accepts the
// new data while the record still names the old cluster.
func (v *volume) settle(point string, decided verdict, recordedCluster string) error {
	// The staged directory is where the restore has prepared its data. If it exists once the point
	// is in note.Points, it replaces the data directory. So it gets its final form first:
	//   - takeStaged: it stays as it is, with the restored data.
	//   - startEmpty: it becomes empty.
	//   - keepData and skipPoint: it is removed, so that the present data stays.
	staged := v.stagedDir(point)
	if decided != takeStaged {
		if err := errors.Join(v.fsys.RemoveAll(staged), files.SyncParent(v.fsys, staged)); err != nil {
			return err
		}
	}
	if decided == startEmpty {
		if err := files.MkdirAllDurably(v.fsys, staged); err != nil {
			return err
		}
	}

	switch decided {
	case skipPoint: // note the point as ruled out, but not as settled: the next start decides again
		return v.update(func(n *note) { n.Used = union(n.Used, []string{point}) })
	case keepData:
		return v.update(func(n *note) { n.Points = append(n.Points, point) })
	default: // takeStaged or startEmpty
		if err := v.update(func(n *note) {
			n.Points = append(n.Points, point)
			n.NewerThan = recordedCluster
		}); err != nil {
			return err
		}
		return v.swap(point)
	}
}

// union returns the sorted texts of all lists, each one once.
func union(lists ...[]string) []string {
	return slices.Compact(slices.Sorted(slices.Values(slices.Concat(lists...))))
}

// swap makes the staged directory of a point the data directory. It retains the old one.
func (v *volume) swap(point string) error {
	if files.Exists(v.fsys, v.dir) {
		if err := files.RenameDurably(v.fsys, v.dir, v.beforeDir(point)); err != nil {
			return err
		}
	}
	return files.RenameDurably(v.fsys, v.stagedDir(point), v.dir)
}
