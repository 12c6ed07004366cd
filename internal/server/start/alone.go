package start

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"

	"go.etcd.io/etcd/client/pkg/v3/types"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/display"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/consensus"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/state/membership"
	"github.com/dolmen-io/dolmen/internal/wal"
)

// CheckAlone keeps a member from serving a cluster of its own by mistake. It returns
// datadir.ErrMismatch if the data belongs to a cluster of one member, but the flags describe the
// member as part of another cluster. The usual cause is that the machine was first started without
// settings, and got its flags only later.
//
// A cluster that ever had another member passes the check. It has shrunk by removals or by
// --force-new-cluster, and its last member may still have the old flags.
//
// CheckAlone first looks for a conflict in the flags themselves, and then asks the machines that
// the flags name. Their answers cause an error only if a first start without --join has founded
// this member's cluster. Otherwise, as after a restore, they cause at most a warning.
func (s Starter) CheckAlone(ctx context.Context, eng engine.Engine, from Result) error {
	// A conflict needs data from an earlier start. A member with a FirstRun is not alone, because
	// only clusters of several members have one.
	if !from.Reopened || from.FirstRun != nil || !s.namesMachines() {
		return nil
	}

	c := from.Consensus
	replayed, err := loadMembership(eng, s.Config.MaxLearners, from.Member, c)
	if err != nil {
		return err
	}
	if err := replayed.replayRange(c.Entries, c.Applied, consensus.LastIndex(c.Entries)); err != nil {
		return err
	}
	return s.checkLoneMember(ctx, from.Identity, replayed.table.CurrentView())
}

// PredictRestart returns the error of CheckStaysLocked, CheckRestartFlags or CheckAlone for a
// member that may still run in another process. v has its cluster's members. s needs no
// PeerListeners, and of its Disk only the file system. PredictRestart changes nothing.
func (s Starter) PredictRestart(ctx context.Context, id Identity, v *membership.View) error {
	self, _ := v.Member(id.Member)
	if err := s.checkStaysLocked(self); err != nil {
		return err
	}
	if err := s.CheckRestartFlags(id.Member, v); err != nil || !s.namesMachines() {
		return err
	}
	s.isPrediction = true
	return s.checkLoneMember(ctx, id, v)
}

// namesMachines reports whether the flags may name other machines than this one.
func (s Starter) namesMachines() bool { return len(s.Config.Join) > 0 || len(s.listedMembers()) >= 2 }

// checkLoneMember is CheckAlone for flags that name machines. v has the cluster's members.
func (s Starter) checkLoneMember(ctx context.Context, id Identity, v *membership.View) error {
	self, found := v.Member(id.Member)
	if hasBeenAlone := found && len(v.Members()) == 1 && len(v.RemovedIDs()) == 0; !hasBeenAlone {
		return nil
	}

	origin, err := s.findOrigin()
	if err != nil {
		return err
	}

	// Find out whether --initial-cluster or --join lists this member. Its peer URL may have a host
	// name or an IP address, so compare it with --join both as written and as resolved.
	initialClusterURLs := s.listedMembers()
	joinURLs := types.URLs(s.Config.Join).StringSlice()
	var joinAddresses []string
	if !s.isOffline {
		joinAddresses, _ = s.Config.JoinAddresses(ctx, s.Resolver)
	}
	flagURLs := slices.Concat(initialClusterURLs, joinAddresses, joinURLs)
	lone := loneMember{
		peerURLs: self.PeerURLs,
		origin:   origin,
		isListed: slices.ContainsFunc(self.PeerURLs, func(u string) bool { return slices.Contains(flagURLs, u) }),
	}

	if s.isOffline && slices.ContainsFunc(joinURLs, needsDNS) {
		lone.isListed = true // a name may lead here
	}

	if err := s.checkLoneFlags(lone); err != nil || s.isOffline {
		return err
	}
	return s.checkLoneAnswers(ctx, lone, id.Cluster, slices.Concat(joinAddresses, initialClusterURLs))
}

// loneMember describes this member, whose cluster has never had another one.
type loneMember struct {
	peerURLs []string
	origin   loneOrigin

	// isListed says that --join or --initial-cluster has one of peerURLs. The operator may then
	// plan to grow this cluster into the one that the flags describe.
	isListed bool
}

// checkLoneFlags returns datadir.ErrMismatch if the flags show that the operator did not want this
// cluster of one member. It asks no other machine. The caller must have checked that --join is set,
// or that --initial-cluster has several members.
func (s Starter) checkLoneFlags(lone loneMember) error {
	hasJoin := len(s.Config.Join) > 0
	switch {
	case lone.origin == plainStart && s.Config.Expect > 1:
		// The operator wants the machines to found a cluster together, but this machine has
		// already founded one of its own.
		return s.explainAlone(fmt.Sprintf("--expect=%d asks for a larger one", s.Config.Expect),
			"start it with --expect=1")
	case lone.origin == plainRestore && s.Config.Expect > 1 && !lone.isListed:
		// The operator has restored without --join, and the member got an address that --join
		// lacks. The other machines of the larger cluster would not find the member there.
		return fmt.Errorf("%w: %s was restored as a cluster of only this member, at %s, but --join lacks that address "+
			"and --expect=%d asks for a larger cluster. On each machine, move the data directory away and restore again "+
			"with the member's --join and --expect. To keep it as a cluster of its own, start it with --expect=1",
			datadir.ErrMismatch, s.Config.DataDir, strings.Join(lone.peerURLs, ","), s.Config.Expect)
	case lone.origin == plainStart && !hasJoin && !lone.isListed:
		// Without --join, it is --initial-cluster that names other machines, and it lacks this
		// member's address. The operator has added the flag after a start with the default address.
		_, overrideAdvice := s.machinesFlag()
		return s.explainAlone("--initial-cluster describes another one", overrideAdvice)
	}
	return nil
}

// checkLoneAnswers checks whether this member was meant for another cluster than its own, which has
// the ID cluster. It asks the machines that the flags name, at addresses, and looks for two signs:
//   - One of the machines belongs to another cluster.
//   - --join lists only other machines, and --expect is not set.
//
// Both are errors if a first start without --join has founded this cluster (plainStart), because
// that start may have been a mistake. Otherwise the first sign is logged as a warning, and the
// second is ignored.
func (s Starter) checkLoneAnswers(ctx context.Context, lone loneMember, cluster uint64, addresses []string) error {
	otherURL, foundSelf, err := s.findOtherCluster(ctx, cluster, addresses)
	if err != nil {
		return err
	}

	flag, overrideAdvice := s.machinesFlag()
	foundOtherCluster := otherURL != ""
	flagsLeadHere := lone.isListed || foundSelf
	switch {
	case foundOtherCluster && lone.origin == plainStart:
		return s.explainAlone(otherURL+" of "+flag+" belongs to another one", overrideAdvice)
	case foundOtherCluster: // as after a restore, while a member of the old cluster still runs
		s.Logger.Warn("this member is a cluster of its own, but a machine in its flags belongs to another cluster; "+
			"if that is the old one, stop the member there", zap.String("peer-url", otherURL), zap.String("flag", flag))
	case lone.origin == plainStart && s.Config.Expect == 0 && !flagsLeadHere:
		// --join is set here, because checkLoneFlags refuses an --initial-cluster that lacks this
		// member. Without --expect, --join asks this machine to join an existing cluster.
		return s.explainAlone("--join has only other machines", overrideAdvice)
	}
	return nil
}

// machinesFlag returns two texts for messages: the flag that names the other machines, and the
// advice how to start the member in spite of a conflict with that flag.
func (s Starter) machinesFlag() (flag, override string) {
	if len(s.Config.Join) > 0 {
		return "--join", "start it without --join and --expect"
	}
	return "--initial-cluster", "start it without --initial-cluster"
}

// listedMembers returns the peer URLs in --initial-cluster if that flag names several members.
func (s Starter) listedMembers() []string {
	flags, err := config.ReadInitialCluster(s.Config)
	if err != nil || len(flags.Members) < 2 { // a member with data may have outdated flags
		return nil
	}
	return slices.Concat(flags.Self.PeerURLs, otherURLs(flags))
}

// loneOrigin says how a cluster of one member has begun.
type loneOrigin int

const (
	otherOrigin  loneOrigin = iota // it was founded or restored with --join, or its origin is unknown
	plainStart                     // a first start without --join
	plainRestore                   // a restore without --join
)

// findOrigin tells from the data directory whether this member's cluster began with a first start
// or with a restore. It returns otherOrigin if that start or restore had --join, or if the log no
// longer shows the origin. The cluster must never have had another member.
func (s Starter) findOrigin() (loneOrigin, error) {
	fsys := s.Disk.FileSystem()

	// The Candidate is the record that a machine with --join keeps in its data directory.
	candidate, err := ReadCandidate(fsys, s.memberDir())
	if err != nil {
		return otherOrigin, err
	}
	if candidate.Committed { // a start with --join has founded the cluster
		return otherOrigin, nil
	}

	// The end of a log that is being written looks like that of a copy.
	logOptions := wal.Options{Files: fsys, Copied: s.isPrediction}
	checkpoints, err := wal.Checkpoints(datadir.WALDir(s.Config.DataDir, s.Config.WALDir), logOptions)
	if err != nil {
		return otherOrigin, err
	}
	hasIndex := func(index uint64) bool {
		return slices.ContainsFunc(checkpoints, func(c wal.Checkpoint) bool { return c.Index == index })
	}

	// Each new log begins with a checkpoint at index 0. A restore of one member, also by etcdutl,
	// adds one at index 1. If the log no longer has its beginning, the origin is unknown.
	hasLogStart := hasIndex(0)
	wasRestored := hasIndex(1)

	// A restore stores a Candidate if it has --join, and none otherwise.
	hasCandidate := candidate.ID != 0
	switch {
	case wasRestored && !hasCandidate:
		return plainRestore, nil
	case hasLogStart && !wasRestored:
		// This holds even with a Candidate. That Candidate is not committed, so it is left from a
		// start with --join that founded no cluster.
		return plainStart, nil
	}
	return otherOrigin, nil
}

// findOtherCluster looks for another cluster among the machines at addresses. other is the address
// of another machine that belongs to any cluster, "" if there is none. That cluster cannot be this
// member's, which has no other members. foundSelf says whether one of the addresses leads to this
// machine. If there is an error, the search may be incomplete, and the caller must ignore both.
//
// During the search, this machine also answers other machines, so that machines that start at the
// same time see each other. cluster is the cluster ID that it reports to them.
func (s Starter) findOtherCluster(
	ctx context.Context, cluster uint64, addresses []string,
) (other string, foundSelf bool, err error) {
	// This machine answers until stop is called. It recognizes its own answer by a random
	// Candidate.ID, because two clusters of one member can have the same cluster ID.
	g := &gathering{Starter: s, candidate: Candidate{ID: rand.Uint64()}, cluster: cluster}
	g.shown.Store(&g.candidate)
	stop := g.serve()

	answers, _ := s.askMachines(ctx, addresses) // a machine that does not answer shows no conflict

	for _, address := range slices.Sorted(maps.Keys(answers)) {
		switch a := answers[address]; {
		case a.ID == g.candidate.ID, s.isPrediction && a.Cluster == cluster:
			foundSelf = true
		case a.Cluster != 0: // 0 means that the machine belongs to no cluster
			other = address
		}
	}

	return other, foundSelf, errors.Join(ctx.Err(), stop())
}

// explainAlone returns the error of CheckAlone. conflict says what contradicts the data, and
// override how the member starts nevertheless.
func (s Starter) explainAlone(conflict, override string) error {
	// The data directory itself may be a mount point, which cannot be renamed.
	dir := absolute(s.memberDir())
	move := display.ShellLine("mv", dir, dir+".alone")
	if s.Config.WALDir != "" {
		log := absolute(s.Config.WALDir)
		move = display.ShellLine("mv", log, log+".alone") + " && " + move
	}
	return fmt.Errorf("%w: %s has a cluster of only this member, but %s. If you do not need its data, as after a "+
		"first start without settings, run `%s` and start the member again. To keep it as a cluster of its own, %s",
		datadir.ErrMismatch, s.Config.DataDir, conflict, move, override)
}
