package start

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"

	"go.etcd.io/etcd/client/pkg/v3/types"

	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// A member that starts without data may be new, or it may have run before and lost its data. In the
// second case it must not run, because the other members rely on votes that it has forgotten. Only
// the other members know which case it is. This file decides how the member reacts to the answer of
// each other member. The table in rules has all decisions.

// intent describes the cluster that the flags of a member without data ask for.
type intent struct {
	config.InitialCluster

	// id is the ID of the cluster that the member founds or joins.
	id uint64

	// joins says that the member joins an existing cluster (--initial-cluster-state=existing), and
	// does not found a new one.
	joins bool

	// strangers has the members of other clusters for which checkNewCluster has logged a warning,
	// so that FirstRun does not repeat it. It may be nil.
	strangers map[uint64]bool
}

// verdict is the decision of this member about another one.
type verdict int

const (
	// askAgain: the answer of the other member does not decide anything yet. This member exchanges
	// no raft messages with it, and asks it again.
	askAgain verdict = iota + 1
	// takePart: the other member belongs to the same cluster, and confirms that this member never
	// ran before.
	takePart
	// ignore: the other member belongs to another cluster. This member asks it again, because it
	// may be started anew for this cluster.
	ignore
	// refuse: this member must not run with these flags and without data.
	refuse
)

// clusterRelation says how the cluster of another member relates to the cluster that the flags
// describe.
type clusterRelation int

const (
	sameCluster clusterRelation = iota + 1
	// sameToken: it is a different cluster, but its --initial-cluster-token is the same or may be
	// the same.
	sameToken
	// otherToken: it is a different cluster, and the flags have another --initial-cluster-token.
	// The operator wants a new cluster in its place.
	otherToken
)

// selfStatus is what another member knows about this member.
type selfStatus int

const (
	anyStatus selfStatus = iota // in a rule: any of the values below
	unclear                     // the other member cannot tell yet, because it may not have applied its log
	unlisted                    // this member does not belong to the other member's cluster
	listed                      // this member belongs to the cluster and has not run

	// added is like listed, but "member add" has added this member. So its ID differs from the one
	// that the flags give it.
	added

	// ran says that this member belongs to the cluster and has run, so it had data.
	ran

	// called says that the other member tries to connect to this one, so this member belongs to its
	// cluster. Nothing else is known.
	called
)

// rule is a row of the table in rules. It maps a value of intent.joins, a relation and a status to
// a verdict.
type rule struct {
	joins    bool
	relation clusterRelation
	status   selfStatus
	verdict  verdict

	// explain returns the reason for the verdicts ignore and refuse. self is this member as the
	// other one knows it.
	explain func(t intent, running runningCluster, self membership.Member) error
}

// rules returns the table by which a member without data decides whether it may run, given the
// answer of one other member. A row has the intent of the flags, the relation of the other member's
// cluster to the intended one, and the status of this member in that cluster. The first row that
// fits gives the verdict, and there is always one that fits.
func rules() []rule {
	const founding, joining = false, true // the values of rule.joins
	return []rule{                        // joins, relation, status, verdict, explain
		// The flags ask for a new cluster, and the other member belongs to it. Only the status
		// unlisted reaches the row with anyStatus. The cluster began with this member, so it must
		// have removed this member since.
		{founding, sameCluster, unclear, askAgain, nil},
		{founding, sameCluster, listed, takePart, nil},
		{founding, sameCluster, ran, refuse, intent.explainLostData},
		{founding, sameCluster, added, refuse, intent.explainAdded},
		{founding, sameCluster, called, refuse, intent.explainCalled},
		{founding, sameCluster, anyStatus, refuse, intent.explainRemoved},

		// The other member belongs to another cluster, and the token does not show that the
		// operator wants to replace that cluster. This member must not found a new one if it has
		// run in the other cluster, was added to it, or gets connection attempts from it.
		{founding, sameToken, unclear, askAgain, nil},
		{founding, sameToken, ran, refuse, intent.explainLostData},
		{founding, sameToken, added, refuse, intent.explainAdded},
		{founding, sameToken, called, refuse, intent.explainCalled},
		{founding, sameToken, anyStatus, ignore, intent.explainOtherCluster},

		// The operator wants a new cluster, so the past of this member in the other cluster does
		// not matter. But otherToken is certain only with a complete list of members, because
		// relationOf compares the tokens by the IDs in that list.
		{founding, otherToken, unclear, askAgain, nil},
		{founding, otherToken, anyStatus, ignore, intent.explainOtherCluster},

		// The flags ask to join an existing cluster. relationOf never returns otherToken then.
		// A member of that cluster that does not list this one may not have applied the entry of
		// "member add" yet, so it is asked again.
		{joining, sameCluster, ran, refuse, intent.explainLostData},
		{joining, sameCluster, listed, takePart, nil},
		{joining, sameCluster, anyStatus, askAgain, nil},

		// The flags ask to join, but the other member's cluster has another ID than intent.id. If
		// that cluster has added this member, then intent.id is wrong. It comes from the raft log
		// of an earlier start, at which this member began to found a cluster of its own.
		{joining, sameToken, unclear, askAgain, nil},
		{joining, sameToken, added, refuse, intent.explainFoundedBefore},
		{joining, sameToken, anyStatus, ignore, intent.explainOtherCluster},
	}
}

// decide returns the verdict about another member, based on its answer or call. If the verdict is
// ignore or refuse, the error has the reason.
func (in intent) decide(running runningCluster) (verdict, error) {
	r, self := in.findRule(running)
	if r.explain == nil {
		return r.verdict, nil
	}
	return r.verdict, r.explain(in, running, self)
}

// findRule returns the first rule that fits the answer of another member, and this member as the
// other one knows it.
func (in intent) findRule(running runningCluster) (r rule, self membership.Member) {
	relation := in.relationOf(running)
	self, status := in.findSelfIn(running, relation)
	all := rules()
	i := slices.IndexFunc(all, func(r rule) bool {
		return r.joins == in.joins && r.relation == relation && (r.status == anyStatus || r.status == status)
	})
	return all[i], self
}

// relationOf compares the cluster of another member with the cluster that the flags describe.
//
// If the cluster IDs differ, the result depends on --initial-cluster-token. It is otherToken only
// if the operator has chosen a token for a new cluster, and nothing shows that the other cluster
// has this token too. Otherwise it is sameToken.
func (in intent) relationOf(running runningCluster) clusterRelation {
	if running.id == in.id {
		return sameCluster
	}

	if in.joins {
		// A joining member gets its IDs from the running cluster, so its token says nothing.
		return sameToken
	}
	if in.Token == config.Default().InitialClusterToken {
		return sameToken // the operator has not chosen a token to tell clusters apart
	}
	if running.isCaller && running.calledAs == in.Self.ID {
		// The other member has tried to connect to this one, under the ID that the token in the
		// flags gives this member. So its cluster has that token.
		return sameToken
	}

	// A member does not report its token. But the ID of an initial member is derived from its peer
	// URLs and the token. So the tokens are equal if the token in the flags yields a member's ID.
	hasIDFromToken := func(m membership.Member) bool {
		return membership.NewMember("", m.PeerURLs, in.Token, false, nil).ID == m.ID
	}
	if slices.ContainsFunc(running.members, hasIDFromToken) {
		return sameToken
	}
	return otherToken
}

// findSelfIn looks for this member in the member list that another member has sent. It returns the
// entry, or a zero one if there is none, and this member's status in that cluster. relation says
// how that cluster relates to the one in the flags.
func (in intent) findSelfIn(
	running runningCluster, relation clusterRelation,
) (self membership.Member, status selfStatus) {
	if running.isCaller { // the other member has only tried to connect, and has sent no list
		return self, called
	}

	self, found := membership.Find(running.members, in.Self.ID)

	// The list may have this member under another ID than the flags give it, for example after
	// "member add". So look for its peer URLs too. A member that joins this very cluster skips
	// that, because in.Self.ID already is the ID that the cluster has assigned.
	joinsThisCluster := in.joins && relation == sameCluster
	if !found && !joinsThisCluster {
		i := slices.IndexFunc(running.members, func(m membership.Member) bool {
			return slices.Equal(sortedURLs(m.PeerURLs), in.Self.PeerURLs)
		})
		if i >= 0 {
			self, found = running.members[i], true
		}
	}

	switch {
	case found && self.HasRun(): // even an incomplete list proves this
		return self, ran
	case !running.listComplete:
		return self, unclear
	case !found:
		return self, unlisted
	case self.ID != in.Self.ID && !self.Started():
		// An entry with another ID is either from "member add", or is an initial member of a
		// cluster with another token. Started tells them apart, because it tests for a name: an
		// initial member has one from the beginning, and an added member only after its start.
		return self, added
	}
	return self, listed
}

const replaceAdvice = "give the --data-dir and --wal-dir that it had, or if they are lost run `dolmen cluster replace` on another machine, " +
	"and start this member with --initial-cluster-state=existing"

const otherTokenAdvice = "to replace that cluster with a new one, give all new members a different --initial-cluster-token"

// explainLostData returns the error for a member that has run before and has no data now.
func (in intent) explainLostData(running runningCluster, self membership.Member) error {
	text := fmt.Sprintf("member %s has already been bootstrapped: %s knows it as %q with data of its own; %s",
		types.ID(self.ID), running.url, self.Name, replaceAdvice)
	if !in.joins {
		text += "; " + otherTokenAdvice
	}
	return errors.New(text)
}

// explainAdded returns the error for a member that was added to a running cluster, but whose flags
// ask for a new one.
func (in intent) explainAdded(running runningCluster, self membership.Member) error {
	return fmt.Errorf(
		"this member was added to the cluster of %s as %s; start it with --initial-cluster-state=existing and the --initial-cluster "+
			`that "member add" has printed; %s`, running.url, describeMember(self), otherTokenAdvice)
}

// explainFoundedBefore returns the error for a member whose log belongs to another cluster than the
// one that has added it.
func (in intent) explainFoundedBefore(running runningCluster, self membership.Member) error {
	return fmt.Errorf(
		"the raft log belongs to cluster %s, which an earlier start of this member began to create, but the member was added to cluster %s "+
			"of %s, as %s", types.ID(in.id), types.ID(running.id), running.url, describeMember(self))
}

// explainRemoved returns the error for an initial member that its cluster has removed.
func (in intent) explainRemoved(running runningCluster, _ membership.Member) error {
	return fmt.Errorf(
		"member %s=%s with ID %s is no longer in the cluster, according to %s: it was removed, and IDs are never reused; "+
			"add it again and start it with --initial-cluster-state=existing and an empty data directory",
		in.Self.Name, strings.Join(in.Self.PeerURLs, ","), types.ID(in.Self.ID), running.url)
}

// ErrAlreadyMember says that this member must not found a cluster, because members of another
// cluster try to connect to it.
var ErrAlreadyMember = errors.New("this member belongs to a cluster already")

// explainCalled returns the error for a member without data to which members of a running cluster
// try to connect.
func (in intent) explainCalled(running runningCluster, _ membership.Member) error {
	return fmt.Errorf(
		`%w: %s of cluster %s contacts it here as member %s, but there is no data; if "member add" has just added it, start it with the `+
			"--initial-cluster that was printed and --initial-cluster-state=existing; if it had data, %s; %s",
		ErrAlreadyMember, describeMember(running.members[0]), types.ID(running.id), types.ID(running.calledAs),
		replaceAdvice, otherTokenAdvice)
}

var errClusterIDMismatch = errors.New("cluster ID mismatch")

// explainOtherCluster returns the error that says that another member belongs to a different
// cluster than the flags describe. If the peer URLs of the two clusters differ, the error shows the
// difference. If they are the same, it names the other possible causes: the token, or replaced
// members.
func (in intent) explainOtherCluster(running runningCluster, _ membership.Member) error {
	isMissingInFlags := func(m membership.Member) bool {
		return !slices.ContainsFunc(in.Members, func(own membership.Member) bool {
			return slices.Equal(sortedURLs(m.PeerURLs), own.PeerURLs)
		})
	}
	sameURLs := len(running.members) == len(in.Members) && !slices.ContainsFunc(running.members, isMissingInFlags)

	why := "its members differ: " + running.describeDifference(in.InitialCluster)
	if sameURLs {
		why = "the URLs are the same, so the tokens differ, or members were replaced since it began; " +
			"give all members the same --initial-cluster-token, or join it with --initial-cluster-state=existing"
	}

	return fmt.Errorf(
		"%w: %s belongs to cluster %s, but --initial-cluster=%s with --initial-cluster-token=%s describes cluster %s: %s",
		errClusterIDMismatch, cmp.Or(running.url, "a member"), types.ID(running.id), in, in.Token, types.ID(in.id), why)
}
