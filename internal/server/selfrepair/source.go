package selfrepair

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/dolmen-io/dolmen/internal/peers"
	"github.com/dolmen-io/dolmen/internal/snapshots"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

const (
	// deliveryTimeout is how long a member may take to accept its offer.
	deliveryTimeout = 5 * time.Second

	// turnTime is how long a member has the turn to restart, unless it ends the turn earlier.
	turnTime = time.Minute
)

var (
	errNoMember = errors.New("the sender is no member of this cluster")
	errNoTurn   = errors.New("another member is restarting for a repair")
)

// SourceConfig gives a Source access to a running member.
type SourceConfig struct {
	Cluster    uint64
	Roster     membership.Roster
	WasRemoved func(id uint64) bool
	Client     *peers.Client
	LogKeeper  *snapshots.LogKeeper

	// Offers is nil unless the engine has files to offer.
	Offers *snapshots.Offers

	// FaultsOf returns the known faults of any member.
	FaultsOf func(id uint64) membership.Faults

	// IsUnconfirmed reports whether this member began without data, and may still lack the cluster's.
	IsUnconfirmed func() bool

	// RecordExport is snapshots.SenderConfig.RecordExport.
	RecordExport func(ctx context.Context, to membership.Member, index uint64) error
}

// Source helps other members to repair themselves. Any goroutine may use it.
type Source struct {
	SourceConfig

	// offering lets one request at a time flush the engine and hold its files.
	offering sync.Mutex

	turn struct {
		sync.Mutex
		holder uint64
		until  time.Time
	}
}

// findMember returns the member that a request names.
func (s *Source) findMember(cluster, id uint64) (membership.Member, error) {
	members := s.Roster.All()
	i := slices.IndexFunc(members, func(m membership.Member) bool { return m.ID == id })
	switch {
	case cluster == s.Cluster && s.WasRemoved(id):
		return membership.Member{}, membership.ErrRemoved
	case cluster != s.Cluster || i < 0:
		return membership.Member{}, errNoMember
	}
	return members[i], nil
}

// GiveOffer delivers an offer to a member that repairs itself. It handles peers.AskOfferPath.
//
// The ID in a request proves nothing. So the offer goes to the peer URLs that the cluster has
// stored for that member, and never to the sender of the request.
func (s *Source) GiveOffer(ctx context.Context, r OfferRequest) (_ struct{}, err error) {
	to, err := s.findMember(r.Cluster, r.Member)
	if err != nil {
		return struct{}{}, err
	}
	s.offering.Lock()
	defer s.offering.Unlock()
	if err := s.checkGives(to, r.Format); err != nil {
		return struct{}{}, err
	}

	held, err := s.Offers.Hold(to.ID)
	if err != nil {
		return struct{}{}, err
	}
	client, delivery := s.Client.WithTimeout(deliveryTimeout), Delivery{Nonce: r.Nonce, Offer: held.Offer}
	if err = client.Call(ctx, to.OriginalPeerURLs(), peers.TakeOfferPath, delivery, nil); err != nil {
		err = fmt.Errorf("deliver the offer to the member's peer URL: %v", err) //nolint:errorlint // not this member's answer
	} else {
		err = s.RecordExport(ctx, to, held.At.Index)
	}
	if err != nil {
		held.Close()
		return struct{}{}, err
	}

	s.Offers.Publish(held)
	return struct{}{}, nil
}

// checkGives returns an error unless this member may give its files to another one.
func (s *Source) checkGives(to membership.Member, format string) error {
	faults := s.FaultsOf(s.Roster.Self)
	switch {
	case s.Offers == nil || s.Offers.Format() != format:
		return fmt.Errorf("this member has no files of the format %.40q", format)
	case s.Roster.Role() != membership.Voter:
		return errors.New("this member has no vote")
	case s.IsUnconfirmed():
		return errors.New("this member has begun without data, and has not caught up")
	case !faults.Allow(membership.GivesFiles):
		return errors.New("this member " + faults.Obstacle(membership.GivesFiles))
	case s.FaultsOf(to.ID)&membership.OtherData != 0:
		// Two wrong members can outvote a sound one, so a person decides which data stays.
		return errors.New("the sender's data differs from that of the others, so it needs a replacement")
	}
	return nil
}

// NoteCopy keeps the raft log for a member that fetches a copy. It handles peers.CopyingPath.
func (s *Source) NoteCopy(_ context.Context, r snapshots.CopyReport) (struct{}, error) {
	_, err := s.findMember(r.Cluster, r.Member)
	if err == nil {
		s.LogKeeper.NoteCopy(r.Member, r.Index)
	}
	return struct{}{}, err
}

// TurnRequest asks a voter for the turn to restart, or ends that turn.
type TurnRequest struct {
	Cluster uint64 `json:"cluster,string"`
	Member  uint64 `json:"member,string"`
	IsOver  bool   `json:"over,omitempty"`
}

// GiveTurn gives one member at a time the turn to restart. It handles peers.RestartTurnPath.
func (s *Source) GiveTurn(_ context.Context, r TurnRequest) (struct{}, error) {
	if _, err := s.findMember(r.Cluster, r.Member); err != nil {
		return struct{}{}, err
	}

	s.turn.Lock()
	defer s.turn.Unlock()
	switch now := time.Now(); {
	case s.turn.holder != r.Member && now.Before(s.turn.until):
		return struct{}{}, errNoTurn
	case r.IsOver:
		s.turn.until = now
	default:
		s.turn.holder, s.turn.until = r.Member, now.Add(turnTime)
	}
	return struct{}{}, nil
}
