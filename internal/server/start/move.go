package start

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"path/filepath"
	"slices"
	"strings"
	"syscall"

	"go.etcd.io/etcd/client/pkg/v3/types"

	"github.com/dolmen-io/dolmen/internal/base/chans"
	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// Move has the peer URLs of --new-peer-urls by member ID.
//
// Members that have all changed their addresses cannot commit a "member update". With the flag,
// they send their raft messages to the new URLs, elect a leader as usual, and that leader proposes
// the updates. No log is rewritten, so each acknowledged write stays.
//
// Members never move without the flag. They cannot tell a move from copies of their directories on
// a network that does not reach the originals.
type Move map[uint64][]string

// moveRecord is the content of datadir.MovedFile. Without it, a flag that stays set could take back
// a later "member update".
type moveRecord struct {
	URLs string `json:"urls"`

	// Index is an index of the log at which the cluster had these URLs.
	Index uint64 `json:"index"`
}

func (l Locator) moveRecordPath() string { return filepath.Join(l.memberDir(), datadir.MovedFile) }

// RecordMove notes that the cluster has the URLs of --new-peer-urls at an index of its log.
func (l Locator) RecordMove(fsys files.System, index uint64) error {
	return files.WriteJSON(fsys, l.moveRecordPath(), moveRecord{URLs: l.Own.NewPeerURLs, Index: index})
}

// RecallMove reports whether an earlier start has completed this --new-peer-urls. A start with
// another list, or none, removes the record. A record that cannot be read or removed must not
// prevent a start.
func (l Locator) RecallMove(from Result) (isUsed bool) {
	record, _ := files.ReadJSON[moveRecord](l.Disk.FileSystem(), l.moveRecordPath())
	switch record.URLs {
	case "":
		return false
	case l.Own.NewPeerURLs:
		// After a crash, the member may not know that the move was committed, and needs the flag.
		return record.Index <= max(from.Consensus.Applied, from.Consensus.HardState.GetCommit())
	}
	_ = l.Disk.FileSystem().Remove(l.moveRecordPath())
	return false
}

// PlanMove assigns the URLs of --new-peer-urls to members.
func (l Locator) PlanMove(members []membership.Member) (Move, error) {
	given, err := l.Config.ReadNewPeerURLs()
	if err != nil {
		return nil, err
	}

	move := Move{}
	for _, label := range slices.Sorted(maps.Keys(given)) {
		named := slices.DeleteFunc(slices.Clone(members), func(m membership.Member) bool {
			return m.Name != label && types.ID(m.ID).String() != label
		})
		if len(named) != 1 {
			return nil, fmt.Errorf("%d members have the name or ID %q; the members are %s", len(named), label,
				runningCluster{members: members}.formatMembers())
		}
		id := named[0].ID
		move[id] = sortedURLs(append(move[id], given[label].StringSlice()...))
	}
	return move, nil
}

// Next returns the next membership change of the move, and false if the move is complete.
func (move Move) Next(members []membership.Member) (membership.Change, bool) {
	update := func(id uint64, urls ...string) membership.Change {
		return membership.Change{Kind: membership.UpdateNode, ID: id, Member: membership.Member{ID: id, PeerURLs: urls}}
	}
	for _, m := range members {
		urls := move[m.ID]
		if urls == nil || slices.Equal(urls, sortedURLs(m.OriginalPeerURLs())) {
			continue
		}

		// Machines may have exchanged addresses, but two members cannot have the same URL. So its
		// former owner first gets one that leads nowhere.
		for _, u := range urls {
			if owner, found := memberAt(members, u); found && owner.ID != m.ID {
				return update(owner.ID, membership.ParkingURL(owner.ID)), true
			}
		}
		return update(m.ID, urls...), true
	}
	return membership.Change{}, false
}

// CheckMove returns an error unless the members may use their new URLs:
//   - The move has this member, and a majority of the voters.
//   - Each member of the move answers at its new URLs, and has the same --new-peer-urls.
//   - No member runs at any other stored URL. It could be the original of a copy, or form a
//     majority with one.
//
// It does not wait for other read replicas, which can neither form a majority nor prevent one.
func (l Locator) CheckMove(ctx context.Context, move Move, members []membership.Member) error {
	voters, moving := 0, 0
	for _, m := range members {
		if !m.IsLearner {
			voters++
			moving += min(len(move[m.ID]), 1)
		}
	}
	if move[l.Own.Member] == nil || moving < membership.Quorum(voters) {
		return errors.New("the flag must list all running members, which must be a majority; " +
			`while the cluster has a leader, use "member update" instead`)
	}

	failures := make([]error, len(members))
	chans.Each(members, func(i int, m membership.Member) {
		if m.IsReplica() && m.ID != l.Own.Member {
			return
		}
		failures[i] = errors.Join(l.checkArrived(ctx, move, m), l.checkLeft(ctx, move, m))
	})
	return errors.Join(append(failures, ctx.Err())...)
}

// checkArrived returns an error unless a member answers at its new URLs, and agrees to the move.
func (l Locator) checkArrived(ctx context.Context, move Move, m membership.Member) error {
	for _, u := range move[m.ID] {
		id, err := l.Client.WithTimeout(downTimeout).Identify(ctx, u)
		isSelf := m.ID == l.Own.Member
		switch {
		case err != nil && isSelf: // NAT may prevent it, and the others check this URL too
		case err != nil:
			return fmt.Errorf("member %s does not answer at %s: %w", m.Label(), u, err)
		case id.Run == "":
			return fmt.Errorf("the program at %s lacks this flag; install this version of Dolmen there", u)
		case id.Cluster != l.Own.Cluster || id.Member != m.ID || isSelf && id != l.Own:
			return fmt.Errorf("%s should be member %s, but is another process: member %s of cluster %s",
				u, m.Label(), types.ID(id.Member), types.ID(id.Cluster))
		case id.NewPeerURLs != l.Own.NewPeerURLs:
			return fmt.Errorf("member %s at %s does not have the same --new-peer-urls yet", m.Label(), u)
		}
	}
	return nil
}

func trimScheme(url string) string {
	_, address, _ := strings.Cut(url, "://")
	return address
}

// checkLeft returns an error if a member may run at a stored URL that the move lacks.
func (l Locator) checkLeft(ctx context.Context, move Move, m membership.Member) error {
	inUse := slices.Concat(slices.Collect(maps.Values(move))...)
	for _, u := range m.OriginalPeerURLs() {
		// checkArrived finds out which member has an address in use, also if that has changed to TLS.
		if slices.ContainsFunc(inUse, func(other string) bool { return trimScheme(other) == trimScheme(u) }) {
			continue
		}
		// After a move, there often is no route to the old network.
		if err := l.requireDown(ctx, u, l.Own.Cluster); err != nil && !errors.Is(err, syscall.ENETUNREACH) {
			return fmt.Errorf("%s %w; if it has not moved, list it with that URL", describeMember(m), err)
		}
	}
	return nil
}
