package start

import (
	"fmt"
	"slices"
	"strings"

	"go.etcd.io/etcd/client/pkg/v3/types"

	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// Candidate is the state of a machine without data that looks for its cluster by --join. The
// machine stores it on disk, and reports it to the other machines. Each machine reads the states of
// the others, and changes only its own, in Step. So lost, late or repeated messages do no harm.
//
// If the machines at all addresses of --join are candidates, the first N of them in alphabetical
// order found a cluster. This is a two-phase commit:
//
//  1. The first machine proposes the cluster, with a random token.
//  2. All others agree by adopting the proposal, even those that are not founders. Before the
//     commit they drop it only if the proposer has withdrawn it or has lost its disk, or if there
//     is a cluster to join.
//  3. The proposer commits its proposal when all have agreed. Until then, it withdraws the proposal
//     if it finds a reason against it. The agreement of a machine does not count while that machine
//     has callers.
//  4. Each founder that learns of the commit starts as with --initial-cluster. So the members vote
//     and serve only when a majority of them runs.
//
// Machines may have different --join flags for a while, because an operator changes them one after
// the other. Two proposals cannot both be committed as long as their lists have a machine in
// common.
//
// A second cluster cannot be founded: a member of the first one either says that it belongs to a
// cluster, or does not answer. In both cases no other machine of --join founds one. Machines that
// have all lost their disks look like new ones. So they first listen for calls of other members
// (see callers.go), and look for a backup.
type Candidate struct {
	// ID is random. A machine that has lost its disk gets another one.
	ID uint64 `json:"id"`

	Name string `json:"name"`

	// Expect is N, the number of founders (--expect). It is 0 if the machine only joins a cluster.
	Expect int `json:"expect,omitempty"`

	// Round is the number of proposals that this machine has made.
	Round uint64 `json:"round,omitempty"`

	// Proposal is the proposal that this machine has made or adopted, nil for none.
	Proposal *Proposal `json:"proposal,omitempty"`

	// Committed says that Proposal is committed, and that this machine is one of its founders.
	Committed bool `json:"committed,omitempty"`

	// Place has the name and the peer URL of this machine in its cluster. It is zero before the
	// machine has found its cluster.
	Place Place `json:"place,omitzero"`

	// Joins says that this machine has asked a running cluster to add it. It then also asks for its
	// vote.
	Joins bool `json:"joins,omitempty"`

	// Callers are the members that have called this machine. While it has any, it makes, adopts and
	// commits no proposal. It keeps an adopted one, which the proposer may have committed already.
	Callers []Caller `json:"callers,omitempty"`
}

// Proposal describes a new cluster.
type Proposal struct {
	Proposer uint64    `json:"proposer"` // its Candidate.ID
	Round    uint64    `json:"round"`    // its Candidate.Round
	Token    string    `json:"token"`    // the --initial-cluster-token of the cluster
	Founders []Founder `json:"founders"`

	// Others are the machines of --join that do not found the cluster, but have to agree.
	Others []Founder `json:"others,omitempty"`
}

// Founder is a machine of a Proposal.
type Founder struct {
	ID uint64 `json:"id"` // its Candidate.ID
	Place
}

// Place identifies a machine in its cluster.
type Place struct {
	Name string `json:"name"` // differs from --name if another machine has the same one
	URL  string `json:"url"`  // the peer URL
}

// Answer is the state that the machine at an address has reported.
type Answer struct {
	Candidate

	// Cluster is the ID of the cluster to which the machine belongs, 0 for none. Members that were
	// not started with --join have no Candidate.
	Cluster uint64
}

// View is the information that a candidate has about the other machines.
type View struct {
	// Join has the sorted addresses of --join.
	Join []string

	// Varies says that a name in --join has several addresses. Then Join may lack some of them, and
	// can be different on each machine.
	Varies bool

	// Answers has the current answers by address. Machines that do not answer have no entry.
	Answers map[string]Answer

	// Listening says that a member of an existing cluster may still call, so that the candidate
	// must not agree to a new one yet.
	Listening bool
}

// Outlook says what a candidate does next, unless its proposal is committed.
type Outlook struct {
	// Join is the address of a member whose cluster this machine has to join, "" for none.
	Join string

	// Founders has the founders of a new cluster if this machine has just made or adopted the
	// proposal for it, or waits only for the first machine to make it. Wait is then set too.
	// Founders asks the code that runs Step to look for a backup of an earlier cluster, and to
	// discard the next state if there is one.
	Founders []Founder

	// Wait says what the machine is waiting for, and what an operator can do about it.
	Wait string
}

// clusterID returns the ID that the proposed cluster has.
func (p *Proposal) clusterID() uint64 {
	members := make([]membership.Member, 0, len(p.Founders))
	for _, f := range p.Founders {
		members = append(members, membership.NewMember(f.Name, []string{f.URL}, p.Token, false, nil))
	}
	return membership.ClusterID(members)
}

// initialCluster returns the proposal as the values of --initial-cluster and
// --initial-cluster-token for the founder with the given name.
func (p *Proposal) initialCluster(name string) (config.InitialCluster, error) {
	urls := types.URLsMap{}
	for _, f := range p.Founders {
		one, err := types.NewURLs([]string{f.URL})
		if err != nil {
			return config.InitialCluster{}, err
		}
		urls[f.Name] = one
	}
	return config.NewInitialCluster(name, urls, p.Token)
}

// machines returns the founders and the others, in the order of their addresses.
func (p *Proposal) machines() []Founder { return slices.Concat(p.Founders, p.Others) }

// hasMachines reports whether the proposal is for these machines. Their names may have changed.
func (p *Proposal) hasMachines(machines []Founder) bool {
	return slices.EqualFunc(p.machines(), machines, func(a, b Founder) bool { return a.ID == b.ID && a.URL == b.URL })
}

// holds reports whether the machine has made or adopted the proposal p.
func (c Candidate) holds(p *Proposal) bool { return c.Proposal != nil && c.Proposal.Token == p.Token }

// agreesTo reports whether the machine holds the proposal p, and knows no reason against it.
func (c Candidate) agreesTo(p *Proposal) bool { return c.holds(p) && len(c.Callers) == 0 }

// Addresses returns the addresses whose answers Step needs: those of --join, of the callers and of
// the proposal.
func (c Candidate) Addresses(join []string) []string {
	all := slices.Concat(join, c.callerURLs())
	if c.Proposal != nil {
		for _, m := range c.Proposal.machines() {
			all = append(all, m.URL)
		}
	}
	slices.Sort(all)
	return slices.Compact(all)
}

func (c Candidate) callerURLs() (urls []string) {
	for _, caller := range c.Callers {
		urls = append(urls, caller.URL)
	}
	return urls
}

// Step returns the next state of a machine that looks for its cluster by --join. If next.Committed
// is set, the machine founds a cluster. Otherwise the outlook says whether it joins a running
// cluster or waits. Candidate describes the protocol. newToken returns a random string.
//
// The machine must make the next state durable before it acts on it or reports it to others.
func (c Candidate) Step(v View, newToken func() string) (next Candidate, outlook Outlook) {
	join, answers := v.Join, v.Answers
	if c.Proposal != nil && !c.Committed {
		c = c.learnOutcome(v)
	}

	// A machine that holds a proposal makes and adopts no other one. Unless it has committed to
	// the proposal, it waits.
	if c.Proposal != nil {
		return c, Outlook{Wait: c.explainHeldProposal(answers)}
	}

	// If a cluster exists, this machine joins it. The operator has chosen the machines of --join,
	// so their cluster comes before that of a member that has called this machine.
	for _, addresses := range [][]string{join, c.callerURLs()} {
		if outlook, found := findClusterToJoin(addresses, answers); found {
			return c, outlook
		}
	}

	// A member has called, but does not answer as a member now. Its cluster may still exist, so no
	// new one is founded.
	if len(c.Callers) > 0 {
		return c, Outlook{Wait: explainSilentCaller(c.Callers[0])}
	}

	machines, wait := c.findMachines(v)
	if wait != "" {
		return c, Outlook{Wait: wait}
	}
	if v.Listening {
		return c, Outlook{Wait: "a few seconds, in which members of an existing cluster can call it"}
	}

	// machines is sorted by address and includes this machine. Only the first one proposes.
	if machines[0].ID == c.ID {
		return c.makeProposal(machines, answers, newToken)
	}
	return c.adoptProposal(machines, answers)
}

// explainHeldProposal returns the reason to wait for a machine that still holds a proposal after
// learnOutcome.
func (c Candidate) explainHeldProposal(answers map[string]Answer) string {
	// The reason is only logged, so the first caller stands for all. A caller from the proposed
	// cluster is no reason to wait. Any other caller is silent: if it had answered with its
	// cluster, learnOutcome would have dropped the proposal.
	calledByOtherCluster := len(c.Callers) > 0 && c.Callers[0].Cluster != c.Proposal.clusterID()
	if calledByOtherCluster {
		return explainSilentCaller(c.Callers[0])
	}
	return c.explainOpenProposal(answers)
}

// makeProposal proposes a cluster of the first c.Expect machines, or waits while another machine
// still holds an earlier proposal. machines must have at least c.Expect elements, and the first one
// must be c. The results are those of Step. After a new proposal, the outlook names the founders,
// and says that c waits for the others to agree.
func (c Candidate) makeProposal(
	machines []Founder, answers map[string]Answer, newToken func() string,
) (next Candidate, outlook Outlook) {
	// The others can adopt a new proposal only after they have dropped the previous one.
	for _, m := range machines {
		if m.ID != c.ID && answers[m.URL].Proposal != nil {
			return c, Outlook{Wait: m.URL + " to drop an earlier proposal"}
		}
	}

	founders := machines[:c.Expect]
	c.Round++
	c.Proposal = &Proposal{
		Proposer: c.ID,
		Round:    c.Round,
		Token:    newToken(),
		Founders: founders,
		Others:   machines[c.Expect:],
	}
	return c, Outlook{Founders: founders, Wait: c.explainOpenProposal(answers)}
}

// adoptProposal is the end of Step for all machines of --join except the first. It adopts the
// proposal of the first machine if that proposal lists the same machines and founders.
func (c Candidate) adoptProposal(machines []Founder, answers map[string]Answer) (next Candidate, outlook Outlook) {
	first, founders := machines[0], machines[:c.Expect]
	p := answers[first.URL].Proposal
	switch {
	case p == nil || p.Proposer != first.ID: // the first machine has not proposed yet
		return c, Outlook{Founders: founders, Wait: first.URL + " to found the cluster"}
	case len(p.Founders) != c.Expect || !p.hasMachines(machines):
		return c, Outlook{Wait: "the same --join on all machines: " + first.URL + " has another one"}
	}

	c.Proposal = p
	return c, Outlook{Founders: founders, Wait: c.explainOpenProposal(answers)}
}

// findClusterToJoin looks for a member of a cluster among the machines at the addresses. found is
// false if there is none. Otherwise the outlook is to join the cluster at the first such member, or
// to wait if the members belong to different clusters.
func findClusterToJoin(addresses []string, answers map[string]Answer) (outlook Outlook, found bool) {
	var members []string
	for _, url := range addresses {
		if answers[url].Cluster != 0 { // 0 if the machine belongs to no cluster, or does not answer
			members = append(members, url)
		}
	}
	if len(members) == 0 {
		return Outlook{}, false
	}

	first := members[0]
	for _, other := range members[1:] {
		if answers[other].Cluster != answers[first].Cluster {
			return Outlook{
				Wait: "a --join with members of one cluster: " + first + " and " + other + " belong to different ones",
			}, true
		}
	}
	return Outlook{Join: first}, true
}

// learnOutcome returns the next state of c, which holds a proposal but knows of no commit yet.
//
//   - If an answer shows that the proposal is committed, a founder sets Committed. Any other
//     machine drops the proposal, and joins the new cluster later.
//   - Otherwise the proposer decides the outcome itself.
//   - A machine that has adopted the proposal keeps it until it is safe to drop it.
func (c Candidate) learnOutcome(v View) Candidate {
	p := c.Proposal
	cluster := p.clusterID()

	// A machine that belongs to the proposed cluster, or has committed the proposal, proves the
	// commit.
	for _, a := range v.Answers {
		hasCommitted := a.Committed && a.holds(p)
		if a.Cluster == cluster || hasCommitted {
			return c.commit()
		}
	}

	if p.Proposer == c.ID {
		return c.decide(v)
	}

	// c has adopted the proposal of another machine. It drops the proposal if there is another
	// cluster to join, or if the proposer has withdrawn it or lost its disk (see isAbandoned).
	for _, url := range slices.Concat(v.Join, c.callerURLs()) {
		if v.Answers[url].Cluster != 0 {
			c.Proposal = nil
			return c
		}
	}
	if p.isAbandoned(v) {
		c.Proposal = nil
	}
	return c
}

// isAbandoned reports whether a machine that has adopted the proposal may drop it. It may if the
// proposer has withdrawn it. It also may if the proposer has lost its disk, but only if all
// founders answer and no name in --join has several addresses. The caller must have checked that no
// answer in v shows a commit.
func (p *Proposal) isAbandoned(v View) bool {
	if p.isWithdrawn(v) {
		return true
	}

	// The proposer may have committed before it lost its disk. A silent founder may know of that
	// commit and run the cluster, so all founders must answer.
	proposerLostDisk := false
	for _, f := range p.Founders {
		a, answered := v.Answers[f.URL]
		if !answered {
			return false
		}
		if f.ID == p.Proposer && a.ID != f.ID { // a machine without its disk has a new ID
			proposerLostDisk = true
		}
	}
	if !proposerLostDisk {
		return false
	}

	// No founder has reported a commit, but an earlier answer of the proposer that shows one may
	// still be in flight. The founder that gets it will start the cluster. Dropping the proposal is
	// safe if that founder stays in v.Join: this machine then keeps asking it, and so founds no
	// second cluster. If a name in --join has several addresses, v.Join may lack the founder.
	joinIsStable := !v.Varies
	return joinIsStable
}

// isWithdrawn reports whether an answer in v shows that the proposer no longer holds the proposal.
func (p *Proposal) isWithdrawn(v View) bool {
	for _, f := range p.Founders {
		// An answer with a lower round is from before the proposal, and says nothing about it.
		a := v.Answers[f.URL]
		if a.ID == p.Proposer && a.Round >= p.Round && !a.holds(p) {
			return true
		}
	}
	return false
}

// decide withdraws or commits the proposal that c has made, or leaves it open. It returns the next
// state of c.
//
// It withdraws the proposal if a member of a running cluster has called or answered c, or if the
// flags or the machines have changed. That is safe, because no other machine commits before the
// proposer. Otherwise it commits once all machines agree and c no longer listens for calls.
func (c Candidate) decide(v View) Candidate {
	if len(c.Callers) > 0 {
		c.Proposal = nil
		return c
	}

	for _, a := range v.Answers {
		if a.Cluster != 0 { // there is a cluster to join
			c.Proposal = nil
			return c
		}
	}

	if c.hasOutdatedProposal(v) {
		c.Proposal = nil
		return c
	}

	machines := c.Proposal.machines()
	agreed := 1 // the proposer itself
	for _, m := range machines {
		if m.ID != c.ID && v.Answers[m.URL].agreesTo(c.Proposal) {
			agreed++
		}
	}

	// c had finished listening for calls when it proposed, but it listens again after a restart.
	if agreed == len(machines) && !v.Listening {
		return c.commit()
	}
	return c
}

// hasOutdatedProposal reports whether the flags or the machines have changed since c has made its
// proposal.
func (c Candidate) hasOutdatedProposal(v View) bool {
	machines := c.Proposal.machines()
	for i, m := range machines {
		expectChanged := len(c.Proposal.Founders) != c.Expect
		joinChanged := len(machines) != len(v.Join) || v.Join[i] != m.URL // both are sorted by address

		a, answered := v.Answers[m.URL]
		isReplaced := answered && a.ID != m.ID // another machine or disk is at the address now
		if expectChanged || joinChanged || isReplaced {
			return true
		}
	}
	return false
}

// commit returns the state of c after its proposal is committed. A machine that is not a founder
// drops the proposal, and joins the cluster later.
func (c Candidate) commit() Candidate {
	i := slices.IndexFunc(c.Proposal.Founders, func(f Founder) bool { return f.ID == c.ID })
	if i < 0 {
		c.Proposal = nil
		return c
	}
	c.Committed, c.Place = true, c.Proposal.Founders[i].Place
	return c
}

// findMachines returns the machines of --join, if all of them answer and can found a cluster.
// Otherwise wait says what is missing, in words that follow "waiting for".
func (c Candidate) findMachines(v View) (machines []Founder, wait string) {
	join := v.Join
	if c.Expect == 0 { // this machine only joins a cluster
		return nil, "a cluster at " + strings.Join(join, ", ") +
			"; to found one, start all its machines with --expect and their number"
	}
	if len(join) < c.Expect {
		return nil, fmt.Sprintf("%d addresses in --join: there are only %s", c.Expect, strings.Join(join, ", "))
	}

	// If a name in --join has several addresses, each machine may see different ones, and so choose
	// different founders. That is safe only with fewer than 2*Expect machines: then any two groups
	// of founders have a machine in common, and that machine agrees to only one of them.
	if v.Varies && len(join) >= 2*c.Expect {
		return nil, fmt.Sprintf(
			"a --join that lists %d machines: it has a name with several addresses, and of %d machines two groups could found clusters",
			c.Expect, len(join))
	}

	var silent []string
	takenNames, urlByID := map[string]bool{}, map[uint64]string{}
	for _, url := range join {
		a, answered := v.Answers[url]
		earlierURL, isDuplicate := urlByID[a.ID]
		switch {
		case !answered:
			silent = append(silent, url) // it may belong to a cluster, so no new one is founded
			continue
		case isDuplicate:
			return nil, fmt.Sprintf("another --join: %s and %s are the same machine", earlierURL, url)
		case a.Expect == 0:
			return nil, fmt.Sprintf("the same --expect on all machines: %s has 0, this one has %d. "+
				"If that machine is a read replica, remove it from --join", url, c.Expect)
		case a.Expect != c.Expect:
			return nil, fmt.Sprintf("the same --expect on all machines: %s has %d, this one has %d",
				url, a.Expect, c.Expect)
		}

		name := config.UniqueName(a.Name, takenNames)
		takenNames[name], urlByID[a.ID] = true, url
		machines = append(machines, Founder{ID: a.ID, Place: Place{Name: name, URL: url}})
	}

	switch {
	case len(silent) > 0:
		advice := "; start each with the same --join and --expect, and open its port"
		if len(join) > c.Expect {
			advice += ", or remove it from --join on all machines"
		}
		return nil, strings.Join(silent, ", ") + advice
	case urlByID[c.ID] == "": // this machine is not in --join
		return nil, strings.Join(join, ", ") +
			" to found a cluster, which this machine will then join. To found one with it, add its address to --join"
	}
	return machines, ""
}

// explainOpenProposal says which machines have not agreed to the proposal of c.
func (c Candidate) explainOpenProposal(answers map[string]Answer) string {
	missing := []string{}
	for _, m := range c.Proposal.machines() {
		if m.ID != c.ID && !answers[m.URL].agreesTo(c.Proposal) {
			missing = append(missing, m.URL)
		}
	}
	if len(missing) == 0 {
		return c.Proposal.Founders[0].URL + " to found the cluster"
	}
	return strings.Join(missing, ", ") +
		" to confirm the new cluster; start each with the same --join and --expect. If one is lost for good " +
		"and no member serves clients yet, remove the data directories of the others and start them with another --join"
}
