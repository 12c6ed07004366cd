package server

import (
	"context"
	"crypto/rand"
	"maps"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/types"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/diagnosis"
	"github.com/dolmen-io/dolmen/internal/member"
	"github.com/dolmen-io/dolmen/internal/peers"
	"github.com/dolmen-io/dolmen/internal/server/start"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

const (
	// moveInterval is the pause between two looks at the member's address, and between two
	// attempts at --new-peer-urls.
	moveInterval = time.Second

	// moveLogInterval is the least time between two log lines about a move that waits.
	moveLogInterval = 10 * time.Second

	// maxNeedlessMoves is the number of failed attempts after which a member that has a leader
	// drops --new-peer-urls. A forgotten flag must not take effect much later.
	maxNeedlessMoves = 20
)

// moving notices that the member has a new address, and carries out --new-peer-urls (see
// start.Move).
type moving struct {
	m       *Member
	locator start.Locator

	// atStart has the members as of the log's commit index at the start.
	atStart []membership.Member

	// isUsed is true if an earlier start has completed this --new-peer-urls.
	isUsed bool

	// newURL is the member's peer URL if the cluster has stored another one. obstacle says why
	// --new-peer-urls has no effect yet. Both hold strings, which are empty otherwise.
	newURL, obstacle atomic.Value
}

// openMoving also corrects the advertised URLs in m.cfg if the member has moved. given is m.cfg as
// it was before bootstrap, and client accepts responses of any cluster.
func (m *Member) openMoving(
	ctx context.Context, given *config.Config, client *peers.Client, resolver config.SRVResolver, opened start.Result,
) (*moving, error) {
	urls, err := given.ReadNewPeerURLs()
	if err != nil {
		return nil, err
	}
	v := &moving{m: m, locator: start.Locator{
		Starter: start.Starter{Config: given, Disk: m.disk, Client: client, Resolver: resolver},
		Own: peers.Identity{
			Cluster: m.id.Cluster, Member: m.id.Member, Run: rand.Text(), NewPeerURLs: urls.String(),
		},
	}}
	v.newURL.Store("")
	v.obstacle.Store("")
	if v.isUsed = v.locator.RecallMove(opened); v.isUsed {
		given.NewPeerURLs = "" // Own keeps the list, for members that have not completed the move
	}

	if v.atStart, err = v.locator.CommittedMembers(m.storage.eng, opened); err != nil {
		return nil, err
	}
	v.locator.FollowMove(ctx, m.cfg, v.atStart)
	return v, nil
}

// checkNoCopy returns an error if the member already runs elsewhere. The peer URLs must be served.
func (v *moving) checkNoCopy(ctx context.Context) error {
	if v.m.peering.network == nil { // a test has replaced the network
		return nil
	}
	defer v.locator.Client.CloseIdleConnections()
	return asDataError(v.locator.CheckNoCopy(ctx, v.atStart))
}

// describe returns the member's move for the status page, nil if there is none.
func (v *moving) describe(isUser bool) *diagnosis.Move {
	move := diagnosis.Move{URL: v.newURL.Load().(string), Obstacle: v.obstacle.Load().(string)}
	switch {
	case move.URL == "":
		return nil
	case !isUser:
		return &diagnosis.Move{}
	}
	return &move
}

// awaitRound waits for moveInterval, and until the member has applied its log. It returns the
// members, or nil when ctx ends.
func (v *moving) awaitRound(ctx context.Context) []membership.Member {
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-time.After(moveInterval):
		}
		if members, known := v.m.knownMembers(); known && len(members) > 0 {
			return members
		}
	}
}

// watchAddress keeps newURL up to date until ctx ends. It fails if the member proves to be a copy.
func (v *moving) watchAddress(ctx context.Context) error {
	isSettled := false
	for members := v.awaitRound(ctx); members != nil; members = v.awaitRound(ctx) {
		hasLeader := v.m.requests.role.HasLeader()
		if isSettled && hasLeader {
			continue
		}

		at, err := v.locator.Locate(ctx, members)
		if err != nil || ctx.Err() != nil {
			return err
		}
		if at.IsGuess && hasLeader {
			at.URL = ""
		}
		isSettled = at.URL == ""

		if before := v.newURL.Swap(at.URL); !isSettled && before != at.URL {
			v.logNewAddress(at, members)
		}
	}
	return nil
}

func (v *moving) logNewAddress(at start.Location, members []membership.Member) {
	stored := map[string][]string{}
	for _, m := range members {
		stored[m.Label()] = m.PeerURLs
	}
	advice := "run `dolmen status` with the new addresses of all members as --endpoints, which prints the command. " +
		"Without a leader, restart all members with the same --new-peer-urls=NAME=URL,NAME=URL,... " +
		`With a leader, use "member update". Both keep all data`
	if at.IsGuess {
		advice = "first make sure that this member listens at the new address, and that its certificates have it. " +
			"Then " + advice
	}
	v.m.lg.Warn("this member has a new address, but the members look for each other at their stored peer URLs",
		zap.Stringer("local-member-id", types.ID(v.m.id.Member)), zap.String("new-peer-url", at.URL),
		zap.Any("stored-peer-urls", stored), zap.String("advice", advice))
}

// run carries out --new-peer-urls. It returns when the flag has no further effect, or ctx ends.
func (v *moving) run(ctx context.Context) error {
	if v.locator.Own.NewPeerURLs == "" {
		return nil
	}
	if v.isUsed {
		v.m.lg.Warn("--new-peer-urls is ignored, because an earlier start already used it; remove the flag")
		v.obstacle.Store("an earlier start already used its list; to use the same list again, start once without it")
		return nil
	}
	defer v.obstacle.Store("")

	var logged time.Time
	needless := 0
	for members := v.awaitRound(ctx); members != nil; members = v.awaitRound(ctx) {
		isComplete, err := v.advance(ctx, members)
		switch {
		case isComplete:
			err = v.recordMove() // a full disk must not end the member
			v.m.lg.Info("the cluster has stored the URLs of --new-peer-urls; remove the flag", zap.Error(err))
			return v.m.peering.network.addresses.redirect(nil)
		case err == nil || ctx.Err() != nil:
			v.obstacle.Store("")
			continue
		case member.IsClosed(v.m.life.ready) && !v.m.peering.network.addresses.isRedirected():
			needless++
		}

		if needless == maxNeedlessMoves {
			v.m.lg.Warn("--new-peer-urls is ignored, because the cluster works without it; remove the flag",
				zap.Error(err))
			return nil
		}
		v.obstacle.Store(err.Error())
		if time.Since(logged) > moveLogInterval {
			logged = time.Now()
			v.m.lg.Warn("--new-peer-urls has no effect yet; trying again", zap.Error(err))
		}
	}
	return nil
}

// recordMove makes later starts ignore the flag.
func (v *moving) recordMove() error {
	view := v.m.storage.state.AcquireView()
	index := view.Applied.Index
	view.Release()
	return v.locator.RecordMove(index)
}

// advance redirects the raft messages if the move is safe. The leader also stores the new URLs.
func (v *moving) advance(ctx context.Context, members []membership.Member) (isComplete bool, err error) {
	move, err := v.locator.PlanMove(members)
	if err != nil {
		return false, err
	}
	if _, remains := move.Next(members); !remains {
		return true, nil
	}

	if addresses := v.m.peering.network.addresses; !addresses.isRedirected() {
		if err := v.locator.CheckMove(ctx, move, members); err != nil {
			return false, err
		}
		return false, addresses.redirect(move)
	}

	for v.m.requests.role.IsLeader() {
		change, remains := move.Next(members)
		if !remains {
			return true, nil
		}
		if members, err = v.m.serving.operator.Reconfigure(ctx, change); err != nil {
			return false, err
		}
	}
	return false, nil
}

// peerAddresses tells the transport where the members are: at their stored URLs, unless a move
// redirects them. Any goroutine may call its methods.
type peerAddresses struct {
	transport *peers.Transport

	mu     sync.Mutex // guards the fields below, and orders the calls of the transport
	stored map[uint64][]string
	move   start.Move
}

// setStored sets the members and their stored URLs. It keeps the map.
func (r *peerAddresses) setStored(urls map[uint64][]string) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.stored = urls
	return r.applyLocked()
}

// redirect gives the URLs of a move priority over the stored ones. nil ends that.
func (r *peerAddresses) redirect(move start.Move) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.move = move
	return r.applyLocked()
}

func (r *peerAddresses) isRedirected() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.move != nil
}

func (r *peerAddresses) applyLocked() error {
	urls := maps.Clone(r.stored)
	for id := range urls {
		if moved := r.move[id]; moved != nil {
			urls[id] = moved
		}
	}
	return r.transport.SetPeers(urls)
}
