package datadir

import (
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"
	"time"

	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// RestoreRecord is the content of the RESTORED file. It describes the restore that has made the
// directory of a member.
type RestoreRecord struct {
	Time time.Time `json:"time"`

	// Snapshot is the path of the snapshot, empty after a restore from an archive.
	Snapshot string `json:"snapshot,omitempty"`

	// Point is as in RestoreOptions.
	Point string `json:"point,omitempty"`

	Revision int64 `json:"revision"`
}

// ReadRestoreRecord returns the record in the directory of a member, zero if there is none.
func ReadRestoreRecord(fsys files.System, dir string) (RestoreRecord, error) {
	return files.ReadJSON[RestoreRecord](fsys, filepath.Join(dir, restoredFile))
}

// FirstRun is the content of the FIRSTRUN file. A member that begins without data, in a cluster
// with others, is either new or has lost its data. It must not take part in the cluster until the
// other members have confirmed that it never ran.
//
// The file is written before the raft log is created, and removed after the confirmation. If the
// member stops before that, the file makes the next start ask the other members again.
type FirstRun struct {
	// Members are the members of the cluster that were known when the log was created.
	Members []membership.Member `json:"members"`
}

// FirstRunPath returns the path of the record in the directory of a member.
func FirstRunPath(dir string) string { return filepath.Join(dir, firstRunFile) }

// ReadFirstRun returns the record, or one without members if there is no file.
func ReadFirstRun(fsys files.System, dir string) (FirstRun, error) {
	r, err := files.ReadJSON[FirstRun](fsys, FirstRunPath(dir))
	if err != nil {
		return r, fmt.Errorf("read whether this is the first run of the member: %w", err)
	}
	return r, nil
}

// Write makes the record durable.
func (r FirstRun) Write(fsys files.System, dir string) error {
	if err := files.WriteJSON(fsys, FirstRunPath(dir), r); err != nil {
		return fmt.Errorf("record that this is the first run of the member: %w", err)
	}
	return nil
}

// RemoveFirstRun removes the record durably, if there is one.
func RemoveFirstRun(fsys files.System, dir string) error {
	err := fsys.Remove(FirstRunPath(dir))
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err := errors.Join(err, fsys.SyncDir(dir)); err != nil {
		return fmt.Errorf("record that the member has run: %w", err)
	}
	return nil
}

// TLSRecord is the content of the TLS file. It says which ports the member itself has served with
// TLS, so that a start that lacks the settings for it does not open them. Releases up to 1.3 ignore
// the file, and 1.4 knows only Clients and Peers.
type TLSRecord struct {
	Clients bool `json:"clients"`
	Peers   bool `json:"peers"`

	// ClientCertificates and PeerCertificates are true if the port has demanded certificates.
	ClientCertificates bool `json:"client_certificates,omitempty"`
	PeerCertificates   bool `json:"peer_certificates,omitempty"`

	// Checks has the flags of further certificate checks, separated by commas.
	Checks string `json:"checks,omitempty"`

	// RootPassword is true if the last start has applied a configured password of root.
	RootPassword bool `json:"root_password,omitempty"`

	// NeverOpen is true if the member is known never to have served other machines without TLS.
	NeverOpen bool `json:"never_open,omitempty"`

	Recorders
}

// Recorders says in which ways a member records what happens. Releases up to 1.5 ignore it.
type Recorders struct {
	Backup bool `json:"backup,omitempty"`

	// Audit is true if the audit log records any request, AuditLevel if its level is not "none",
	// and AuditFile if it goes to a file.
	Audit      bool `json:"audit,omitempty"`
	AuditLevel bool `json:"audit_level,omitempty"`
	AuditFile  bool `json:"audit_file,omitempty"`

	// AuditRules is true if only rules record requests, beside a level that is written as "none".
	AuditRules bool `json:"audit_rules,omitempty"`

	// AuditRetention is that of the last run with a file as its audit log. If it has replaced a
	// longer one, LongerRetention counts until LongerUntil, in Unix seconds. Releases up to 1.6
	// write none of these.
	AuditRetention  AuditRetention `json:"audit_retention,omitzero"`
	LongerRetention AuditRetention `json:"audit_longer,omitzero"`
	LongerUntil     int64          `json:"audit_longer_until,omitempty"`
}

// AuditRetention has the settings that decide when an old file of the audit log is deleted.
type AuditRetention struct {
	IsKnown    bool          `json:"known"`
	MaxAge     uint          `json:"max_age"`
	MaxBackups uint          `json:"max_backups"`
	Keep       time.Duration `json:"keep"`
}

// ReadTLSRecord returns the record in the directory of a member, zero if there is none.
func ReadTLSRecord(fsys files.System, dir string) (TLSRecord, error) {
	path := filepath.Join(dir, tlsFile)
	r, err := files.ReadJSON[TLSRecord](fsys, path)
	if err != nil {
		return r, fmt.Errorf("read from %s whether the member has had TLS: %w", path, err)
	}
	return r, nil
}

// Write makes the record durable.
func (r TLSRecord) Write(fsys files.System, dir string) error {
	if err := files.WriteJSON(fsys, filepath.Join(dir, tlsFile), r); err != nil {
		return fmt.Errorf("record whether the member has TLS: %w", err)
	}
	return nil
}

// ErrOutvoted says that a majority of the voters has other data than a member. The text begins with
// etcd's.
var ErrOutvoted = errors.New("found data inconsistency with peers: a majority of the voters has other data")

// RecordOutvoted records durably that a majority contradicts the data in the directory of a member.
// It returns ErrOutvoted, also if that fails.
func RecordOutvoted(fsys files.System, dir string, now time.Time) error {
	if err := files.WriteJSON(fsys, filepath.Join(dir, outvotedFile), map[string]time.Time{"time": now}); err != nil {
		return fmt.Errorf("%w, so replace this member; record that: %w", ErrOutvoted, err)
	}
	return newOutvotedError(dir)
}

// CheckNotOutvoted returns ErrOutvoted after RecordOutvoted. Only an operator removes the record or
// the data, because two wrong members can outvote the sound one.
func CheckNotOutvoted(fsys files.System, dir string) error {
	if files.Exists(fsys, filepath.Join(dir, outvotedFile)) {
		return newOutvotedError(dir)
	}
	return nil
}

func newOutvotedError(dir string) error {
	return fmt.Errorf("%w than %s; move the data directory away and keep it, and replace the member as "+
		"`dolmen status` says. Only if this is the last copy, or the right one, remove the file %s; "+
		"then restore from the directory, or stop all other members and start with --force-new-cluster. "+
		"Both lose the writes since this member left. A backup has the majority's data, so with one "+
		"the start also needs --accept-data-loss",
		ErrOutvoted, dir, filepath.Join(dir, outvotedFile))
}
