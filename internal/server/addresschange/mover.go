// Package addresschange notices that a running member has a new address, and carries out
// --new-peer-urls. start.Locator asks the other members, and start.Move says why a move loses no
// write.
package addresschange

import (
	"context"
	"crypto/rand"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/types"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/chans"
	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/peers"
	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/server/start"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

const (
	// moveInterval is the pause between two looks at the member's address, and between two
	// attempts at --new-peer-urls.
	moveInterval = time.Second

	// maxUndecided limits the looks of a member that cannot reach its own address, as behind NAT.
	maxUndecided = 300

	// moveLogInterval is the least time between two log lines about a move that waits.
	moveLogInterval = 10 * time.Second

	// maxNeedlessMoves is the number of failed attempts after which a member that has a leader
	// drops --new-peer-urls. A forgotten flag must not take effect much later.
	maxNeedlessMoves = 20
)

// StartAddress is what a starting member finds out about its address. It does not change
// afterwards.
type StartAddress struct {
	// Self has the name and the URLs that the member advertises.
	Self start.Self

	locator start.Locator

	// atStart has the members as of the log's commit index at the start.
	atStart []membership.Member

	// isUsed is true if an earlier start has completed this --new-peer-urls.
	isUsed bool
}

// FindStartAddress returns the address of a starting member. given has the settings without what
// --join has stored, and a client that accepts responses of any cluster.
func FindStartAddress(
	ctx context.Context, given start.Starter, eng engine.Engine, opened start.Result,
) (a StartAddress, err error) {
	urls, err := given.Config.ReadNewPeerURLs()
	if err != nil {
		return a, err
	}
	a.locator = start.Locator{Starter: given, Own: peers.Identity{
		Cluster: opened.Cluster, Member: opened.Member, Run: rand.Text(), NewPeerURLs: urls.String(),
	}}
	if a.isUsed = a.locator.RecallMove(opened); a.isUsed {
		settled := *given.Config
		settled.NewPeerURLs = "" // Own keeps the list, for members that have not completed the move
		a.locator.Config = &settled
	}

	if a.atStart, err = a.locator.CommittedMembers(eng, opened); err != nil {
		return a, err
	}
	a.Self = a.locator.FindSelf(ctx, opened.Self, a.atStart)
	return a, nil
}

// Identity returns what the member answers at peers.IdentityPath.
func (a StartAddress) Identity() peers.Identity { return a.locator.Own }

// StoredURLs returns the peer URLs by which the cluster knew the member at the start.
func (a StartAddress) StoredURLs() []string { return a.locator.StoredURLs(a.atStart) }

// Config gives a Mover access to a member.
type Config struct {
	StartAddress
	Logger    *zap.Logger
	Addresses *PeerAddresses
	Ready     <-chan struct{} // closed when the member serves clients

	// Files is a consensus.LogBarrier.Guard.
	Files files.System

	// KnownMembers returns the members. known is false until the member has applied its log.
	KnownMembers func() (members []membership.Member, known bool)

	AppliedIndex        func() uint64
	HasLeader, IsLeader func() bool
	Reconfigure         func(context.Context, membership.Change) ([]membership.Member, error) // see operations.Operator
}

// Mover notices that the member has a new address, and carries out --new-peer-urls.
type Mover struct {
	Config

	// newURL is the member's peer URL if the cluster has stored another one. obstacle says why
	// --new-peer-urls has no effect yet. Both hold strings, which are empty otherwise.
	newURL, obstacle atomic.Value
}

// NewMover returns a mover that knows of no new address.
func NewMover(c Config) *Mover {
	v := &Mover{Config: c}
	v.newURL.Store("")
	v.obstacle.Store("")
	return v
}

// CheckNoCopy returns an error if the member already runs elsewhere. The peer URLs must be served.
func (v *Mover) CheckNoCopy(ctx context.Context) error {
	defer v.locator.Client.CloseIdleConnections()
	return v.locator.CheckNoCopy(ctx, v.atStart)
}

// Describe returns the member's move for the status page, nil if there is none.
func (v *Mover) Describe(isUser bool) *protocol.Move {
	move := protocol.Move{URL: v.newURL.Load().(string), Obstacle: v.obstacle.Load().(string)}
	switch {
	case move.URL == "":
		return nil
	case !isUser:
		return &protocol.Move{}
	}
	return &move
}

// awaitRound waits for up to moveInterval, and until the member has applied its log. It returns the
// members, or nil when ctx ends.
func (v *Mover) awaitRound(ctx context.Context) []membership.Member {
	ticker := deadline.NewTicker(moveInterval)
	defer ticker.Stop()
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-ticker.C:
		}
		if members, known := v.KnownMembers(); known && len(members) > 0 {
			return members
		}
	}
}

// WatchAddress keeps newURL up to date until ctx ends. It fails if the member proves to be a copy.
func (v *Mover) WatchAddress(ctx context.Context) error {
	isSettled, undecided := false, 0
	for members := v.awaitRound(ctx); members != nil; members = v.awaitRound(ctx) {
		hasLeader := v.HasLeader()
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
		if at.IsUndecided {
			undecided++
		}
		isSettled = at.URL == "" && (!at.IsUndecided || undecided > maxUndecided)

		if before := v.newURL.Swap(at.URL); at.URL != "" && before != at.URL {
			v.logNewAddress(at, members)
		}
	}
	return nil
}

func (v *Mover) logNewAddress(at start.Location, members []membership.Member) {
	if own := v.locator.StoredURLs(members); membership.DropsTLS(own, at.URL) {
		v.Logger.Warn("this member runs without TLS, but its cluster has stored a peer URL with TLS",
			zap.String("peer-url", at.URL), zap.Strings("stored-peer-urls", own),
			zap.String("advice", membership.RestoreTLSAdvice))
		return
	}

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
	v.Logger.Warn("this member has a new address, but the members look for each other at their stored peer URLs",
		zap.Stringer("local-member-id", types.ID(v.locator.Own.Member)), zap.String("new-peer-url", at.URL),
		zap.Any("stored-peer-urls", stored), zap.String("advice", advice))
}

// Run carries out --new-peer-urls. It returns when the flag has no further effect, or ctx ends.
func (v *Mover) Run(ctx context.Context) error {
	if v.locator.Own.NewPeerURLs == "" {
		return nil
	}
	if v.isUsed {
		v.Logger.Warn("--new-peer-urls is ignored, because an earlier start already used it; remove the flag")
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
			// The record makes later starts ignore the flag. A full disk must not end the member.
			err = v.locator.RecordMove(v.Files, v.AppliedIndex())
			v.Logger.Info("the cluster has stored the URLs of --new-peer-urls; remove the flag", zap.Error(err))
			return v.Addresses.redirect(nil)
		case err == nil || ctx.Err() != nil:
			v.obstacle.Store("")
			continue
		case chans.IsClosed(v.Ready) && !v.Addresses.isRedirected():
			needless++
		}

		if needless == maxNeedlessMoves {
			v.Logger.Warn("--new-peer-urls is ignored, because the cluster works without it; remove the flag",
				zap.Error(err))
			return nil
		}
		v.obstacle.Store(err.Error())
		if time.Since(logged) > moveLogInterval {
			logged = time.Now()
			v.Logger.Warn("--new-peer-urls has no effect yet; trying again", zap.Error(err))
		}
	}
	return nil
}

// advance redirects the raft messages if the move is safe. The leader also stores the new URLs.
func (v *Mover) advance(ctx context.Context, members []membership.Member) (isComplete bool, err error) {
	move, err := v.locator.PlanMove(members)
	if err != nil {
		return false, err
	}
	if _, remains := move.Next(members); !remains {
		return true, nil
	}

	if addresses := v.Addresses; !addresses.isRedirected() {
		if err := v.locator.CheckMove(ctx, move, members); err != nil {
			return false, err
		}
		return false, addresses.redirect(move)
	}

	for v.IsLeader() {
		change, remains := move.Next(members)
		if !remains {
			return true, nil
		}
		if members, err = v.Reconfigure(ctx, change); err != nil {
			return false, err
		}
	}
	return false, nil
}
