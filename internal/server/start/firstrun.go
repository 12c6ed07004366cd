package start

import (
	"bufio"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/types"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/chans"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/consensus"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/peers"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// FirstRun is the first run of a member that has begun without data, in a cluster with other
// members. It protects the cluster from a member that has run before and lost its data: the others
// may rely on votes that this member has forgotten, so it must not vote again. The first run has
// two phases:
//
//  1. Run asks the other members whether this one has run before. The member exchanges raft
//     messages with another one only when enough members have confirmed that it never ran, see
//     [membership.Confirmations].
//  2. When the member can make a linearizable read, the caller passes the result to End, which
//     checks that the cluster has no record of an earlier run. From then on the member is like any
//     other.
//
// The data directory has a [datadir.FirstRun] until the end. A restart before that begins the first
// run again.
type FirstRun struct {
	starter Starter
	intent  intent

	// others has the other members that are known at the start. Their answers name the members that
	// were added since.
	others []membership.Member

	// confirmed has the members with which consensus may exchange messages.
	confirmed *consensus.ConfirmedPeers

	// ran has the members that have run, according to the answers. It is nil before the first
	// answer. Only Run stores it, and any goroutine may load it.
	ran atomic.Pointer[[]membership.Member]

	// over is closed when End has ended the first run.
	over chan struct{}
}

// settleTime applies to members that do not report whether they have applied their log: members of
// etcd and of older versions of Dolmen. Their list of members may be incomplete until they have
// applied it. After they have answered for this long, their list counts as complete.
const settleTime = time.Second

func (s Starter) newFirstRun(t intent, others []membership.Member, confirmed *consensus.ConfirmedPeers) *FirstRun {
	return &FirstRun{starter: s, intent: t, others: others, confirmed: confirmed, over: make(chan struct{})}
}

// answer is the answer of another member to the question whether this one has run before.
type answer struct {
	from    uint64              // the ID of the other member
	members []membership.Member // the members that it knows, if it has confirmed that this one never ran
	err     error               // the reason why this member must not run, nil if there is none
}

// Run asks the other members whether this member, which has no data, has run before. It does so
// until End has ended the first run, or until ctx ends. It returns an error if this member must not
// run. As members confirm that it never ran, Run lets consensus exchange messages with them.
func (f *FirstRun) Run(ctx context.Context) error {
	defer f.starter.Client.CloseIdleConnections()

	// Deferred calls run in reverse order: the askers are canceled, and then awaited.
	ctx, cancel := context.WithCancel(ctx)
	var askers sync.WaitGroup
	defer askers.Wait()
	defer cancel()

	answers := make(chan answer)
	asked := map[uint64]bool{f.intent.Self.ID: true} // this member does not ask itself
	var confirmations membership.Confirmations
	members := f.others

	// Only the voters' answers count, so a learner spares the other learners. But if no voter
	// answers, its list may be outdated.
	noAnswer, asksAll := time.After(silenceTime), false
	for {
		// Start an asker for each member that has none yet. Each answer can name further members.
		self, _ := membership.Find(members, f.intent.Self.ID)
		for _, m := range members {
			if isSpared := self.IsLearner && m.IsLearner && !asksAll; !asked[m.ID] && !isSpared {
				asked[m.ID] = true
				askers.Go(func() { f.askRepeatedly(ctx, m, answers) })
			}
		}

		select {
		case <-noAnswer:
			asksAll = true
		case a := <-answers:
			noAnswer = nil
			if a.err != nil {
				if f.isOver() {
					// The first run has just ended. So the run that the other member knows of is
					// the present one, and not an earlier one.
					return nil
				}
				return fmt.Errorf("%w; then remove the data directory %s, which this member has created meanwhile",
					a.err, f.starter.Config.DataDir)
			}

			// The other member has confirmed that this one never ran. Once enough members have done
			// so, Add returns their IDs, and consensus may exchange messages with them.
			members = a.members
			confirmed := confirmations.Add(a.from, members)
			f.ran.Store(new(confirmations.Ran())) // for CompleteRuns
			for _, id := range confirmed {
				f.confirmed.Add(id)
			}
		case <-f.over:
			return nil
		case <-ctx.Done():
			return nil
		}
	}
}

// CompleteRuns returns the given members, with the names and client URLs of those that have run
// according to the other members. A member in its first run may not have applied the entries with
// these attributes yet, and must not report that no member has run. f is nil for a member that is
// not in its first run.
func (f *FirstRun) CompleteRuns(members []membership.Member) []membership.Member {
	if f == nil || f.ran.Load() == nil {
		return members
	}
	return membership.CompleteRuns(members, *f.ran.Load())
}

func (f *FirstRun) isOver() bool { return chans.IsClosed(f.over) }

// IsUnconfirmed reports whether the first run has begun, and has not ended. f may be nil.
func (f *FirstRun) IsUnconfirmed() bool { return f != nil && !f.isOver() }

// membersInterval is how often a member is asked again after it has confirmed that this one never
// ran. Its answer names the members that were added meanwhile. They must be asked too, because one
// of them may lead. The first run takes long if the member joins a cluster with much data.
const membersInterval = time.Second

// askRepeatedly asks the member m whether this member has run before, again and again until ctx
// ends. It sends to the channel answers each confirmation that this member never ran, and each
// reason why it must not run.
func (f *FirstRun) askRepeatedly(ctx context.Context, m membership.Member, answers chan<- answer) {
	ticker := time.NewTicker(askInterval)
	defer ticker.Stop()

	// If m is in strangers, checkNewCluster has already warned that it belongs to another cluster.
	q := question{FirstRun: f, to: m, begun: time.Now(), warned: f.intent.strangers[m.ID]}

	for {
		if a, decided := q.ask(ctx); decided {
			// m has answered. Keep asking it, but less often, to learn of members that are added.
			ticker.Reset(membersInterval)
			select {
			case answers <- a:
			case <-ctx.Done():
			}
		}
		select {
		case <-ticker.C:
		case <-ctx.Done():
			return
		}
	}
}

// question holds the state of the repeated attempts to ask one other member whether this one has
// run before. It belongs to the goroutine of askRepeatedly.
type question struct {
	*FirstRun
	to    membership.Member
	begun time.Time // when the member was asked for the first time

	// respondingSince is the time of the first response after the last failed request. It is zero
	// if the last request has failed.
	respondingSince time.Time

	warned   bool // a warning was logged that the member belongs to another cluster
	reported bool // a warning was logged that the member does not respond

	// answered says that the member has confirmed that this one never ran, so that its silence
	// needs no warning. It becomes false again if the member later repeats the confirmation while
	// it may still be applying its log, as after a restart.
	answered bool
}

// ask asks the other member once whether this member has run before. If decided is true, reply
// either confirms that this member never ran, or has in reply.err the reason why it must not run.
// If decided is false, the caller must disregard reply and ask again.
func (q *question) ask(ctx context.Context) (reply answer, decided bool) {
	running, err := q.starter.askMember(ctx, q.to)
	if err != nil {
		q.respondingSince = time.Time{}
		q.reportSilence(err)
		return reply, false
	}

	if q.respondingSince.IsZero() {
		q.respondingSince = time.Now()
	}

	// An earlier run of this member shows in the other's list of members, but only after the other
	// has applied its log. etcd and older versions of Dolmen do not report when they have done so.
	// So assume it of any member that has responded for settleTime.
	hasApplied := running.logApplied || time.Since(q.respondingSince) >= settleTime
	knowsMembers := len(running.members) > 0 // older versions send an empty list while they start
	if hasApplied && knowsMembers {
		running.listComplete = true
	}

	verdict, reason := q.intent.decide(running)
	switch verdict {
	case takePart:
		// The list shows no earlier run, but decide may have accepted it from a member that is
		// still applying its log. The rest of that log could record an earlier run, so the answer
		// counts only if hasApplied is true.
		q.answered = hasApplied
		return answer{from: q.to.ID, members: running.members}, hasApplied
	case refuse:
		return answer{err: reason}, true
	case ignore: // the other member belongs to another cluster
		if !q.warned {
			q.warned = true
			q.starter.warnOtherCluster(reason)
		}
	case askAgain:
	}
	return reply, false
}

// silenceTime is how long a member may stay silent before a warning is logged. If a majority of the
// members runs, the first run has ended by then.
const silenceTime = 10 * time.Second

// reportSilence logs once that the other member does not respond, because this member may have to
// wait for it. err is the error of the last request.
func (q *question) reportSilence(err error) {
	if q.reported || q.answered || time.Since(q.begun) < silenceTime {
		return
	}
	q.reported = true
	q.starter.Logger.Warn(
		"another member has not said yet whether this one has run before; this one has no vote until enough others have said so",
		zap.Stringer("remote-peer-id", types.ID(q.to.ID)), zap.Strings("peer-urls", q.to.PeerURLs), zap.Error(err))
}

// End ends the first run. self is this member according to a linearizable read. If self shows that
// the member has run before, End returns an error, and the member must stop. Otherwise End removes
// the record of the first run from the disk, and lets consensus exchange messages with all members.
func (f *FirstRun) End(self membership.Member) error {
	if self.HasRun() {
		return f.intent.explainLostData(runningCluster{url: "the cluster"}, self)
	}

	if err := datadir.RemoveFirstRun(f.starter.Disk.FileSystem(), f.starter.memberDir()); err != nil {
		return err
	}
	f.confirmed.AddEveryone()
	close(f.over)
	return nil
}

// askMember asks another member for its cluster. It tries the URLs of the member one after the
// other until one responds.
func (s Starter) askMember(ctx context.Context, m membership.Member) (running runningCluster, err error) {
	for _, url := range m.PeerURLs {
		if running, err = s.askCluster(ctx, url, newClusterTimeout); err == nil {
			break
		}
	}
	return running, err
}

// warnOtherCluster logs that a member of --initial-cluster belongs to another cluster. err says to
// which.
func (s Starter) warnOtherCluster(err error) {
	s.Logger.Warn(
		"a member of --initial-cluster belongs to another cluster; no cluster is bootstrapped with it "+
			"until it is started afresh",
		zap.Error(err))
}

// checkNewCluster returns an error if this member already belongs to a running cluster, and so must
// not found the one that the flags describe. To find out, it asks each other initial member once.
// It skips those that do not answer: they may not run yet, and FirstRun asks them again.
//
// An initial member that belongs to an unrelated cluster causes no error. checkNewCluster logs a
// warning about it, and adds it to in.strangers, which must not be nil here.
func (s Starter) checkNewCluster(ctx context.Context, in intent) error {
	if len(in.Members) == 1 {
		isReachable := slices.ContainsFunc(s.Config.ListenPeerURLs, func(u url.URL) bool {
			return !config.IsLoopback(u.Hostname())
		})
		if isForTest := s.Config.IsEmbedded && s.Config.UnsafeNoFsync && !isReachable; isForTest {
			return nil // a suite starts hundreds of members, and the wait would be most of each start
		}
		// There is no other member to ask. Instead, wait briefly for members of a running cluster
		// that try to connect to this one.
		return s.checkCallers(ctx, in)
	}

	for _, m := range in.Members {
		if m.ID == in.Self.ID {
			continue
		}
		running, err := s.askMember(ctx, m)
		if err != nil {
			continue
		}
		switch verdict, reason := in.decide(running); verdict {
		case refuse:
			return reason
		case ignore:
			in.strangers[m.ID] = true
			s.warnOtherCluster(reason)
		case takePart, askAgain:
		}
	}
	return nil
}

const (
	// checkCallers waits for other members in callerRounds rounds of callerRound each, so the first
	// start takes 200 ms longer. This is enough, because the members of a running cluster try to
	// connect ten times a second (rafthttp.Transport.DialRetryFrequency). There are several rounds
	// because a busy machine delays each of them, which makes the total wait longer.
	callerRounds = 4
	callerRound  = 50 * time.Millisecond
	// callerReadTimeout is the timeout for reading the request of a caller.
	callerReadTimeout = 200 * time.Millisecond
	// maxCallerBytes is how much of a request is read. The request of a member has only a few short
	// headers.
	maxCallerBytes = 16 << 10
)

// PeerListener is the listener of a peer URL of this member.
type PeerListener struct {
	net.Listener
	TLS *tls.Config // nil for a URL without TLS
}

// mayBeCalled reports whether members of an existing cluster may know an address of this member,
// which is about to found a cluster of one member. If they cannot know it, checkCallers does not
// have to wait for them.
//
// The result is false in three cases:
//   - The member listens only at the default address, localhost:2380, which other machines cannot
//     reach.
//   - The member listens at a port that the system has chosen for this start.
//   - The peer URLs of self, which come from --initial-cluster, are all loopback ports at which the
//     member does not listen. Calls to these URLs would not arrive.
func mayBeCalled(cfg *config.Config, self membership.Member) bool {
	defaults := config.Default().ListenPeerURLs
	if slices.Equal(types.URLs(cfg.ListenPeerURLs).StringSlice(), types.URLs(defaults).StringSlice()) {
		return false
	}

	listenPorts := map[string]bool{}
	for _, u := range cfg.ListenPeerURLs {
		listenPorts[u.Port()] = true
	}
	if listenPorts["0"] { // the system chooses the port
		return false
	}

	if cfg.InitialClusterOmitted {
		// The peer URLs of self may then be defaults, which do not say at which address other
		// members know this one.
		return true
	}
	for _, text := range self.PeerURLs {
		u, err := url.Parse(text)
		if err != nil {
			return true
		}
		if !config.IsLoopback(u.Hostname()) || listenPorts[u.Port()] {
			return true // calls to this URL may arrive at this member
		}
	}
	return false // all peer URLs are loopback ports at which this member does not listen
}

// checkCallers listens briefly at the peer URLs, before this member founds a cluster of one member.
// If members of another cluster try to connect, this member belongs to their cluster and must not
// found its own. The error is then ErrAlreadyMember.
func (s Starter) checkCallers(ctx context.Context, t intent) error {
	if len(s.Config.Join) > 0 || !mayBeCalled(s.Config, t.Self) { // with --join, gather has listened
		return nil
	}

	for range callerRounds {
		for _, l := range s.PeerListeners {
			if err := l.awaitCallers(ctx, callerRound/time.Duration(len(s.PeerListeners)), t); err != nil {
				return err
			}
		}
	}
	return ctx.Err()
}

// awaitCallers listens for callers, which are members of a running cluster that try to connect to
// this member. It listens for the duration d, and returns an error as soon as a request shows that
// this member belongs to the caller's cluster.
//
// The wait is ended by a deadline on the listener, which awaitCallers clears before it returns. If
// the listener supports no deadline, awaitCallers returns nil at once.
func (l PeerListener) awaitCallers(ctx context.Context, d time.Duration, in intent) error {
	withDeadline, ok := l.Listener.(interface{ SetDeadline(time.Time) error })
	if !ok {
		return nil
	}

	var refusal error
	listenErr := withDeadline.SetDeadline(time.Now().Add(d))
	if listenErr == nil {
		refusal, listenErr = l.acceptUntilRefused(ctx, in)
	}
	clearErr := withDeadline.SetDeadline(time.Time{})

	if refusal != nil {
		return errors.Join(refusal, clearErr)
	}
	if errors.Is(listenErr, os.ErrDeadlineExceeded) {
		listenErr = nil // the duration d has passed, which is the normal end
	}
	if err := errors.Join(listenErr, clearErr); err != nil {
		return fmt.Errorf("listen for members that know this one: %w", err)
	}
	return nil
}

// acceptUntilRefused accepts connections and reads one request from each. If a request shows that
// this member must not run, it returns the reason as refusal. If Accept fails, it returns that
// error as acceptErr. If ctx has ended, it returns two nils, but ctx does not interrupt a waiting
// Accept.
func (l PeerListener) acceptUntilRefused(ctx context.Context, in intent) (refusal, acceptErr error) {
	for ctx.Err() == nil {
		conn, err := l.Accept()
		if err != nil {
			return nil, err
		}
		if l.TLS != nil {
			conn = tls.Server(conn, l.TLS)
		}

		running, isMember := readCaller(conn)
		if !isMember {
			continue
		}
		if verdict, reason := in.decide(running); verdict == refuse {
			return reason, nil
		}
	}
	return nil, nil
}

// readCaller reads an HTTP request from a connection, and responds that the sender should try again
// later. If the sender is a member of a cluster, isMember is true, and running describes the
// cluster according to the request's headers.
func readCaller(conn net.Conn) (running runningCluster, isMember bool) {
	defer func() { _ = conn.Close() }()
	if err := conn.SetDeadline(time.Now().Add(callerReadTimeout)); err != nil {
		return running, false
	}

	r, err := http.ReadRequest(bufio.NewReader(io.LimitReader(conn, maxCallerBytes)))
	if err != nil {
		return running, false
	}
	_, _ = fmt.Fprint(conn, "HTTP/1.1 503 Service Unavailable\r\nConnection: close\r\nContent-Length: 0\r\n\r\n")

	cluster, err := types.IDFromString(r.Header.Get(peers.ClusterHeader))
	if err != nil {
		return running, false
	}

	caller, _ := types.IDFromString(r.Header.Get("X-Server-From")) // 0 without such a header
	calledAs, _ := types.IDFromString(r.Header.Get("X-Raft-To"))
	from := membership.Member{ID: uint64(caller), PeerURLs: strings.Split(r.Header.Get(peers.URLsHeader), ",")}
	return runningCluster{
		id:       uint64(cluster),
		members:  []membership.Member{from},
		isCaller: true,
		calledAs: uint64(calledAs),
	}, true
}
