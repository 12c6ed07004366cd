package server

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/membershippb"
	"go.etcd.io/etcd/api/v3/version"
	"go.etcd.io/etcd/client/pkg/v3/types"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/audit"
	"github.com/dolmen-io/dolmen/internal/base/chans"
	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/consensus"
	"github.com/dolmen-io/dolmen/internal/member"
	"github.com/dolmen-io/dolmen/internal/member/datacheck"
	"github.com/dolmen-io/dolmen/internal/member/diskspace"
	"github.com/dolmen-io/dolmen/internal/server/rootpassword"
	"github.com/dolmen-io/dolmen/internal/standby"
	"github.com/dolmen-io/dolmen/internal/state/auth"
	"github.com/dolmen-io/dolmen/internal/state/membership"
	"github.com/dolmen-io/dolmen/internal/telemetry"
)

// serverVersion is the version of etcd that this program implements.
var serverVersion = version.Version

// publisher makes the proposals after which a starting member may serve clients.
type publisher struct {
	*localCopy
	requests  *requests
	cons      *consensus.Node
	peers     member.Peers
	disks     *diskspace.Monitor
	passwords *auth.Passwords
	audit     *audit.Log
	site      *standby.Site
	checks    *datacheck.Checks
	ready     chan struct{} // the publisher closes it
	readyOnce sync.Once
}

// publishAttributes writes the name and the client URLs of this member to the replicated
// membership, which tells the other members that this one has started. It then closes the channel
// of Ready, and the member begins to serve clients. With full disks, that may happen earlier.
//
// It retries until it succeeds, and also returns nil if the member stops first. It fails if the
// member has run before and lost its data, or cannot remove the record of its first run.
func (p *publisher) publishAttributes(ctx context.Context) error {
	urls := p.clientURLs()
	newRequest := func() *pb.InternalRaftRequest {
		return &pb.InternalRaftRequest{ClusterMemberAttrSet: &membershippb.ClusterMemberAttrSetRequest{
			Member_ID:        p.id.Member,
			MemberAttributes: &membershippb.Attributes{Name: p.cfg.Name, ClientUrls: urls},
		}}
	}

	if !p.awaitMembership(ctx) {
		return nil
	}
	if st := p.cons.Status(); st.Lead == 0 && len(st.Voters) > 1 {
		p.lg.Info("waiting for a quorum", telemetry.WaitsFor(p.describeQuorum()))
	}

	// Published attributes tell the cluster that this member has run. A member that has started
	// without data must first check that no earlier run has published them.
	const task = "publish this member's attributes"
	if ended, err := p.endFirstRun(ctx, task); !ended {
		return err // nil if the member stops; an error if it has run before and lost its data
	}

	// Propose the attributes even if the state has them from an earlier run: a log entry that is
	// not applied yet may still replace them. Retry until a proposal succeeds and the state shows
	// them.
	for {
		err := p.catchUp(ctx)
		if err == nil { // first, so that a member which joins this one gets them before it serves
			err = p.revocations.commit(ctx, p.requests.proposer)
		}
		if err == nil {
			err = p.requests.proposer.Commit(ctx, newRequest())
		}
		if err == nil && p.stateHasAttributes() {
			break
		}

		// Full disks may prevent the proposal. If an earlier run has published the same attributes,
		// the member becomes ready nevertheless, so that it serves reads.
		if p.awaitsRoom() && p.mayServeUnpublished() {
			p.becomeReady(ctx)
		}
		if !p.awaitRetry(ctx, task, err) {
			return nil
		}
	}

	p.lg.Info("published local member to cluster through raft", zap.Stringer("local-member-id", types.ID(p.id.Member)),
		zap.String("local-member-attributes", p.cfg.Name), zap.Strings("client-urls", urls),
		zap.Duration("publish-timeout", p.settings.requestTimeout))
	if p.site.AwaitsFirstCopy() {
		p.lg.Info("waiting for the first copy of the source", telemetry.WaitsFor("the first copy of the source"))
	}
	if err := p.site.AwaitFirstCopy(ctx); err != nil || p.site.AwaitsFirstCopy() {
		return err
	}
	if mayServe, err := p.newRootInitializer().RequireAuthentication(ctx); !mayServe {
		return err
	}
	p.becomeReady(ctx)
	return nil
}

// serveIfCutOff lets a read replica serve its serializable reads if it finds no leader after a
// restart. It returns once the member is ready.
func (p *publisher) serveIfCutOff(ctx context.Context) error {
	const electionTimeouts = 3 // an election and a new connection need less
	for pause := electionTimeouts * p.cfg.ElectionTimeout; deadline.Sleep(ctx, pause); pause = proposeRetryDelay {
		st := p.cons.Status()
		isCutOff, hasReplayed := st.Lead == 0, st.Applied >= st.Commit
		if chans.IsClosed(p.ready) || isCutOff && hasReplayed && p.origin.firstRun == nil && p.mayServeUnpublished() {
			p.becomeReady(ctx)
			break
		}
	}
	return nil
}

// becomeReady closes the channel of Ready if the initial check passes. Only its first call acts.
func (p *publisher) becomeReady(ctx context.Context) {
	p.readyOnce.Do(func() {
		if err := p.checks.CheckInitially(ctx); err == nil {
			close(p.ready)
		} else if ctx.Err() == nil {
			p.checks.Fail(fmt.Errorf("compare the data with that of other members: %w", err))
		}
	})
}

// mayServeUnpublished reports whether an earlier run has done all that precedes serving clients.
func (p *publisher) mayServeUnpublished() bool {
	return p.stateHasAttributes() && !p.newRootInitializer().AwaitsAuthentication() && !p.site.AwaitsFirstCopy()
}

func (p *publisher) newRootInitializer() *rootpassword.Initializer {
	return &rootpassword.Initializer{
		Logger: p.lg, Flags: p.cfg, State: p.storage.state, Passwords: p.passwords, Audit: p.audit,
		Commit: p.requests.proposer.Commit, AwaitRetry: p.awaitRetry,
	}
}

func (p *publisher) clientURLs() (urls []string) {
	for _, u := range p.cfg.AdvertiseClientURLs {
		urls = append(urls, u.String())
	}
	return urls
}

// stateHasAttributes reports whether the state has this member's present name and client URLs.
func (p *publisher) stateHasAttributes() bool {
	v := p.storage.state.AcquireView()
	defer v.Release()
	self, ok := v.Members.Member(p.id.Member)
	return ok && self.Name == p.cfg.Name && slices.Equal(self.ClientURLs, p.clientURLs())
}

// catchUp waits until this member has applied all committed entries. An earlier proposal could
// become part of a snapshot for this member, which would then wait in vain to apply it.
//
// While full disks prevent proposals, catchUp returns nil without waiting. A read may then be
// impossible too, and the member must still become ready.
func (p *publisher) catchUp(ctx context.Context) error {
	ctx, cancel := context.WithCancel(ctx)
	var polling sync.WaitGroup
	polling.Go(func() {
		defer cancel()
		for !p.awaitsRoom() {
			if !deadline.Sleep(ctx, proposeRetryDelay) {
				return
			}
		}
	})

	err := p.requests.reader.ReadIndex(ctx)
	cancel()
	polling.Wait()
	if p.awaitsRoom() {
		return nil
	}
	return err
}

// endFirstRun lifts the restrictions on a member that has begun without data (see start.FirstRun).
// It first checks that the member has never run before. For other members it does nothing and
// returns true. It must be called before the member publishes its attributes, because the check
// takes published attributes as proof of an earlier run.
//
// The check needs a linearizable read, which is retried until it succeeds. task names the caller's
// purpose in the log lines of the retries.
//
// ended is true if the caller may go on. A member that is stopping gets false and no error. An
// error means that the member has run before and has lost its data, or that the record of the first
// run could not be removed from the disk.
func (p *publisher) endFirstRun(ctx context.Context, task string) (ended bool, err error) {
	if p.origin.firstRun == nil {
		return true, nil
	}

	for {
		const linearizable = true
		v, readErr := p.requests.reader.Read(ctx, linearizable)
		if readErr == nil {
			self, _ := v.Members.Member(p.id.Member)
			v.Release()
			err = p.origin.firstRun.End(self)
			return err == nil, err
		}
		if !p.awaitRetry(ctx, task, readErr) {
			return false, nil
		}
	}
}

// proposeRetryDelay is the time between two attempts.
const proposeRetryDelay = 100 * time.Millisecond

// awaitsRoom reports whether full disks prevent proposals of this member: its own disk, or those of
// so many members that no majority can take writes. It returns false if the proposals fail only
// until members that are not connected now are back.
func (p *publisher) awaitsRoom() bool {
	return p.disks.IsHalted() || p.disks.RefusesAll() && !p.disks.RefusesUntilReconnect()
}

// awaitRetry waits proposeRetryDelay after an attempt at task has failed with err. It logs the
// failure, unless a full disk caused it. It returns true if the caller should try again, and false
// if the member stops.
func (p *publisher) awaitRetry(ctx context.Context, task string, err error) bool {
	if ctx.Err() != nil || errors.Is(err, consensus.ErrStopped) {
		return false
	}

	switch {
	case errors.Is(err, consensus.ErrDiskFull): // the disk monitor logs it
	case p.cons.Status().Lead == 0:
		p.lg.Warn("there is no leader yet: a majority of the members must run and reach one another; waiting to "+task,
			zap.Int("voters", len(p.cons.Status().Voters)), telemetry.WaitsFor(p.describeQuorum()))
	default:
		p.lg.Warn("failed to "+task+"; trying again", zap.Error(err),
			telemetry.WaitsFor("the leader, to "+task))
	}

	return deadline.Sleep(ctx, proposeRetryDelay)
}

// describeQuorum returns what a member without a leader waits for.
func (p *publisher) describeQuorum() string {
	v := p.storage.state.AcquireView()
	defer v.Release()

	voters := p.cons.Status().Voters
	var absent []string
	for _, m := range v.Members.Members() {
		if m.ID != p.id.Member && slices.Contains(voters, m.ID) && p.peers.ActiveSince(m.ID).IsZero() {
			absent = append(absent, m.Label())
		}
	}

	text := fmt.Sprintf("a quorum, %d of %d voters", membership.Quorum(len(voters)), len(voters))
	if len(absent) > 0 {
		text += "; no connection to " + strings.Join(absent, ", ")
	}
	return text
}
