// Package auditevents opens the audit log of a member, and records the events of the member itself
// in it: starts and stops, new settings, changes of members, and snapshots. The services record
// requests.
package auditevents

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/types"
	"go.etcd.io/raft/v3/raftpb"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/audit"
	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/base/release"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/config/live"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/state/confchange"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// auditCloseTimeout is the timeout for writing the last lines of the audit log when the member
// stops.
const auditCloseTimeout = 2 * time.Second

// Config gives a Recorder access to a member.
type Config struct {
	Logger              *zap.Logger
	Flags               *config.Config
	Live                *live.Current
	ClusterID, MemberID uint64
	State               *state.State
	Files               files.System
	RequestTimeout      time.Duration
	IsForced            bool // this start has obeyed --force-new-cluster
	Had                 datadir.Recorders

	// Fail stops the member because of an error.
	Fail func(error)

	// SharedSettings returns a new map with the settings that must be equal on all members.
	SharedSettings func() protocol.Settings
}

// Recorder records the events of the member itself in Log.
type Recorder struct {
	Config
	Log *audit.Log
}

// Open opens the audit log and records the start of the member. A restore or a
// --force-new-cluster gets a line of its own, ahead of that of the start. If auditing is off, the
// start is recorded only if the previous run was audited; see reportAuditTurnedOff.
//
// Open only queues these lines and does not wait until they are written. A member with a full
// disk must still start, because it can vote.
func Open(c Config) (*Recorder, error) {
	cfg, longer := &c.Flags.Audit, c.Had.LongerRetention
	file := audit.File{
		Path:       cfg.Path,
		MaxSize:    int(cfg.MaxSize),
		MaxAge:     int(cfg.MaxAge),
		MaxBackups: int(cfg.MaxBackups),
		Keep:       cfg.Keep,

		Longer:      &audit.File{MaxAge: int(longer.MaxAge), MaxBackups: int(longer.MaxBackups), Keep: longer.Keep},
		LongerUntil: time.Unix(c.Had.LongerUntil, 0),
	}
	if cfg.Path == config.AuditStdout {
		file.Path = "" // the log then writes to Out
	}
	log := audit.New(audit.Config{
		Rules:     func() *audit.Rules { return c.Live.Load().Audit },
		Block:     cfg.Policy == config.AuditBlock,
		NoSync:    c.Flags.UnsafeNoFsync,
		MaxWait:   c.RequestTimeout,
		File:      file,
		Out:       os.Stdout,
		Fail:      c.Fail,
		Member:    c.MemberID,
		Logger:    c.Logger,
		Files:     c.Files,
		SavedPath: filepath.Join(datadir.MemberDir(c.Flags.DataDir), datadir.AuditFile),
	})
	a := &Recorder{Config: c, Log: log}

	if log.Off() {
		a.reportAuditTurnedOff(file.Path)
		return a, nil
	}

	if err := log.CheckWritable(); err != nil {
		return nil, errors.Join(err, log.Close(context.Background())) // the log has no lines to wait for
	}
	a.recordRestore()
	if c.IsForced {
		log.Append(audit.NewEvent(audit.Forced, a.positionDetails()))
	}
	log.Append(a.startEvent())
	return a, nil
}

// reportAuditTurnedOff warns and records the start if the previous run had auditing on. The caller
// has found that this run has it off. path is the file of the audit log, "" for standard output.
func (a *Recorder) reportAuditTurnedOff(path string) {
	log := a.Log
	previous := log.Saved()
	neverWritten := previous.Head == ""
	if neverWritten || previous.Off {
		return
	}

	a.Logger.Warn("this member records no audit log, although it did in an earlier run",
		zap.String("head", previous.Head))
	if previous.Path == path { // a line in another place would leave a gap in the chain
		log.Append(a.startEvent())
	}
}

// positionDetails returns the cluster ID and the current revision of this member.
func (a *Recorder) positionDetails() audit.Details {
	revision, _ := a.State.Revisions()
	return audit.Details{"cluster": types.ID(a.ClusterID).String(), "revision": revision}
}

// startEvent returns the record of this start, with the position, the version and the shared
// settings that are not empty.
func (a *Recorder) startEvent() *audit.Record {
	settings := a.SharedSettings()
	maps.DeleteFunc(settings, func(_, value string) bool { return value == "" })
	settings["audit-level"], settings["audit-policy"] = a.Flags.Audit.Level, a.Flags.Audit.Policy

	details := a.positionDetails()
	details["name"], details["version"] = a.Flags.Name, release.Version()
	details["settings"] = settings
	return audit.NewEvent(audit.Started, details)
}

// recordRestore records the restore that created the data directory, unless an earlier run has
// recorded it.
func (a *Recorder) recordRestore() {
	// A restored member records the restore before any other event. So there is nothing to do if it
	// has written any line with this data directory, in this run or an earlier one.
	if a.Log.Head() != "" {
		return
	}

	r, err := datadir.ReadRestoreRecord(a.Files, datadir.MemberDir(a.Flags.DataDir))
	if err == nil && r.Time.IsZero() { // no restore has created the directory
		return
	}

	// If the restore record cannot be read, the event is still logged, with the error.
	event := audit.NewEvent(audit.Restored, audit.Details{
		"at": r.Time, "snapshot": r.Snapshot, "point": r.Point, "revision": r.Revision,
		"cluster": types.ID(a.ClusterID).String(),
	})
	if err != nil {
		event.Error = err.Error()
	}
	a.Log.Append(event)
}

// Close records the stop and closes the audit log. failed is true if an error stops the member.
func (a *Recorder) Close(failed bool) {
	log := a.Log
	if !log.Off() {
		details := a.positionDetails()
		details["failed"] = failed
		log.Append(audit.NewEvent(audit.Stopped, details))
	}

	ctx, cancel := context.WithTimeout(context.Background(), auditCloseTimeout)
	defer cancel()
	if err := log.Close(ctx); err != nil {
		a.Logger.Warn("could not close the audit log", zap.Error(err))
	}
}

// RecordReload records which settings a reload changes, before they take effect. cfg is the
// configuration that follows previous, and rules are its audit rules. After an error the caller
// must keep the old settings.
func (a *Recorder) RecordReload(previous, cfg *config.Config, rules *audit.Rules) error {
	log, changes := a.Log, audit.Details{}
	for _, c := range previous.LiveChanges(cfg) {
		changes[c.Key] = audit.Details{"from": c.From, "to": c.To}
	}
	if len(changes) == 0 {
		return nil
	}
	if log.Off() && rules.Off() { // auditing is off, and stays off
		return nil
	}

	// If the new rules turn auditing on, prepare the log as a start with auditing does.
	if log.Off() {
		if err := log.CheckWritable(); err != nil {
			return err
		}
		a.recordRestore()
	}

	event := audit.NewEvent(audit.SettingsChanged, changes)
	if err := log.WriteBefore(context.Background(), event); err != nil {
		return fmt.Errorf("%w, and --audit-policy=block allows no change of settings without a line; "+
			"free some space for it and send SIGHUP, or restart the member", err)
	}
	return nil
}

// RecordMemberChanges records the accepted membership changes among the entries of a turn. changes
// has one element for each entry with a membership change, in the same order.
//
// Every member records a change. The member that received the request for it also records that
// request, in a separate line.
func (a *Recorder) RecordMemberChanges(entries []*raftpb.Entry, changes []confchange.Change) {
	if a.Log.Off() {
		return
	}

	// A change does not have its log index, so pair it with its entry. Each such entry has a
	// change, so the test of len(changes) is only a safeguard.
	for _, e := range entries {
		if e.GetType() != raftpb.EntryConfChange || len(changes) == 0 {
			continue
		}
		cc := changes[0]
		changes = changes[1:]

		// The state has parsed the same bytes, and an error there would have stopped the member. So
		// err is nil here.
		change, err := membership.ParseChange(membership.ChangeKind(cc.GetType()), cc.GetNodeId(), cc.GetContext())
		if err == nil && !cc.Rejected {
			a.Log.Append(memberEvent(change, e.GetIndex()))
		}
	}
}

// memberEvent describes a membership change at an index of the raft log.
func memberEvent(c membership.Change, index uint64) *audit.Record {
	details := audit.Details{"id": types.ID(c.ID).String(), "index": index}
	switch {
	case c.Kind == membership.RemoveNode:
		return audit.NewEvent(audit.MemberRemoved, details)
	case c.Promote:
		return audit.NewEvent(audit.MemberPromoted, details)
	}

	details["urls"] = c.Member.PeerURLs
	if c.Kind == membership.UpdateNode {
		return audit.NewEvent(audit.MemberUpdated, details)
	}
	details["learner"] = c.Kind == membership.AddLearnerNode
	return audit.NewEvent(audit.MemberAdded, details)
}

// RecordSentSnapshot implements snapshots.SenderConfig.RecordExport.
func (a *Recorder) RecordSentSnapshot(ctx context.Context, to membership.Member, index uint64) error {
	if a.Log.Off() {
		return nil
	}
	details := audit.Details{"id": types.ID(to.ID).String(), "urls": to.OriginalPeerURLs(), "index": index}
	return a.Log.WriteBefore(ctx, audit.NewEvent(audit.SnapshotSent, details))
}

// RecordReceivedSnapshot records that a snapshot has replaced the data. The line lists the members,
// because this member never applies the changes that the snapshot covers.
func (a *Recorder) RecordReceivedSnapshot(v *state.View) {
	if a.Log.Off() {
		return
	}
	members := map[string][]string{}
	for _, other := range v.Members.Members() {
		members[types.ID(other.ID).String()] = other.PeerURLs
	}
	a.Log.Append(audit.NewEvent(audit.SnapshotReceived, audit.Details{
		"index": v.Applied.Index, "revision": v.KV.CurrentRevision(), "members": members,
	}))
}

// RecordRepair records that the files of another member have replaced a damaged engine.
func (a *Recorder) RecordRepair(r datadir.Repaired) {
	if a.Log.Off() {
		return
	}
	a.Log.Append(audit.NewEvent(audit.EngineRepaired, audit.Details{
		"time": r.Time.UTC().Format(time.RFC3339), "damage": r.Reason, "source": types.ID(r.Source).String(),
		"index": r.Index,
	}))
}
