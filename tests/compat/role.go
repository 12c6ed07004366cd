package compat

import (
	"flag"
	"slices"
	"strings"
	"testing"

	"github.com/dolmen-io/dolmen/tests/harness"
)

// role is the kind of cluster in a comparison and the member that receives the requests.
type role string

const (
	alone    role = ""         // the only member
	leader   role = "leader"   // of three members
	follower role = "follower" // of three members
)

// roles are those in a cluster of three.
var roles = []role{leader, follower}

// Roles in a cluster of three that has members of both kinds. It is compared with one of etcd's
// alone.
const (
	leadsEtcd    role = "leads-etcd"    // ours, two followers are etcd's
	followsEtcd  role = "follows-etcd"  // ours, the two others are etcd's
	etcdLeads    role = "etcd-leads"    // etcd's, two followers are ours
	etcdFollower role = "etcd-follower" // etcd's, the two others are ours
)

// mixed lists the kinds of the three members: the leader, the follower that receives the requests
// in a role of a follower, and the other follower.
var mixed = map[role][]harness.Kind{
	leadsEtcd:    {harness.Dolmen, harness.Etcd, harness.Etcd},
	followsEtcd:  {harness.Etcd, harness.Dolmen, harness.Etcd},
	etcdLeads:    {harness.Etcd, harness.Dolmen, harness.Dolmen},
	etcdFollower: {harness.Dolmen, harness.Etcd, harness.Dolmen},
}

// isFollower reports whether a follower receives the requests.
func (r role) isFollower() bool { return r == follower || r == followsEtcd || r == etcdFollower }

var endpoint = flag.String("endpoint", "", "whom comparisons talk to: leader or follower of three members, "+
	"leads-etcd, follows-etcd, etcd-leads or etcd-follower where members of both kinds are; empty for an only member")

// chosenRole is the role that the flag asks for.
func chosenRole(t *testing.T) role {
	t.Helper()
	r := role(*endpoint)
	if r != alone && !slices.Contains(roles, r) && mixed[r] == nil {
		t.Fatalf("-endpoint is %q; -help says what it can be", *endpoint)
	}
	return r
}

// singleMemberOnly lists the tests that make no sense with three members, with the reason. Subtests
// cannot be listed.
var singleMemberOnly = map[string]string{
	"TestSecureConnections": "is about one listener and no member behind it",
	"TestSecureChanges":     "is about one listener and no member behind it",
	"TestMetrics":           "counts requests, which other members send by themselves",
	"TestPings":             "is about connections and no member behind them",
	"TestQuotaFills":        "fills files whose sizes are each member's own",
	// It starts two single servers in every role.
	"TestRandomFindsDifference": "tests the comparison itself",
	// TestReconfigurationOfThree compares the responses of three members to reconfigurations.
	"TestLearnerOfASingleMember": "changes the only member's URLs, and removes it",
	"TestSecondVoter":            "has an only member lose its quorum",
	"TestLooseReconfiguration":   "counts the votes of an only member",
}

// sameKindOnly lists the tests that make no sense in a cluster of etcd and Dolmen, with the reason.
var sameKindOnly = map[string]string{
	"TestDowngrade": "shows when a leader raises the version, which ours does at once and etcd's within seconds",
}

// isSkipped reports whether a test makes no sense in the chosen role.
func isSkipped(t *testing.T) bool {
	t.Helper()
	name, _, _ := strings.Cut(t.Name(), "/")
	chosen := chosenRole(t)
	if reason := singleMemberOnly[name]; reason != "" && chosen != alone {
		t.Logf("only for a member that stands alone: it %s", reason)
		return true
	}
	if reason := sameKindOnly[name]; reason != "" && mixed[chosen] != nil {
		t.Logf("only for members of one kind: it %s", reason)
		return true
	}
	return false
}

// Lengths of scenarios: slow ones are left out of short runs.
const (
	quick = false
	slow  = true
)

// compareMembers is compare for a scenario about three members. It runs in the role of the flag, or
// without the flag in each role.
func compareMembers(t *testing.T, isSlow bool, opts harness.Options, scenario func(*Recorder)) {
	t.Helper()
	if isSlow && testing.Short() {
		t.Skip("too slow for -short")
	}
	t.Parallel()
	chosen := chosenRole(t)
	some := roles
	if mixed[chosen] != nil {
		some = []role{chosen}
	}
	for _, where := range some {
		if chosen != alone && chosen != where {
			continue
		}
		t.Run(string(where), func(t *testing.T) {
			t.Parallel()
			compareInRole(t, where, opts, scenario)
		})
	}
}
