package server

import (
	"context"
	"errors"
	"sync/atomic"
	"time"

	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/base/slots"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/engine/engines"
	"github.com/dolmen-io/dolmen/internal/member/datacheck"
	"github.com/dolmen-io/dolmen/internal/server/selfrepair"
	"github.com/dolmen-io/dolmen/internal/server/start"
	"github.com/dolmen-io/dolmen/internal/snapshots"
	"github.com/dolmen-io/dolmen/internal/state/alarm"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// localCopy is a member's copy of the data, with the identity and the settings under which it was
// opened. It refers to no running part, and its fields never change. Parts embed it, as those of
// package member embed member.Config.
type localCopy struct {
	lg *zap.Logger

	// cfg is the configuration of the start, with the bound ports and the memory budget in use.
	cfg *config.Config

	settings *settings
	disk     disk
	storage  *storageParts
	id       start.Identity
	origin   origin

	revocations *laterRevocations

	repairer *selfrepair.Repairer // nil unless the engine has files to exchange
	copyWork *atomic.Int64        // see snapshots.Reporter.Work

	isLogDamaged atomic.Bool // see selfrepair.LogConfig
	isOutvoted   atomic.Bool // true while the member leaves; see datacheck.Config
}

// knownMembers returns the members by ascending ID. Other members request them to join, or to learn
// whether they have run before. known is false until this member has applied the log that it had at
// the start.
func (r *localCopy) knownMembers() (members []membership.Member, known bool) {
	v := r.storage.state.AcquireView()
	defer v.Release()
	members, known = r.origin.logged.Members(v)
	return r.origin.firstRun.CompleteRuns(members), known
}

// knowsUsers reports whether a starting member has the users and roles of its cluster. It has them
// if it has started with data, and has applied its log.
func (r *localCopy) knowsUsers() bool {
	_, hasApplied := r.knownMembers()
	startedWithData := r.origin.firstRun == nil || r.storage.state.Site().Following.IsEmpty
	return startedWithData && hasApplied
}

// appliedMembers returns the members according to the log entries that this member has applied.
func (r *localCopy) appliedMembers() []membership.Member {
	v := r.storage.state.AcquireView()
	defer v.Release()
	return v.Members.Members()
}

// membershipPoll is how often awaitMembership checks the state.
const membershipPoll = 10 * time.Millisecond

// awaitMembership waits until this member's own state lists it as a member. It returns false if ctx
// ends first.
//
// A joining member must wait for that before it proposes anything, because it may first receive the
// data of the cluster as a snapshot. If the snapshot contained the effect of a proposal, the member
// would never apply the entry of the proposal, and the proposal would get no answer.
func (r *localCopy) awaitMembership(ctx context.Context) bool {
	for {
		v := r.storage.state.AcquireView()
		_, known := v.Members.Member(r.id.Member)
		v.Release()
		if known {
			return true
		}

		if !deadline.Sleep(ctx, membershipPoll) {
			return false
		}
	}
}

// wasRemoved reports whether this member has applied the removal of a member.
func (r *localCopy) wasRemoved(id uint64) bool {
	v := r.storage.state.AcquireView()
	defer v.Release()
	return v.Members.Removed(id)
}

// hasUsers reports whether the cluster requires authentication.
func (r *localCopy) hasUsers() bool {
	v := r.storage.state.AcquireView()
	defer v.Release()
	return v.Auth.Enabled()
}

// alarms returns the raised alarms.
func (r *localCopy) alarms() []alarm.Alarm { return r.storage.state.Alarms().Alarms }

// isCorrupt reports whether a CORRUPT alarm names this member.
func (r *localCopy) isCorrupt() bool {
	return r.storage.state.Alarms().IsRaised(r.id.Member, alarm.Corrupt)
}

// hashKV returns the checksum of the history up to a revision, and the current revision.
func (r *localCopy) hashKV(ctx context.Context, revision int64) (datacheck.DataHash, error) {
	if revision == datacheck.AtCurrentRevision {
		slots.Widen()
	}
	return datacheck.ReadHash(ctx, r.storage.state, revision)
}

// snapshotSource returns everything needed to make a snapshot of this member: its state and engine,
// and two checks of the disk. CheckSpace fails if the disk is known to be nearly full. CheckRoom
// fails if a copy of the given size would not fit.
func (r *localCopy) snapshotSource() snapshots.Source {
	return snapshots.Source{
		Logger:   r.lg,
		State:    r.storage.state,
		Engine:   r.storage.eng,
		DataDir:  r.cfg.DataDir,
		InMemory: engines.IsInMemory(r.cfg.StorageEngine),
		CheckSpace: func() error {
			if room, err := r.disk.Space(); err == nil && room.DataLow {
				return errors.New("the disk of the data directory is nearly full")
			}
			return nil
		},
		CheckRoom: func(recordBytes int64) error {
			if err := r.checkFiles(); err != nil {
				return err
			}
			return datadir.CheckRoom(files.OS(), memberDirectory(r.cfg), recordBytes)
		},
	}
}
