package membership

import (
	"errors"
	"fmt"
	"slices"
	"strings"
)

// Replacement replaces a lost voter by a new member. Next decides the changes, which are those that
// an operator of etcd makes:
//
//  1. The lost member gets a peer URL that leads nowhere, so that the new one can have its address.
//  2. The new member is added under a new ID, as a learner.
//  3. When the learner has caught up, the lost member is removed.
//  4. The learner is promoted. This comes last, because a majority of four voters would need the
//     new one.
//
// The membership itself shows the progress of a replacement, so any caller can continue one that
// was interrupted. Nothing else is recorded.
//
// The number of healthy voters never decreases. The lost member keeps its vote until another copy
// of the data exists. If it comes back before that, it gets its URLs back and stays.
type Replacement struct {
	// Lost is the ID of the lost member.
	Lost uint64

	// PeerURLs are those of the new member. If they are nil, Next adds the new member with the URLs
	// of the lost one, unless the cluster already has a learner at any address. FindSuccessor says
	// which existing member counts as the new one.
	PeerURLs []string

	// Successor is the ID of the new member, or 0 if the caller does not know it. If it is set, no
	// other member counts as the new one.
	Successor uint64

	// OthersMayBeDown lets the replacement continue while other voters are down, if a majority is
	// healthy. Only an operator can know that the lost member will not be needed.
	OthersMayBeDown bool
}

// Health is the state of a member, as the caller of Replacement.Next sees it.
type Health int

// The values of Health. A member is Lagging if it runs, but knows no leader or lacks many entries
// of the log.
const (
	Down Health = iota
	Lagging
	Healthy
)

// maxHealthyLag is the lag, in entries, at which a member is no longer healthy. It allows for the
// entries that are written while the caller queries the members.
const maxHealthyLag = 1000

// KeepsUp reports whether a member that lacks lag entries of the log follows the others.
func KeepsUp(lag uint64) bool { return lag < maxHealthyLag }

// HasCaughtUp reports whether a membership change may rely on a member that has the log up to an
// index. last is the index of the last entry. The member must keep up, and lack at most a tenth of
// the log, because leaders refuse to promote it otherwise. In a short log, a few entries in flight
// exceed that tenth. So use this only to wait, and KeepsUp to report on a member.
func HasCaughtUp(index, last uint64) bool {
	return index >= last || KeepsUp(last-index) && 10*(last-index) <= last
}

// MayLackVote reports whether a replacement may have ended between its last two changes: there is
// exactly one learner besides read replicas, and an even number of voters.
func MayLackVote(members []Member) bool {
	members = WithoutReplicas(members)
	return CountLearners(members) == 1 && len(members)%2 == 1
}

var (
	// ErrReplaced says that a replacement has no change left. It is complete, unless others have
	// removed the new member.
	ErrReplaced = errors.New("membership: the member is replaced")

	// ErrNotLost says that the member to replace is running.
	ErrNotLost = errors.New("membership: the member runs")

	// ErrVoterDown says that a voter other than the lost one is not healthy. The data of the lost
	// member may then still be needed, in case it comes back.
	ErrVoterDown = errors.New("membership: another voter is not healthy")

	// ErrLearnerNotReady says that the new member has not caught up with the log.
	ErrLearnerNotReady = errors.New("membership: the new member has not caught up")
)

// nowhere is the peer URL of a member that is being replaced. No server can listen at port 0, and a
// connection to it does not leave the machine.
//
// Because each URL belongs to only one member, the cluster refuses to replace two members at once.
const nowhere = "http://127.0.0.1:0"

// ParkingURL returns a peer URL that leads nowhere. A member gets it for a moment, so that another
// one can take its URL.
func ParkingURL(id uint64) string { return fmt.Sprintf("unix://moved-%x:0", id) }

// DropsTLS reports whether a member whose stored peer URLs all have TLS would lose it at another
// URL. That is the sign of a missing setting, and never a move to advise.
func DropsTLS(stored []string, url string) bool {
	lacksTLS := func(u string) bool { return !strings.HasPrefix(u, "https:") }
	return len(stored) > 0 && !slices.ContainsFunc(stored, lacksTLS) && strings.HasPrefix(url, "http:")
}

// RestoreTLSAdvice is for a member that DropsTLS.
const RestoreTLSAdvice = "give it its --cluster-key again (cluster-key in a configuration file), " +
	"or --peer-cert-file, --peer-key-file and --peer-trusted-ca-file"

// IsBeingReplaced reports whether the replacement of the member has begun.
func (m Member) IsBeingReplaced() bool { return slices.Contains(m.PeerURLs, nowhere) }

// OriginalPeerURLs returns the peer URLs that the member had before its replacement began.
func (m Member) OriginalPeerURLs() (urls []string) {
	if !m.IsBeingReplaced() {
		return m.PeerURLs
	}
	for _, u := range m.PeerURLs {
		if original, found := strings.CutPrefix(u, nowhere+"?"); found {
			urls = append(urls, original)
		}
	}
	return urls
}

// unreachablePeerURLs returns the peer URLs for a member whose replacement begins. They contain the
// original ones, in a form that leads nowhere.
func (m Member) unreachablePeerURLs() []string {
	urls := []string{nowhere}
	for _, u := range m.PeerURLs {
		urls = append(urls, nowhere+"?"+u)
	}
	return urls
}

// Next returns the membership change that the caller must make next to continue the replacement.
// members are the current members of the cluster, and health returns the health of one of them. A
// change that adds the learner has no member ID yet.
//
// If the lost member is not down, the replacement is undone instead: each call returns one change
// that takes a step back. The error is ErrNotLost once nothing is left to undo, or if a successor
// already runs at a URL of the lost member.
//
// Errors: ErrReplaced, ErrNotLost, ErrVoterDown with the names of these voters, ErrLearnerNotReady,
// and ErrTooManyLearners if it is unclear which learner is the new member.
func (r Replacement) Next(members []Member, health func(id uint64) Health) (Change, error) {
	lost, lostIsMember := Find(members, r.Lost)
	successor, err := r.FindSuccessor(members)
	if err != nil {
		return Change{}, err
	}
	hasSuccessor := successor.ID != 0

	if lostIsMember && health(lost.ID) != Down {
		return undoReplacement(lost, successor, health)
	}

	if err := r.checkVoters(members, health); err != nil {
		return Change{}, err
	}

	displaced, mustDisplace := r.FindDisplaced(members, health)

	// The numbers are those of the steps that Replacement lists.
	switch {
	case lostIsMember && !lost.IsBeingReplaced(): // step 1
		return updateURLs(lost, lost.unreachablePeerURLs()), nil
	case mustDisplace:
		return Change{Kind: RemoveNode, ID: displaced.ID}, nil
	case lostIsMember && !hasSuccessor: // step 2
		urls := r.PeerURLs
		if urls == nil {
			urls = lost.OriginalPeerURLs()
		}
		return Change{Kind: AddLearnerNode, Member: Member{PeerURLs: urls, IsLearner: true}}, nil
	case !hasSuccessor: // the lost member is removed, and no learner is left to promote
		return Change{}, ErrReplaced
	case health(successor.ID) != Healthy:
		return Change{}, ErrLearnerNotReady
	case lostIsMember: // step 3
		return Change{Kind: RemoveNode, ID: lost.ID}, nil
	default: // step 4
		return Change{Kind: AddNode, ID: successor.ID, Member: Member{ID: successor.ID}, Promote: true}, nil
	}
}

// FindDisplaced returns the learner that Next removes before it adds the new member, if there is
// one. An attempt with other peer URLs may have left a learner that has never run, and by default a
// cluster accepts only one learner.
func (r Replacement) FindDisplaced(members []Member, health func(id uint64) Health) (learner Member, found bool) {
	_, lostIsMember := Find(members, r.Lost)
	successor, err := r.FindSuccessor(members)
	addsLearner := lostIsMember && health(r.Lost) == Down && err == nil && successor.ID == 0

	members = WithoutReplicas(members)
	i := slices.IndexFunc(members, func(m Member) bool { return m.IsLearner && !m.HasRun() && health(m.ID) == Down })
	if !addsLearner || i < 0 {
		return Member{}, false
	}
	return members[i], true
}

// FindSuccessor returns the member that takes the place of the lost one, or the zero Member if
// there is none. The successor is:
//   - If r.Successor is set: that member, until it has the vote and the lost one is removed.
//   - If r.PeerURLs is nil: the member at the original URLs of the lost one, or else the only
//     learner.
//   - Otherwise: the learner at r.PeerURLs, or a member that has already run at the original URLs
//     of the lost one.
//
// A read replica is never the successor.
//
// Error: ErrTooManyLearners if several learners could be the successor.
func (r Replacement) FindSuccessor(members []Member) (Member, error) {
	lost, lostIsMember := Find(members, r.Lost) // the zero Member if the lost one is already removed
	urlsGiven := r.PeerURLs != nil

	var learners []Member
	for _, m := range WithoutReplicas(members) {
		// Another member can have the URLs of the lost one only after step 1 of the Replacement has
		// freed them.
		hasLostURLs := m.ID != lost.ID && lost.IsBeingReplaced() && slices.Equal(m.PeerURLs, lost.OriginalPeerURLs())
		switch {
		case r.Successor != 0:
			if m.ID == r.Successor && (m.IsLearner || lostIsMember) {
				return m, nil
			}
		case hasLostURLs && (!urlsGiven || m.HasRun()):
			// An earlier step has added m at the address of the lost member. If the caller now
			// gives URLs, m keeps the place only if it has already run. m need not be a learner,
			// because the operator may have promoted it.
			return m, nil
		case m.IsLearner && slices.Equal(m.PeerURLs, r.PeerURLs): // the learner at the given URLs
			return m, nil
		case m.IsLearner && !urlsGiven: // a learner that has joined at another address
			learners = append(learners, m)
		}
	}

	switch len(learners) {
	case 0:
		return Member{}, nil
	case 1:
		return learners[0], nil
	}
	return Member{}, ErrTooManyLearners
}

// checkVoters returns ErrVoterDown unless all voters except the lost one are healthy. With
// r.OthersMayBeDown, it also accepts voters that are down, if no other voter lags and a majority of
// all voters is healthy.
func (r Replacement) checkVoters(members []Member, health func(id uint64) Health) error {
	var unhealthy []string // the labels of the voters that are down or lag
	voters, healthy, lagging := 0, 0, 0
	for _, m := range members {
		if m.IsLearner {
			continue
		}
		voters++
		switch h := health(m.ID); {
		case m.ID == r.Lost: // counts for the size of the majority, but its health is ignored
		case h == Healthy:
			healthy++
		case h == Lagging:
			lagging++
			unhealthy = append(unhealthy, m.Label())
		default:
			unhealthy = append(unhealthy, m.Label())
		}
	}
	if len(unhealthy) == 0 {
		return nil
	}

	// With OthersMayBeDown, voters may be down but must not lag, and a majority must be healthy.
	if r.OthersMayBeDown && lagging == 0 && healthy >= Quorum(voters) {
		return nil
	}
	return fmt.Errorf("%w: %s", ErrVoterDown, strings.Join(unhealthy, ", "))
}

// undoReplacement returns the next change that ends a replacement because the lost member runs
// again. A new member that has its URLs is removed first, unless it runs too.
func undoReplacement(lost, successor Member, health func(id uint64) Health) (Change, error) {
	urls := lost.OriginalPeerURLs()
	hasURL := slices.ContainsFunc(urls, func(u string) bool { return slices.Contains(successor.PeerURLs, u) })
	switch {
	case !lost.IsBeingReplaced(), hasURL && health(successor.ID) != Down:
		return Change{}, ErrNotLost
	case hasURL:
		return Change{Kind: RemoveNode, ID: successor.ID}, nil
	}
	return updateURLs(lost, urls), nil
}

func updateURLs(m Member, urls []string) Change {
	return Change{Kind: UpdateNode, ID: m.ID, Member: Member{ID: m.ID, PeerURLs: urls}}
}
