package start

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"go.etcd.io/etcd/api/v3/version"
	"go.etcd.io/etcd/client/pkg/v3/types"
	"go.etcd.io/etcd/pkg/v3/netutil"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/chans"
	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/peers"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

const (
	// joinTimeout is the timeout for asking an existing cluster for its members. newClusterTimeout
	// is the timeout for asking a member of a new cluster, which may not have started yet. Both
	// values are those of etcd.
	joinTimeout       = 10 * time.Second
	newClusterTimeout = time.Second
	// startingTimeout is how long a joining member keeps asking for the list of members, while no
	// member sends it and at least one is still applying its raft log.
	startingTimeout = 10 * time.Second
	// askInterval is how often a member without data asks another one. rafthttp tries to connect to
	// other members as often.
	askInterval = 100 * time.Millisecond
	// resolveTimeout is the timeout for resolving host names while URLs are compared.
	resolveTimeout = 30 * time.Second
)

// findSelf looks up this member in the running cluster that it wants to join, which must have added
// it before. It returns an intent to join, whose Self is this member as the cluster knows it, and
// all members of the cluster.
//
// findSelf fails if the cluster knows that this member has run before, if the cluster has more
// learners than --max-learners allows, or if its version is not supported. Without --join, the
// members must also match --initial-cluster.
func (s Starter) findSelf(ctx context.Context, flags config.InitialCluster) (intent, []membership.Member, error) {
	running, err := s.findCluster(ctx, flags)
	if err != nil {
		return intent{}, nil, fmt.Errorf("cannot fetch cluster info from peer urls: %w", err)
	}

	if len(s.Config.Join) == 0 { // with --join, the list of members has come from the cluster itself
		if flags.Self, err = s.matchMembers(ctx, flags, running); err != nil {
			return intent{}, nil, fmt.Errorf("error validating peerURLs %s: %w", running.formatMembers(), err)
		}
	}

	// A member that has run before has lost its data, and is refused. Any other verdict lets the
	// start go on, because FirstRun asks the members again before it allows raft messages.
	in := intent{InitialCluster: flags, id: running.id, joins: true}
	if verdict, reason := in.decide(running); verdict == refuse {
		return intent{}, nil, reason
	}
	// The additions of read replicas carry their own limit. So a replica needs --max-learners only
	// for other learners, which an older version may have added.
	counted := running.members
	if membership.HasReplicaMark(flags.Self.ID) {
		counted = membership.WithoutReplicas(counted)
	}
	if learners := membership.CountLearners(counted); learners > s.Config.MaxLearners {
		return intent{}, nil, tooManyLearnersError(learners, s.Config.MaxLearners)
	}
	if err := s.checkVersions(ctx, running.members, flags.Self.ID); err != nil {
		return intent{}, nil, fmt.Errorf("incompatible with current running cluster: %w", err)
	}
	return in, running.members, nil
}

// otherURLs returns the sorted peer URLs of the other members.
func otherURLs(c config.InitialCluster) (urls []string) {
	for _, m := range c.Members {
		if m.ID != c.Self.ID {
			urls = append(urls, m.PeerURLs...)
		}
	}
	slices.Sort(urls)
	return urls
}

// noAnswer begins the errors of findCluster, as in etcd.
const noAnswer = "could not retrieve cluster information from the given URLs"

// checkHasOthers returns an error if a member that wants to join knows no other one.
func checkHasOthers(flags config.InitialCluster) error {
	if len(otherURLs(flags)) == 0 {
		return fmt.Errorf("%s: --initial-cluster=%s lists only this member; add a running one",
			noAnswer, flags)
	}
	return nil
}

// findCluster returns the running cluster, as told by another member of the flags. A starting
// member has no list of members until it has applied its raft log. If one is starting, findCluster
// retries for up to startingTimeout. Otherwise it fails after it has asked each member once.
func (s Starter) findCluster(ctx context.Context, flags config.InitialCluster) (runningCluster, error) {
	if err := checkHasOthers(flags); err != nil {
		return runningCluster{}, err
	}
	urls := otherURLs(flags)

	// With --join, the learners are known. They are asked only if no voter answers, because many
	// read replicas that join together would otherwise all connect to each other.
	isLearner := func(m membership.Member) bool { return m.IsLearner }
	voters := flags
	voters.Members = slices.DeleteFunc(slices.Clone(flags.Members), isLearner)
	voterURLs := otherURLs(voters)

	giveUp := time.Now().Add(startingTimeout)
	for {
		running, err := s.askAny(ctx, voterURLs, flags)
		if len(running.members) == 0 && len(voterURLs) < len(urls) {
			running, err = s.askAny(ctx, urls, flags)
		}
		switch {
		case len(running.members) > 0:
			return running, nil
		case !errors.Is(err, peers.ErrStarting):
			return runningCluster{}, fmt.Errorf(
				"%s: no other member of --initial-cluster=%s has answered; start one, or correct the URLs: %w",
				noAnswer, flags, err)
		}

		if !deadline.Sleep(ctx, askInterval) || time.Now().After(giveUp) {
			return runningCluster{}, fmt.Errorf(
				"failed to get raft cluster member(s) from the given URLs: the other members are starting, and none "+
					"of them has read its raft log yet; try again: %w", err)
		}
	}
}

// askAny asks the members at the URLs in parallel, and returns a response with a list of members.
// If there is none, the error has a reason for each URL.
//
// The fastest member may not have applied this one's addition yet. So after a list that does not
// fit the flags, the others get newClusterTimeout to send a better one.
func (s Starter) askAny(ctx context.Context, urls []string, flags config.InitialCluster) (runningCluster, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	ask := func(ctx context.Context, url string) (runningCluster, error) {
		return s.askCluster(ctx, url, joinTimeout)
	}

	// With --join, the flags have an earlier answer, and other machines may have joined since.
	hasSize := func(c runningCluster) bool {
		return len(s.Config.Join) > 0 || len(c.listComparable(flags)) == len(flags.Members)
	}

	var best runningCluster
	var reasons []error
	for running, err := range chans.AskEach(ctx, urls, ask) {
		if err == nil && len(running.members) == 0 { // etcd can answer with an empty list while it starts
			err = fmt.Errorf("%w: %s knows no member yet", peers.ErrStarting, running.url)
		}

		switch {
		case err != nil:
			if ctx.Err() == nil && !errors.Is(err, peers.ErrStarting) {
				s.Logger.Warn("failed to get cluster response", zap.String("address", running.url+"/members"),
					zap.Error(err))
			}
			reasons = append(reasons, err)
		case hasSize(running) && running.expects(flags.Self.PeerURLs):
			return running, nil
		case len(best.members) == 0:
			best = running
			defer time.AfterFunc(newClusterTimeout, cancel).Stop()
		case hasSize(running) && !hasSize(best):
			best = running
		}
	}

	if len(best.members) == 0 {
		return best, errors.Join(reasons...)
	}
	return best, nil
}

// listComparable returns the members that --initial-cluster must have. It may lack read replicas,
// because adding one changes no flag of the voters.
func (c runningCluster) listComparable(flags config.InitialCluster) []membership.Member {
	if len(c.members) == len(flags.Members) { // a replica may be listed under another host name
		return c.members
	}
	return slices.DeleteFunc(slices.Clone(c.members), func(m membership.Member) bool {
		return m.IsReplica() && !hasURLsOf(flags.Members, m)
	})
}

// hasURLsOf reports whether a member of a list has the peer URLs of m.
func hasURLsOf(list []membership.Member, m membership.Member) bool {
	return slices.ContainsFunc(list, func(o membership.Member) bool {
		return slices.Equal(sortedURLs(o.PeerURLs), sortedURLs(m.PeerURLs))
	})
}

// matchMembers checks that --initial-cluster has the same members as the running cluster, by their
// peer URLs. Like etcd, it resolves host names, so that different URLs can match. It returns this
// member as the running cluster knows it. After an error, the caller must ignore self.
func (s Starter) matchMembers(
	ctx context.Context, flags config.InitialCluster, running runningCluster,
) (self membership.Member, err error) {
	// During a replacement, the cluster lists both the lost member and its successor. The lost one
	// is marked by its peer URLs. --initial-cluster lacks this entry if it was written before
	// the replacement, and may have it otherwise. Drop the entry from both lists to accept either.
	flags.Members = slices.DeleteFunc(slices.Clone(flags.Members), membership.Member.IsBeingReplaced)
	running.members = slices.DeleteFunc(slices.Clone(running.members), membership.Member.IsBeingReplaced)
	running.members = running.listComparable(flags)
	if len(flags.Members) != len(running.members) {
		return self, fmt.Errorf(
			"member count is unequal: %s says that the cluster has %d members, --initial-cluster has %d: %s",
			running.url, len(running.members), len(flags.Members), running.describeDifference(flags))
	}

	match := memberMatch{
		logger:       s.Logger,
		selfName:     flags.Self.Name,
		onlyRunning:  slices.Clone(running.members),
		onlyInFlags:  slices.Clone(flags.Members),
		resolverErrs: map[uint64]error{},
	}

	// Pair the members with equal URLs first, and resolve host names only for the rest. The name of
	// a stopped member may be gone from DNS, and looking it up could use up resolveTimeout.
	withoutResolver, cancel := context.WithCancel(ctx)
	cancel() // with an ended context, URLStringsEqual asks no resolver
	match.removePairs(withoutResolver)
	withResolver, cancel := context.WithTimeout(ctx, resolveTimeout)
	defer cancel()
	match.removePairs(withResolver)

	self = match.self
	if len(match.onlyRunning) > 0 {
		m := match.onlyRunning[0]
		return self,
			fmt.Errorf("unmatched member while checking PeerURLs: no match found for existing member (%s, %v), "+
				"last resolver error (%v), according to %s: %s", types.ID(m.ID), m.PeerURLs, match.resolverErrs[m.ID],
				running.url, running.describeDifference(flags))
	}
	if self.ID == 0 { // this member was in none of the pairs
		return self,
			fmt.Errorf("unmatched member while checking PeerURLs: %s says that %s=%s is not a member of the cluster: %s",
				running.url, flags.Self.Name, strings.Join(flags.Self.PeerURLs, ","), running.describeDifference(flags))
	}
	return self, nil
}

// memberMatch pairs the members of a running cluster with those of --initial-cluster.
type memberMatch struct {
	logger   *zap.Logger
	selfName string // the name of this member in --initial-cluster

	// onlyRunning and onlyInFlags have the members that have no match in the other list yet.
	onlyRunning, onlyInFlags []membership.Member

	// resolverErrs has the error of the last comparison for each member in onlyRunning, by ID.
	resolverErrs map[uint64]error

	// self is this member as the running cluster knows it. It is zero until this member is paired.
	self membership.Member
}

// removePairs pairs each member of mm.onlyRunning with the member of mm.onlyInFlags that has the
// same peer URLs, and removes both from their lists. It sets mm.self if it pairs this member. URLs
// that differ as text are compared again with resolved host names, unless ctx has ended.
func (mm *memberMatch) removePairs(ctx context.Context) {
	var unmatched []membership.Member
	for _, m := range mm.onlyRunning {
		at := slices.IndexFunc(mm.onlyInFlags, func(listed membership.Member) bool {
			same, err := netutil.URLStringsEqual(ctx, mm.logger, sortedURLs(m.PeerURLs), listed.PeerURLs)
			mm.resolverErrs[m.ID] = err
			return same
		})
		if at < 0 {
			unmatched = append(unmatched, m)
			continue
		}

		if mm.onlyInFlags[at].Name == mm.selfName {
			mm.self = m
		}
		mm.onlyInFlags = slices.Delete(mm.onlyInFlags, at, at+1)
	}
	mm.onlyRunning = unmatched
}

func sortedURLs(urls []string) []string { return slices.Sorted(slices.Values(urls)) }

// checkVersions returns an error if this program cannot join a cluster because of its version. It
// asks the voters except self, and learners until one member has reported a version of the cluster.
// At least one must do so, and all reported versions must be supported.
func (s Starter) checkVersions(ctx context.Context, members []membership.Member, self uint64) error {
	var reasons []error // why members have reported no version of the cluster
	foundSupported := false
	voters := slices.DeleteFunc(slices.Clone(members), func(m membership.Member) bool { return m.IsLearner })
	learners := slices.DeleteFunc(slices.Clone(members), func(m membership.Member) bool { return !m.IsLearner })
	for _, m := range slices.Concat(voters, learners) {
		if m.ID == self || m.IsLearner && foundSupported {
			continue
		}

		serverVersion, clusterVersion, err := s.Client.WithTimeout(newClusterTimeout).Versions(ctx, m.PeerURLs)
		if err != nil {
			s.Logger.Warn("failed to get version of a member", zap.Stringer("remote-member-id", types.ID(m.ID)),
				zap.Error(err))
			reasons = append(reasons, fmt.Errorf("%s: %w", describeMember(m), err))
			continue
		}

		if membership.WritesV2Requests(serverVersion, clusterVersion) {
			return fmt.Errorf(
				"%s runs etcd %s in a cluster of version %s: before version 3.6 its log holds requests that this program cannot apply; "+
					"upgrade the whole cluster to etcd 3.6 first", describeMember(m), serverVersion, clusterVersion)
		}
		if clusterVersion == "not_decided" {
			reasons = append(reasons,
				fmt.Errorf("%s says that the cluster has not decided its version yet", describeMember(m)))
			continue
		}
		if !membership.VersionsCompatible(version.Version, clusterVersion) {
			return fmt.Errorf(
				"%s says that the cluster has version %s, which this program (version %s) does not support; "+
					"use a program of that version, or downgrade the cluster first", describeMember(m),
				clusterVersion, version.Version)
		}
		foundSupported = true
	}

	if foundSupported {
		return nil
	}
	return fmt.Errorf(
		"no member could be asked whether this program (version %s) supports the cluster's version; try "+
			"again when one is running: %w", version.Version, errors.Join(reasons...))
}

// runningCluster describes the cluster of another member. It comes from an answer of that member
// or, if isCaller is set, from its own request to this member.
type runningCluster struct {
	url     string // the URL at which the other member has answered
	id      uint64 // the ID of the cluster
	members []membership.Member

	// logApplied says that the other member has reported that it has applied its log.
	logApplied bool

	// hasUsers says that the cluster is known to require authentication.
	hasUsers bool

	// listComplete says that members can be trusted, because the other member has probably applied
	// its log.
	listComplete bool

	// isCaller says that the other member has tried to connect to this one, which it knows as the
	// member calledAs. Then members has only the caller.
	isCaller bool
	calledAs uint64
}

// askCluster asks the member at a peer URL for its cluster.
func (s Starter) askCluster(ctx context.Context, url string, timeout time.Duration) (runningCluster, error) {
	c, err := s.Client.WithTimeout(timeout).Members(ctx, url)
	// A member that knows of a member that has run has applied enough of its log.
	listComplete := c.LogApplied || slices.ContainsFunc(c.Members, membership.Member.HasRun)
	return runningCluster{
		url:          url,
		id:           c.ID,
		members:      c.Members,
		logApplied:   c.LogApplied,
		hasUsers:     c.HasUsers,
		listComplete: listComplete,
	}, err
}

// describeMember formats the ID, name and URLs of a member for an error.
func describeMember(m membership.Member) string {
	text := "member " + types.ID(m.ID).String()
	if m.Name != "" {
		text += " (" + m.Name + ")"
	}
	return text + " at " + strings.Join(m.PeerURLs, ",")
}

// formatMembers returns the IDs and peer URLs of the members for an error.
func (c runningCluster) formatMembers() string {
	texts := make([]string, 0, len(c.members))
	for _, m := range c.members {
		texts = append(texts, types.ID(m.ID).String()+"="+strings.Join(m.PeerURLs, ","))
	}
	return "[" + strings.Join(texts, " ") + "]"
}

func tooManyLearnersError(learners, most int) error {
	return fmt.Errorf(
		"membership: too many learner members in cluster: it has %d, and --max-learners=%d allows no more; "+
			"give all members the same --max-learners, at least %[1]d", learners, most)
}

// describeDifference returns a text for errors. It lists the members that only the running cluster
// or only --initial-cluster has, and says how to correct the flag.
func (c runningCluster) describeDifference(flags config.InitialCluster) string {
	var parts []string
	for _, m := range c.members {
		if !hasURLsOf(flags.Members, m) {
			parts = append(parts, "--initial-cluster lacks "+describeMember(m))
		}
	}
	for _, m := range flags.Members {
		if !hasURLsOf(c.members, m) {
			parts = append(parts, "the cluster lacks "+m.Name+"="+strings.Join(m.PeerURLs, ","))
		}
	}
	if len(parts) == 0 {
		parts = append(parts, "both have the same URLs")
	}

	return strings.Join(parts, ", ") +
		`; give --initial-cluster as "member add" has printed it, after all members are added or removed`
}

// expects reports whether the cluster lists a member at these peer URLs that has never run.
func (c runningCluster) expects(peerURLs []string) bool {
	return slices.ContainsFunc(c.members, func(m membership.Member) bool {
		return !m.HasRun() && slices.Equal(sortedURLs(m.PeerURLs), sortedURLs(peerURLs))
	})
}

// CheckRestartFlags compares the flags of a restarted member with v, the membership in its state.
// id is the ID of the member. It returns an error if the cluster has more learners than
// --max-learners allows, or if the state that --join has stored cannot be read.
//
// It logs a warning if the cluster has outgrown --join, and another if the member's peer URLs in v
// differ from --initial-advertise-peer-urls. Different URLs are no error, because that flag has no
// effect on a member that has a log.
func (s Starter) CheckRestartFlags(id uint64, v *membership.View) error {
	self, known := v.Member(id)
	isReplica := membership.RoleOf(id, !known || self.IsLearner) == membership.Replica
	if learners := membership.CountLearners(v.Members()); learners > s.Config.MaxLearners && !isReplica {
		return tooManyLearnersError(learners, s.Config.MaxLearners)
	}

	// Count the machines of --join. One host name can stand for several, so --expect may be higher.
	joinMachines := max(len(s.Config.Join), int(s.Config.Expect))

	// If these machines all lose their data and no other member calls them, they form a cluster.
	// That needs --expect and --initial-cluster-state=new; otherwise they only wait to join one.
	// Warn about this risk once they are less than half of the members.
	mayFormCluster := s.Config.Expect > 0 && s.Config.InitialClusterState == config.ClusterNew
	if mayFormCluster && 2*joinMachines < len(membership.WithoutReplicas(v.Members())) {
		s.Logger.Warn("the cluster has outgrown --join: if these machines lose their disks while no other member " +
			"reaches them, they found a second cluster; list all members in --join, and remove --expect")
	}

	if !known { // the state lacks this member, so there are no URLs to compare
		return nil
	}
	advertised := sortedURLs(types.URLs(s.Config.AdvertisePeerURLs).StringSlice())
	if slices.Equal(sortedURLs(self.PeerURLs), advertised) {
		return nil
	}
	// The default URL usually means that the flag was not given, so it causes no warning.
	if slices.Equal(advertised, types.URLs(config.Default().AdvertisePeerURLs).StringSlice()) {
		return nil
	}
	// The running member reports that it has lost TLS. "member update" would make that last.
	if slices.ContainsFunc(advertised, func(u string) bool { return membership.DropsTLS(self.PeerURLs, u) }) {
		return nil
	}
	// A member that has found its cluster by --join does not use the flag. It advertises the URL
	// that it stored then (see atPlace). The difference thus comes from a later "member
	// update", and a warning about the flag would mislead.
	if len(s.Config.Join) > 0 {
		c, err := ReadCandidate(s.Disk.FileSystem(), s.memberDir())
		if err != nil {
			return err
		}
		if hasStoredURL := c.Place.URL != ""; hasStoredURL {
			return nil
		}
	}
	s.Logger.Warn(
		"other members know this one by other URLs than --initial-advertise-peer-urls, which applies only to a new member; "+
			`change them with "member update", or give the --data-dir of this member`,
		zap.Stringer("local-member-id", types.ID(self.ID)), zap.String("known-as", self.Name),
		zap.Strings("peer-urls", self.PeerURLs), zap.Strings("initial-advertise-peer-urls", advertised))
	return nil
}
