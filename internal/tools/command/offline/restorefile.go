package offline

import (
	"cmp"
	"context"
	"fmt"
	"strings"
	"time"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
	"github.com/dolmen-io/dolmen/internal/backup/reader"
	"github.com/dolmen-io/dolmen/internal/backup/snapfile"
	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/datadir/seed"
	"github.com/dolmen-io/dolmen/internal/etcdfile"
	"github.com/dolmen-io/dolmen/internal/tools/command"
)

// isLatest reports whether the value of --at asks for a new point ID of a file.
func isLatest(at string) bool { return strings.EqualFold(at, "latest") || strings.EqualFold(at, "now") }

// fileAt returns the value of --at for a snapshot file. It is "" if the restore has no point ID,
// because the operator has decided about the revisions in another way.
func (f *restoreFlags) fileAt() string {
	if f.keep || f.bump > 0 {
		return ""
	}
	return cmp.Or(f.source.At(), "latest")
}

// newFilePoint returns a fresh point ID for a snapshot file. The other arguments are as for
// reader.ChooseFileBump.
func newFilePoint(c *etcdfile.Contents, archived int64, now time.Time) snapfile.PointID {
	point := snapfile.PointOf(c)
	point.Bump = reader.ChooseFileBump(point.Revision, archived, now)
	return point
}

// chooseFilePoint returns the point ID for restoring a snapshot file with the contents c. at is the
// value of --at. For "latest" or "now", it makes a new ID, whose bump (the amount by which the
// restore raises the revision) depends on the time now. Any other value must be a point ID that was
// made for the same data. archived is as for reader.ChooseFileBump. After an error the
// caller must not use the returned ID.
func chooseFilePoint(c *etcdfile.Contents, at string, archived int64, now time.Time) (snapfile.PointID, error) {
	ofFile := newFilePoint(c, archived, now)
	if isLatest(at) {
		return ofFile, nil
	}

	given, ok := snapfile.ParsePointID(at)
	switch {
	case !ok:
		return given, fmt.Errorf("--at=%s is not the point ID of a snapshot file, which has only one state; "+
			"give --at=latest, or the whole ID that an earlier run printed", at)
	case !given.HasSameData(ofFile):
		return given, fmt.Errorf("--at=%s is the ID of other data, at revision %d, and this file has revision %d; "+
			"copy the same file to all machines", at, given.Revision, ofFile.Revision)
	}
	return given, nil
}

// restoreFile makes the data directory of a member from a snapshot file, or from the data directory
// of a stopped member. It prints what the member has, and how to restore the others.
func (f *restoreFlags) restoreFile(ctx context.Context, p *command.Process, m newMember, from string) error {
	start := time.Now()
	file, err := f.prepareFile(ctx, p, m, from)
	if err != nil {
		return err
	}

	// The import finds the point ID. The file is read beforehand only if no import follows, or if
	// the archive must be searched for the file's state.
	own := f.readOwnArchive(ctx, p, m) // may be nil
	var scanned *etcdfile.Contents
	if own != nil || f.dryRun || f.lacksPointID(m) {
		const verifyChecksum = false // the restore itself verifies it, unless --skip-hash-check is set
		if scanned, err = scanSnapshot(ctx, p, file, verifyChecksum); err != nil {
			return err
		}
	} else {
		warnIfOutdated(p, file) // scanSnapshot does that in the other case
	}

	// The point ID of the file decides by how much the revisions are raised. Without one,
	// --bump-revision does.
	bar := p.ProgressBar()
	o := datadir.RestoreOptions{Snapshot: file, SkipHashCheck: f.skipHash, Progress: bar.ProgressFunc()}
	id := snapfile.PointID{Bump: int64(f.bump)}
	switch {
	case f.fileAt() == "":
		f.noteFileRevisions(p)
		o.BumpRevision = id.Bump
	case scanned != nil:
		if id, err = f.findFilePoint(ctx, p, m, scanned, own); err != nil {
			return err
		}
		if f.dryRun {
			return f.writePointID(p, fmt.Sprintf("revision %d", id.Revision), id.Revision, id)
		}
		o.BumpRevision, o.Point = id.Bump, id.String()
	default:
		o.ChoosePoint = func(c *etcdfile.Contents) (_ snapfile.PointID, err error) {
			bar.Clear() // for the warnings
			id, err = f.findFilePoint(ctx, p, m, c, nil)
			return id, err
		}
	}

	accessText, withdrawn := oldAccessText, reader.Withdrawn{}
	if own != nil && file == from { // the export of a member occupies the temporary file
		if withdrawn, err = f.readWithdrawn(ctx, m, scanned, own); err != nil {
			reason, _, _ := strings.Cut(err.Error(), "\n")
			accessText = "No later revocations were read from the archive: " + reason + ".\n" + accessText
		} else {
			accessText, o.ArchiveNotes = withdrawn.Describe()+oldUsersText, seed.RevocationNotes(withdrawn)
		}
	}

	restored, err := m.restore(ctx, o)
	bar.Clear()
	if err != nil {
		return err
	}

	text := fmt.Sprintf("Restored %s to %s in %v: revision %d, %d keys, %d leases, %d users.\n",
		from, m.cfg.DataDir, time.Since(start).Round(time.Millisecond),
		restored.Revision, restored.Keys, restored.Leases, restored.Users)
	if restored.IsBeforeEtcd35() {
		text += "The file is from etcd 3.4 or earlier. Keys of its API v2 are not in it, and do not come along.\n"
	}

	// describeCluster prints the latter as the end of the sentence "restore each other member ...".
	point, howToRestoreOthers := "", "from the same file in the same way, which must print the same ID"
	if f.fileAt() != "" {
		point, howToRestoreOthers = id.String(), othersAt(id)
		text += fmt.Sprintf("Point ID: %s\n", point)
	} else {
		f.warnOfScale(p.Stderr, m, restored.Revision)
	}
	text += m.describeCluster(restored, howToRestoreOthers) + accessText
	if id.Bump == 0 { // warn that fencing tokens go back with the revisions
		text += oldTokensText + "use \"dolmen snapshot restore\", which raises the revisions by default.\n"
	}
	record := struct {
		contents
		Point   string `json:"point_id,omitempty"`
		Warning string `json:"warning"`
		Damage  string `json:"damage,omitempty"`

		Withdrawn reader.Withdrawn `json:"withdrawn_later,omitzero"`
	}{newRestoredContents(from, m.cfg.DataDir, restored), point, f.scaleWarning, f.damageWarning, withdrawn}
	return f.format.Print(p.Stdout, record, text)
}

// readWithdrawn returns the credentials that the archive a has withdrawn after the state of a file.
func (f *restoreFlags) readWithdrawn(
	ctx context.Context, m newMember, c *etcdfile.Contents, a *reader.Archive,
) (reader.Withdrawn, error) {
	scratch, path, err := f.prepareScratch(m)
	if err != nil {
		return reader.Withdrawn{}, err
	}
	return a.ReadWithdrawnAfterFile(ctx, c, scratch, path)
}

// lacksPointID reports whether the clock would decide how far the revision of a file is raised,
// although other machines must raise it equally.
func (f *restoreFlags) lacksPointID(m newMember) bool {
	return isLatest(f.fileAt()) && f.needsPointID(m)
}

// findFilePoint returns the point that --at names in a snapshot file with the contents c. It
// warns on standard error if the restored cluster may repeat revisions. If other machines need the
// same point, it refuses --at=latest with an error that names the point ID to use. After an
// error the caller must not use the returned point.
func (f *restoreFlags) findFilePoint(
	ctx context.Context, p *command.Process, m newMember, c *etcdfile.Contents, own *reader.Archive,
) (snapfile.PointID, error) {
	var archived int64
	var timelines []*archive.Timeline
	if own != nil {
		archived, timelines = own.HighestRevision(), own.Catalog.Timelines
	}
	now := time.Now()
	id, err := chooseFilePoint(c, f.fileAt(), archived, now)
	if err != nil {
		return id, err
	}
	f.warnOfScale(p.Stderr, m, id.FirstRevision())

	if f.lacksPointID(m) && !f.dryRun {
		return id, fmt.Errorf("%w: a restore raises the revision, and all members must raise it equally. %s\n"+
			"To keep the revisions of the file instead, add --keep-revisions, and restart all clients",
			errNeedsPointID, explainPointID(p, id))
	}

	if use := reader.ExplainUse(timelines, id.String(), id.FirstRevision()); use != "" {
		fresh := newFilePoint(c, archived, now)
		return id, f.requireLateFounder(ctx, p, m, use, id, fresh)
	}

	// Without an archive, nothing records earlier restores. Only the clock keeps two from using the
	// same revisions: the restored cluster begins at id.FirstRevision(), which is higher the later
	// the point ID was chosen. Warn where the clock does not guarantee unused revisions.
	switch {
	case reader.IsAheadOfClock(id.Revision, now):
		fmt.Fprintf(p.Stderr,
			"Warning: the revision of this file is too close to the time to tell two restores apart. "+
				"If the file was restored before, or its cluster wrote more than %d revisions after it, "+
				"this restore %s.\n", id.Bump, reader.RepeatsRevisions)
	case !reader.IsFresh(id.FirstRevision(), now): // the point ID was chosen long ago
		fmt.Fprintf(p.Stderr, "Warning: this point ID is old, or lacks its last digits. "+
			"If a cluster has already run from this ID or a later one, this restore %s. "+
			"For a new restore, get a fresh ID with --at=latest.\n", reader.RepeatsRevisions)
	case !isLatest(f.fileAt()): // the operator has given a point ID that was chosen recently
		fmt.Fprintln(p.Stderr, reader.UseOnceNote)
	}
	return id, nil
}

// noteFileRevisions says which revisions a restore without a point ID repeats. Nothing records
// whether a file was restored before.
func (f *restoreFlags) noteFileRevisions(p *command.Process) {
	condition := "if the cluster kept running after the file was saved"
	if f.bump > 0 {
		condition = "if a cluster has already run from a restore with a point ID, or with this --bump-revision or a higher one"
	}
	fmt.Fprintf(p.Stderr,
		"Note: %s, this restore %s. By default, \"dolmen snapshot restore\" chooses unused revisions.\n",
		condition, reader.RepeatsRevisions)
}

// prepareFile returns the path of the snapshot file to restore. from is the path that the user has
// given:
//
//   - If from is not the data of a member, it is taken to be a snapshot file and returned
//     unchanged.
//   - For the data of an etcd member, the result is the member's database.
//   - The data of a Dolmen member is exported to a temporary file in the data directory of m.
//     restoreAndClean removes that file.
//
// A member's data has no checksum, so it is refused without --skip-hash-check.
func (f *restoreFlags) prepareFile(ctx context.Context, p *command.Process, m newMember, from string) (string, error) {
	dir, isMember := findMemberData(from)
	if !isMember {
		return from, nil
	}
	if !f.skipHash {
		return "", fmt.Errorf("%s is the data of a member, which has no checksum and may lack the last writes of "+
			"its cluster; to restore it anyway, add --skip-hash-check", from)
	}

	at := datadir.NewLayout(files.OS(), dir, "")
	if !fileExists(at.Format) { // a member of etcd
		return at.EtcdDatabase, nil
	}

	scratch, file, err := f.prepareScratch(m)
	if err != nil {
		return "", err
	}
	exported, err := exportMember(ctx, files.OS(), at, scratch, file, m.cfg.MinLeaseTTL())
	if err != nil {
		return "", fmt.Errorf("read the member in %s: %w", dir, err)
	}
	if exported.damage != "" {
		f.warnOfDamage(p, exported)
	}
	return file, nil
}

// warnOfDamage says how far a member with a damaged raft log was read, and keeps the warning for a
// result in JSON.
func (f *restoreFlags) warnOfDamage(p *command.Process, exported exportedMember) {
	f.damageWarning = fmt.Sprintf("%s. The restore stops there, at revision %d, and lacks any later writes. "+
		"The original is unchanged.", exported.damage, exported.revision)
	if f.bump == 0 && f.keep {
		f.damageWarning += fmt.Sprintf(" Clients may have seen later revisions. So that none is used twice, restore "+
			"into an empty directory with --bump-revision=%d --mark-compacted.",
			reader.ChooseFileBump(exported.revision, 0, time.Now()))
	}
	fmt.Fprintln(p.Stderr, "Warning:", f.damageWarning)
}
