package sim

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"go.etcd.io/raft/v3/raftpb"

	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/testkit/clientcheck"
	"github.com/dolmen-io/dolmen/internal/testkit/sim/check"
	"github.com/dolmen-io/dolmen/internal/watch"
)

// checks are all checkers. The world reports to them the actions of every member and the responses
// to every client.
type checks struct {
	log        *check.CommittedLog
	memberLogs *check.MemberLogs
	revisions  *check.Revisions
	contents   *check.Contents
	leases     *check.Leases
	responses  responseChecker
	repair     repairChecker
	applyIndex uint64 // the newest that any member has applied
}

func newChecks(w *world) checks {
	return checks{
		log:        check.NewCommittedLog(w.reportViolation),
		memberLogs: check.NewMemberLogs(w.reportViolation),
		revisions:  check.NewRevisions(w.reportViolation),
		contents:   check.NewContents(w.reportViolation),
		leases:     check.NewLeases(w.reportViolation),
		responses:  responseChecker{world: w, written: map[string][]string{}},
		repair:     repairChecker{world: w},
	}
}

// reportIfAny reports a violation that internal/testkit/clientcheck has found, if there is one.
func (w *world) reportIfAny(v *clientcheck.Violation) {
	if v != nil {
		w.reportViolation(v.Rule, "%s", v.Text)
	}
}

// checkSent checks a message that a member sends.
func (w *world) checkSent(m *simMember, msg *raftpb.Message) {
	w.log.CheckSent(&m.who, msg)
	switch msg.GetType() {
	case raftpb.MsgVote, raftpb.MsgPreVote:
	default:
		return
	}
	// A member whose disk hangs could not record that it leads. A write of two messages may be
	// found slow one tick late: the second was handed over after the first.
	if silent := m.ticks - m.writingSince; m.writing && m.appending && silent > electionTicks+1 {
		w.reportViolation("stall", "%s asks %x for its vote, and its disk has not come back from a write for %d ticks",
			m.name, msg.GetTo(), silent)
	}
}

// checkLeader is called after each turn of a leader.
func (w *world) checkLeader(m *simMember, term uint64) {
	if w.log.CheckLeader(&m.who, term) {
		w.result.Leaders++
		w.tracef("%s leads term %d", m.name, term)
	}
}

// checkApplied checks what a member has applied in a turn.
func (w *world) checkApplied(m *simMember, turn *state.ApplyResult) {
	w.result.Expired += w.leases.CheckApplied(turn, w.now)
	if err := w.revisions.CheckApplied(&m.who, m.state, m.revision, turn); err != nil {
		m.reportFailure("read events", err)
	}
	if turn.View.Applied.Index > w.applyIndex {
		w.applyIndex = turn.View.Applied.Index
		w.repair.checkMembers(turn.View.Members)
	}
	w.tracef("%s applies up to %d", m.name, turn.View.Applied.Index)
}

// checkContents checks the content of a member's engine. Until a member has removed what a
// compaction leaves to remove, its content is its own.
func (w *world) checkContents(m *simMember) {
	if !m.state.RemovalDue() {
		w.contents.CheckMember(&m.who, m.state.Applied().Index, m.eng.sum)
	}
}

// promisedUntil returns the time until which a lease lives at least, by the fastest clock, if a
// member has answered so to a client that asked at a time.
func promisedUntil(asked time.Duration, ttl int64) time.Duration {
	return asked + time.Duration(ttl)*time.Second*100/(100+maxSkew)
}

// runFinalChecks checks what can be known at the end only.
func (w *world) runFinalChecks() {
	if w.failure != nil {
		return
	}
	for _, m := range w.presentMembers() {
		w.contents.CheckFinal(&m.who, m.eng.Engine, m.eng.sum, m.state)
	}
	w.responses.checkAllAgain()
	for _, x := range w.watches {
		x.checkComplete()
	}
}

// Failure is a violation that a checker has found. The same options lead to the same failure.
type Failure struct {
	Seed    uint64
	Step    uint64        // how many events had happened
	At      time.Duration // simulated time
	Checker string
	Text    string
	Trace   []string // the newest lines
}

// Error implements error.
func (f *Failure) Error() string {
	return fmt.Sprintf("seed %d, step %d, at %v: %s: %s\n  %s", f.Seed, f.Step, f.At, f.Checker, f.Text,
		strings.Join(f.Trace, "\n  "))
}

// traceLines is how much of a trace a failure shows.
const traceLines = 60

// trace is the list of events of a run, one line for each. The newest lines are always there, all
// of them only if asked for.
type trace struct {
	all    bool
	lines  []string
	digest uint64
}

func (t *trace) addLine(line string) {
	t.digest = check.PairSum([]byte(line), nil) + t.digest*1099511628211
	if !t.all && len(t.lines) >= 2*traceLines {
		t.lines = append(t.lines[:0], t.lines[traceLines:]...)
	}
	t.lines = append(t.lines, line)
}

func (t *trace) newestLines() []string { return t.lines[max(0, len(t.lines)-traceLines):] }

// tracef puts a line into the trace.
func (w *world) tracef(format string, args ...any) {
	w.addLine(fmt.Sprintf("%d %v ", w.step, w.now) + fmt.Sprintf(format, args...))
}

// reportViolation ends the run: the first violation counts.
func (w *world) reportViolation(checker, format string, args ...any) {
	if w.failure != nil || slices.Contains(w.options.bugs.without, checker) {
		return
	}
	w.failure = &Failure{Seed: w.seed, Step: w.step, At: w.now, Checker: checker, Text: fmt.Sprintf(format, args...),
		Trace: append([]string(nil), w.newestLines()...)}
}

const watcherCount = 3

// watcher is a client that watches a range. When its member stops, it continues at another one from
// the revision after its last event or progress response. It checks that it gets every event of its
// range once and in order, as the history has them.
type watcher struct {
	*world
	number  int
	prefix  string
	next    int64 // the lowest revision that it was not given
	checked int   // index into the history of the first event that it may still be given
	polls   int
	at      *simMember
	stream  *watch.Stream
}

func (w *world) startWatchers() {
	for i := range watcherCount {
		x := &watcher{world: w, number: i, prefix: []string{"data/", "lease/", ""}[i%3], next: 2}
		w.watches = append(w.watches, x)
		w.afterFunc(w.randomDuration(0, time.Second), x.poll)
	}
}

// dropStream forgets the stream, because the member is gone.
func (w *watcher) dropStream() { w.stream, w.at = nil, nil }

// poll reads the events that have arrived, and now and then moves to another member.
func (w *watcher) poll() {
	w.afterFunc(w.randomDuration(time.Millisecond, 50*time.Millisecond), w.poll)
	if w.stream != nil && w.chance(1) && !w.quiescing {
		w.closeStream()
	}
	if w.stream == nil {
		w.resumeWatch()
		return
	}
	if w.now < w.at.paused {
		return
	}
	w.causeProgress()
	for w.failure == nil && w.stream != nil {
		r, err := w.stream.Next(&oneRound{reads: true})
		switch {
		case errors.Is(err, context.Canceled):
			return
		case err != nil:
			w.reportViolation("failure", "%s ends a watch: %v", w.at.name, err)
			return
		}
		w.checkWatchResponse(r)
	}
}

// causeProgress makes the member report progress in some of the polls. The watcher of all keys
// requests it. The others read their directory, because their requests would make them follow the
// revision by the real clock.
func (w *watcher) causeProgress() {
	if w.polls++; w.polls%3 != 0 {
		return
	}
	if w.prefix != "" {
		w.at.hub.NoteRead(w, []byte(w.prefix))
	} else if err := w.stream.RequestProgress(context.Background()); err != nil {
		w.reportViolation("failure", "%s refuses a progress request: %v", w.at.name, err)
	}
}

func (w *watcher) closeStream() {
	delete(w.at.streams, w)
	w.stream.Close()
	w.dropStream()
}

// resumeWatch watches from the next revision on, at any member.
func (w *watcher) resumeWatch() {
	m := w.pickRunning()
	if !m.up || m.gone || w.now < m.paused {
		return
	}
	w.at, w.stream = m, m.hub.NewStream()
	m.streams[w] = true
	w.stream.SetConnection(w)
	req := watch.CreateRequest{Key: []byte(w.prefix), End: []byte{0}, StartRevision: w.next, ProgressNotify: true}
	if w.prefix != "" {
		end := []byte(w.prefix)
		end[len(end)-1]++
		req.End = end
	}
	if err := w.stream.Create(context.Background(), req); err != nil {
		w.reportViolation("failure", "%s refuses a watch: %v", m.name, err)
	}
}

// checkWatchResponse checks a response.
func (w *watcher) checkWatchResponse(r watch.Response) {
	switch {
	case r.CompactRevision > 0:
		// Compacted events are lost to the watcher. It continues after them.
		if r.CompactRevision <= w.next {
			w.reportViolation("watch", "watcher %d wants revision %d and is told that %d was compacted", w.number,
				w.next, r.CompactRevision)
		}
		w.tracef("watcher %d misses revisions %d to %d", w.number, w.next, r.CompactRevision-1)
		w.next = r.CompactRevision
		w.closeStream()
	case r.Canceled:
		w.reportViolation("watch", "watcher %d is refused: %s", w.number, r.Reason)
	case !r.Created && len(r.Events) == 0:
		w.checkProgress(r.Revision)
	}
	for i := range r.Events {
		w.checkEvent(&r.Events[i])
	}
	if n := len(r.Events); n > 0 {
		w.tracef("watcher %d is given %d events up to %d by %s", w.number, n, r.Events[n-1].Main, w.at.name)
		w.next = r.Events[n-1].Main + 1
	}
}

// checkProgress checks that a progress response skips no event, and continues after its revision.
func (w *watcher) checkProgress(revision int64) {
	if e := w.nextExpected(); e != nil && e.Main <= revision {
		w.reportViolation("watch", "watcher %d is told of revision %d before it is given %s of revision %d", w.number,
			revision, e.Key, e.Main)
	}
	if revision < w.next-1 {
		w.reportViolation("watch", "watcher %d is told of revision %d after %d", w.number, revision, w.next-1)
	}
	w.result.Notified++
	w.next = revision + 1
}

// checkEvent checks that e is the next one of the range.
func (w *watcher) checkEvent(e *watch.Event) {
	want := w.nextExpected()
	w.result.Watched++
	switch {
	case want == nil:
		w.reportViolation("watch", "watcher %d is given %s of revision %d, there is nothing from %d on", w.number,
			e.Key, e.Main, w.next)
	case want.Main != e.Main || want.Sub != e.Sub || want.Delete != e.Delete || !bytes.Equal(want.Key, e.Key) ||
		!bytes.Equal(want.KV, e.KV):
		w.reportViolation("watch", "watcher %d is given %s of revision %d.%d, the next is %s of revision %d.%d",
			w.number, e.Key, e.Main, e.Sub,
			want.Key, want.Main, want.Sub)
	}
	w.checked++
}

// nextExpected moves on to the next event of the range in the history, nil if there is none.
func (w *watcher) nextExpected() *watch.Event {
	all := w.revisions.Events()
	for ; w.checked < len(all); w.checked++ {
		e := &all[w.checked]
		if e.Main >= w.next && strings.HasPrefix(string(e.Key), w.prefix) {
			return e
		}
	}
	return nil
}

// isComplete reports whether the watcher was given everything.
func (w *watcher) isComplete() bool { return w.nextExpected() == nil }

// checkComplete holds that nothing is missing.
func (w *watcher) checkComplete() {
	if e := w.nextExpected(); e != nil {
		w.reportViolation("watch", "watcher %d was never given %s of revision %d", w.number, e.Key, e.Main)
	}
}

// oneRound is a context that makes the waiting methods of the watch package return when they have
// no more work. They look at Done before they wait. The context ends when there is nothing left to
// do, and not while the hub has been woken.
type oneRound struct {
	asked bool
	ended bool
	reads bool // for Stream.Next, which looks at what there is before it looks at Done
}

// Done implements context.Context.
func (r *oneRound) Done() <-chan struct{} {
	if r.asked || r.reads {
		r.ended = true
		ended := make(chan struct{})
		close(ended)
		return ended
	}
	r.asked = true
	return nil
}

// Err implements context.Context.
func (r *oneRound) Err() error {
	if r.ended {
		return context.Canceled
	}
	return nil
}

// Deadline implements context.Context.
func (*oneRound) Deadline() (time.Time, bool) { return time.Time{}, false }

// Value implements context.Context.
func (*oneRound) Value(any) any { return nil }
