package datadir

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"path/filepath"
	"strings"

	"github.com/dolmen-io/dolmen/internal/base/files"
)

// The data directory:
//
//	<data-dir>/member/FORMAT     what wrote the directory, and in which format
//	<data-dir>/member/LOCK       held while a member runs
//	<data-dir>/member/PROGRESS   how far the raft log has come, and whether a member runs: see copied.go
//	<data-dir>/member/FORCED     whether --force-new-cluster took effect: see ForceRecord
//	<data-dir>/member/MOVED      the --new-peer-urls that the cluster has stored: see start.Move
//	<data-dir>/member/FIRSTRUN   the member began without data, and the cluster has not confirmed yet that it never ran: see FirstRun
//	<data-dir>/member/FOUNDING   what the member knew of its cluster before it had a raft log: see start.Candidate
//	<data-dir>/member/RESTORED   a restore has made the directory: see RestoreRecord
//	<data-dir>/member/OUTVOTED   a majority of the voters had other data: see RecordOutvoted
//	<data-dir>/member/NOSPACE    the member's own quota has raised its alarm: see member.AlarmMarker
//	<data-dir>/member/SETTINGS   the settings with which the log is applied: see LogSettings
//	<data-dir>/member/TLS        which ports the member has served with TLS: see TLSRecord
//	<data-dir>/member/QUOTA      the member's quota, and about how much it stores: see QuotaFile
//	<data-dir>/member/AUDIT      the last line of the audit log: see audit.Saved
//	<data-dir>/member/PASSWORD   a command waits for a new password of root: see PasswordRequest
//	<data-dir>/member/TIMES      which revision was current at which time: see package history
//	<data-dir>/member/WRITERS    which user wrote which revision: see package history
//	<data-dir>/member/STANDBYS   the last reports of standbys: see package standby
//	<data-dir>/member/VOTERS     the other voters, from which a repair fetches its files: see Voters
//	<data-dir>/member/REPAIRS    damage to the engine, its repairs, and the position of the scrub: see Repairs
//	<data-dir>/member/engine/    the engine's files, or engine.<index>/ since a snapshot of another member replaced them
//	<data-dir>/member/engine.index, or engine.<index>.index   the key index at some revision, for a faster start
//	<data-dir>/member/export/, received/   files that are being sent or received
//	<data-dir>/member/incoming/  the files of another member's engine, while they are fetched: see incoming.go
//	<data-dir>/member/damaged/   the engine that a repair has replaced, until the member serves: see exchange.go
//	<data-dir>/member/backup/    entries that wait for the continuous backup, and the state of the backup
//	<data-dir>/member/wal/       the raft log, in etcd's format (elsewhere with --wal-dir), with the file ID: see log.go
const (
	formatFile = "FORMAT"
	lockFile   = "LOCK"
	engineDir  = "engine"
	exportDir  = "export"
	backupDir  = "backup"
	walDir     = "wal"

	progressFile = "PROGRESS"

	// forcedFile holds a [ForceRecord].
	forcedFile = "FORCED"

	// firstRunFile holds a [FirstRun].
	firstRunFile = "FIRSTRUN"

	foundingFile = "FOUNDING"
	outvotedFile = "OUTVOTED"

	// restoredFile holds a [RestoreRecord].
	restoredFile = "RESTORED"

	// settingsFile holds [LogSettings].
	settingsFile = "SETTINGS"

	// tlsFile holds a [TLSRecord].
	tlsFile = "TLS"

	// votersFile holds [Voters], and repairsFile holds [Repairs]. A member can do without them.
	votersFile  = "VOTERS"
	repairsFile = "REPAIRS"

	incomingDir = "incoming"
	damagedDir  = "damaged"

	// MovedFile is written by package start. A member can do without it.
	MovedFile = "MOVED"

	// NoSpaceFile is written by package member. A member can do without it.
	NoSpaceFile = "NOSPACE"

	// QuotaFile is written by package server, for check-config. A member can do without it.
	QuotaFile = "QUOTA"

	// AuditFile is written by package audit. A member can do without it.
	AuditFile = "AUDIT"

	// TimesFile is written by package history. A member can do without it.
	TimesFile = "TIMES"

	// WritersFile is written by package history. A member can do without it.
	WritersFile = "WRITERS"

	// StandbysFile is written by package standby. A member can do without it.
	StandbysFile = "STANDBYS"

	// ReceivedDir holds snapshots of other members while they arrive. The next start removes it.
	ReceivedDir = "received"

	// formatVersion is increased by each change after which older versions cannot read the
	// directory.
	formatVersion = siteFormat

	// siteFormat is written once the cluster is one of two sites. Older versions would accept
	// writes at a standby.
	siteFormat = 3

	// stagedFormat names the directory of the engine.
	stagedFormat = 2

	// firstFormat is written as long as the engine is in member/engine. Older versions can read
	// such a directory.
	firstFormat = 1

	// product is the name of this program in the FORMAT file.
	product = "dolmen"
)

// MemberDir returns the directory of the member in a data directory.
func MemberDir(dataDir string) string { return filepath.Join(dataDir, "member") }

// FoundingPath returns the path of the start.Candidate in the directory of a member.
func FoundingPath(dir string) string { return filepath.Join(dir, foundingFile) }

// WALDir returns the directory of the raft log. log is that directory if it is outside the data
// directory, otherwise empty.
func WALDir(dataDir, log string) string {
	if log != "" {
		return log
	}
	return filepath.Join(MemberDir(dataDir), walDir)
}

// ExportDir returns the directory for files that are being sent. The next start removes it.
func ExportDir(dataDir string) string { return filepath.Join(MemberDir(dataDir), exportDir) }

// BackupDir returns the directory for entries that wait for the continuous backup.
func BackupDir(dataDir string) string { return filepath.Join(MemberDir(dataDir), backupDir) }

// Layout has the paths of the parts of a data directory. Some of them may not exist.
type Layout struct {
	Member string // the directory of the member
	Format string // the file that says which program wrote the directory
	Lock   string // the file that a running member has locked
	Engine string // the directory of the engine
	WAL    string // the directory of the raft log

	// Imported is the directory that becomes Engine when an etcd directory is converted.
	Imported string

	// EtcdDatabase is the database file of an etcd member.
	EtcdDatabase string
}

// NewLayout returns the layout of a data directory. logDir is the directory of the raft log if that
// is outside the data directory, otherwise empty. Layout.Engine is the directory that the FORMAT
// file names, or the default one if that file is unreadable or names no valid directory.
func NewLayout(fsys files.System, dataDir, logDir string) Layout {
	member := MemberDir(dataDir)
	engineName := engineDir
	if f, err := ReadFormat(fsys, filepath.Join(member, formatFile)); err == nil {
		if name, err := engineDirOf(f); err == nil {
			engineName = name
		}
	}

	return Layout{
		Member:       member,
		Format:       filepath.Join(member, formatFile),
		Lock:         filepath.Join(member, lockFile),
		Engine:       filepath.Join(member, engineName),
		Imported:     filepath.Join(member, importDir),
		WAL:          WALDir(dataDir, logDir),
		EtcdDatabase: filepath.Join(member, etcdDatabase),
	}
}

// Format is the content of the FORMAT file.
type Format struct {
	Product string `json:"product"`
	Format  int    `json:"format"`
	Engine  string `json:"engine"`

	// Directory is the name of the engine's directory. It is empty for member/engine, which a
	// member uses until it receives a snapshot.
	Directory string `json:"directory,omitempty"`

	// Log is the identity of the raft log that belongs to the data, empty if there is none yet.
	Log string `json:"log,omitempty"`

	// Progress says that there is a file PROGRESS.
	Progress bool `json:"progress,omitempty"`

	// ConvertedAt is the index up to which the engine has got its data from etcd's database.
	ConvertedAt uint64 `json:"taken_over_at,omitempty"`
}

// ReadFormat reads the FORMAT file. Errors: ErrForeign if another program or a newer version wrote
// it, and those of the file system. For a newer version it also returns the content.
func ReadFormat(fsys files.System, path string) (Format, error) {
	b, err := files.ReadFile(fsys, path)
	if err != nil {
		return Format{}, fmt.Errorf("read the format of the data directory: %w", err)
	}

	var got Format
	switch err := json.Unmarshal(b, &got); {
	case err != nil || got.Product != product:
		return Format{}, fmt.Errorf("%w: %s was not written by dolmen; it contains %.80q", ErrForeign, path, b)
	case got.Format > formatVersion:
		return got, fmt.Errorf(
			"%w: %s has format %d, but this version supports formats up to %d; start the version that wrote it, or a newer one",
			ErrForeign, path, got.Format, formatVersion)
	}
	return got, nil
}

// loadFormat sets d.format to the content of the FORMAT file. In a new directory it writes the
// file. It returns ErrMismatch if the directory belongs to another engine than d.Engine.
func (d *Directory) loadFormat() error {
	got, err := ReadFormat(d.Files, d.memberPath(formatFile))
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return d.writeFormat(Format{Product: product, Format: firstFormat, Engine: d.Engine})
	case err != nil:
		return err
	}
	if err := d.checkEngine(got); err != nil {
		return err
	}

	// Refuse an invalid name of the engine's directory now. Later uses of d.format trust it.
	if _, err := engineDirOf(got); err != nil {
		return err
	}
	d.format = got
	return nil
}

// checkEngine returns ErrMismatch if another engine has written the data.
func (d *Directory) checkEngine(stored Format) error {
	if stored.Engine == d.Engine {
		return nil
	}
	return fmt.Errorf("%w: %s was written by the %s engine; start with --storage-engine=%s",
		ErrMismatch, d.memberDir, stored.Engine, stored.Engine)
}

// engineDirName returns the name of the engine's directory. Any goroutine may call it.
func (d *Directory) engineDirName() string {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.format.Directory == "" {
		return engineDir
	}
	return d.format.Directory
}

// MarkAsSite makes versions that know no sites refuse the directory. Only the applier may call it.
func (d *Directory) MarkAsSite() error {
	if d.format.Format >= siteFormat {
		return nil
	}
	f := d.format
	f.Format = siteFormat
	return d.writeFormat(f)
}

// writeFormat replaces the FORMAT file, and sets d.format. A crash leaves the old or the new file.
func (d *Directory) writeFormat(f Format) error {
	f.ConvertedAt = max(f.ConvertedAt, d.importedIndex)
	name := formatFile
	if d.IsConversionPending() {
		name = convertedFile
	}
	if err := files.WriteJSON(d.Files, d.memberPath(name), f); err != nil {
		return fmt.Errorf("write the format of the data directory: %w", err)
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	d.format = f
	return nil
}

// indexSuffix follows the name of an engine's directory in the name of its key index.
const indexSuffix = ".index"

// IndexFile returns the path of the file for the key index of the engine in use. Any goroutine may
// call it.
func (d *Directory) IndexFile() string { return d.memberPath(d.engineDirName()) + indexSuffix }

// OpenIndex opens the file of a key index, and returns it as a File, which the caller closes, and
// as a reader of all its bytes. Both results are nil if there is no file.
func OpenIndex(fsys files.System, path string) (files.File, *io.SectionReader, error) {
	file, err := files.Open(fsys, path)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil, nil
	}
	if err != nil {
		return nil, nil, err
	}

	info, err := file.Stat()
	if err != nil {
		return nil, nil, errors.Join(err, file.Close())
	}
	return file, io.NewSectionReader(file, 0, info.Size()), nil
}

// engineOfKeyIndex returns the name of the engine's directory to which a key index belongs. ok is
// false unless name is that of a key index, or of its temporary file.
func engineOfKeyIndex(name string) (engine string, ok bool) {
	for _, suffix := range []string{indexSuffix, indexSuffix + ".tmp"} {
		if engine, ok := strings.CutSuffix(name, suffix); ok && engine != "" {
			return engine, true
		}
	}
	return "", false
}

// HoldsMember reports whether Dolmen or etcd has used a data directory.
func HoldsMember(dir string) bool {
	fsys := files.OS()
	at := NewLayout(fsys, dir, "")
	_, formatErr := fsys.Stat(at.Format)
	_, databaseErr := fsys.Stat(at.EtcdDatabase)
	return formatErr == nil || databaseErr == nil
}
