package member

import (
	"context"
	"errors"
	"io/fs"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/state/alarm"
	"github.com/dolmen-io/dolmen/internal/state/mvcc/retention"
)

// AlarmMarker is a file that exists while this member's quota is the cause of its NOSPACE alarm.
// The replicated state cannot tell that, because an operator may raise the same alarm. In any doubt
// the marker goes, and the alarm then stays until an operator disarms it. Any goroutine may use it.
type AlarmMarker struct {
	lg    *zap.Logger
	files files.System
	path  string

	// mark is nil without a marker. mu is held to change it and the file.
	mark atomic.Pointer[alarmMark]
	mu   sync.Mutex
}

// alarmMark is the content of an AlarmMarker.
type alarmMark struct {
	// After is the applied index before the alarm was proposed. Entries up to it concern earlier
	// alarms, and a member may apply them again after a crash.
	After uint64 `json:"after"`
}

// OpenAlarmMarker reads the marker that an earlier run may have left.
func OpenAlarmMarker(lg *zap.Logger, fsys files.System, path string) *AlarmMarker {
	mark, err := files.ReadJSON[*alarmMark](fsys, path)
	if err != nil {
		lg.Warn("ignoring an unreadable marker; a NOSPACE alarm of this member must be disarmed by hand",
			zap.String("path", path), zap.Error(err))
	}
	m := &AlarmMarker{lg: lg, files: fsys, path: path}
	m.mark.Store(mark)
	return m
}

// set writes the marker. A failure must not hold back the alarm, so it is only logged.
func (m *AlarmMarker) set(applied uint64) {
	m.mu.Lock()
	defer m.mu.Unlock()
	mark := &alarmMark{After: applied}
	m.mark.Store(mark)
	if err := files.WriteJSON(m.files, m.path, mark); err != nil {
		m.lg.Warn("could not write a marker; after a restart, the NOSPACE alarm must be disarmed by hand",
			zap.String("path", m.path), zap.Error(err))
	}
}

// removeIf removes the marker if there is one, and it meets a condition.
func (m *AlarmMarker) removeIf(condition func(*alarmMark) bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if mark := m.mark.Load(); mark == nil || !condition(mark) {
		return
	}

	m.mark.Store(nil)
	err := m.files.Remove(m.path)
	if err == nil {
		err = m.files.SyncDir(filepath.Dir(m.path))
	}
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		m.lg.Warn("could not remove the marker of a NOSPACE alarm", zap.String("path", m.path), zap.Error(err))
	}
}

// noteEndedAlarm removes the marker if a turn has ended this member's alarm. It reads the requests,
// because an operator may raise the alarm again within the same turn.
func (q *Quota) noteEndedAlarm(turn *state.ApplyResult) {
	if q.marker.mark.Load() == nil {
		return
	}
	own := alarm.Alarm{Member: q.MemberID, Type: alarm.NoSpace}
	for _, o := range turn.Outcomes {
		res, _ := o.Result.Response.(state.AlarmResponse)
		if o.Request.GetAlarm().GetAction() == pb.AlarmRequest_DEACTIVATE && slices.Contains(res.Alarms, own) {
			q.marker.removeIf(func(mark *alarmMark) bool { return o.Result.Index > mark.After })
		}
	}
}

// disownAlarm removes the marker before a snapshot, which hides who has raised the alarms in it.
func (q *Quota) disownAlarm() { q.marker.removeIf(func(*alarmMark) bool { return true }) }

// roomTime is how long the store must have room before its alarm is cleared. It keeps a writer that
// has run away from toggling the alarm.
const roomTime = time.Minute

// roomTimer measures for how long a store has had room during one alarm.
type roomTimer struct {
	mark  *alarmMark
	since time.Time
}

// observe records the present marker and room, and reports whether the alarm's cause has ended.
func (t *roomTimer) observe(now time.Time, mark *alarmMark, hasRoom bool) (hasEnded bool) {
	if !hasRoom {
		mark = nil
	}
	if mark != t.mark {
		t.mark, t.since = mark, now
	}
	return mark != nil && now.Sub(t.since) >= roomTime
}

// ClearAlarms clears the alarm that this member's quota has raised, once the store has had room for
// roomTime. It also removes a marker whose proposal has failed. It returns when ctx ends.
func (q *Quota) ClearAlarms(ctx context.Context, compactsBySize bool) error {
	var timer roomTimer
	deadline.Every(ctx, time.Second, func(time.Time) {
		mark := q.marker.mark.Load()
		hasEnded := timer.observe(time.Now(), mark, q.currentSpace().HasRoom(compactsBySize))
		if mark != nil && !q.isRaising() && (hasEnded || !q.ownAlarmRaised()) {
			q.settleAlarm(ctx, mark, hasEnded, compactsBySize)
		}
	})
	return nil
}

// settleAlarm removes a marker without an alarm, or clears the alarm if its cause has ended. After
// a failure, the next tick tries again.
func (q *Quota) settleAlarm(ctx context.Context, mark *alarmMark, hasEnded, compactsBySize bool) {
	if q.awaitPresent(ctx) != nil { // the state may be behind, as after a start
		return
	}

	space := q.currentSpace()
	switch {
	case !q.ownAlarmRaised():
		q.marker.removeIf(func(present *alarmMark) bool { return present == mark })
	case hasEnded && space.HasRoom(compactsBySize) && q.marker.mark.Load() == mark:
		if q.propose(ctx, q.alarmRequest(pb.AlarmRequest_DEACTIVATE)) == nil {
			q.Logger.Info("cleared the NOSPACE alarm, because the quota has room again",
				zap.Int64("quota-size-bytes", space.Quota), zap.Int64("live-bytes", space.Used))
		}
	}
}

// isRaising reports whether a proposal of the alarm is in flight.
func (q *Quota) isRaising() bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	return q.mu.raising != nil
}

func (q *Quota) currentSpace() retention.Space {
	v := q.State.AcquireView()
	defer v.Release()
	return q.SpaceOf(v)
}
