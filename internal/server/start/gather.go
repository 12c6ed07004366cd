package start

import (
	"cmp"
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"net"
	"net/http"
	"net/url"
	"reflect"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/types"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/files"
	"github.com/dolmen-io/dolmen/internal/peers"
	"github.com/dolmen-io/dolmen/internal/state/membership"
	"github.com/dolmen-io/dolmen/internal/telemetry"
)

// joinInterval is how often a machine asks a running cluster to add it.
const joinInterval = time.Second

// waitLogInterval is the time after which a line about the same reason to wait is logged again.
const waitLogInterval = time.Minute

// gathering is the search of a machine for its cluster by --join, until the cluster is founded or
// found.
type gathering struct {
	Starter

	// candidate is the state of this machine. Other machines read shown, which save updates only
	// after the state is durable.
	candidate Candidate
	shown     atomic.Pointer[Candidate]

	// cluster is the cluster ID that other machines are told. It is 0 except in CheckAlone.
	cluster uint64

	calls callLog

	// waits is the last logged reason to wait, and logged is the time of that line.
	waits  string
	logged time.Time
}

// ReadCandidate returns the Candidate of this machine. It is zero unless the member was started
// with --join.
func ReadCandidate(fsys files.System, memberDir string) (Candidate, error) {
	c, err := files.ReadJSON[Candidate](fsys, datadir.FoundingPath(memberDir))
	if err != nil {
		return c, fmt.Errorf("read how this member has found its cluster: %w", err)
	}
	return c, nil
}

// gather uses --join to find the cluster for a machine without data, and returns the members of
// that cluster. It blocks until the machines of --join have founded a cluster, or until this
// machine has become a new member of a running one. It also updates s.Config with the name and the
// advertised URLs that the machine has in that cluster.
func (s Starter) gather(ctx context.Context) (config.InitialCluster, error) {
	g := &gathering{Starter: s}
	var err error
	if g.candidate, err = ReadCandidate(s.Disk.FileSystem(), s.memberDir()); err != nil {
		return config.InitialCluster{}, err
	}
	if g.candidate.Committed { // an earlier start has founded the cluster, but has created no log
		return s.resumeGathered(g.candidate)
	}

	// An earlier start may have stored a candidate. It keeps its ID and its proposal, but takes the
	// current flags.
	next := g.candidate
	if next.ID == 0 { // no candidate was stored
		next.ID = rand.Uint64()
	}
	next.Name, next.Expect = s.Config.Name, int(s.Config.Expect)
	if s.Config.InitialClusterState == config.ClusterExisting {
		next.Expect = 0 // this machine only joins
	}
	if err := g.save(next); err != nil {
		return config.InitialCluster{}, err
	}

	// While this machine asks the others, it also answers them, and records in g.calls which
	// members of a running cluster call it.
	g.calls.ignored, g.calls.quietSince = s.Config.IgnoreCluster, time.Now()
	stop := g.serve()
	found, err := g.run(ctx)
	return found, errors.Join(err, stop())
}

// save makes the next state of the candidate durable, and shows it to other machines.
func (g *gathering) save(next Candidate) error {
	if !reflect.DeepEqual(next, g.candidate) {
		if err := files.WriteJSON(g.Disk.FileSystem(), datadir.FoundingPath(g.memberDir()), next); err != nil {
			return fmt.Errorf("record the state of a new cluster: %w", err)
		}
	}
	g.candidate = next
	g.shown.Store(&next)
	return nil
}

// run asks the other machines for their states until the cluster is founded or found, and returns
// its initial members. In each round it computes the next state of this machine, and writes that
// state to the disk. Then it founds a cluster, joins a running one, or waits.
func (g *gathering) run(ctx context.Context) (config.InitialCluster, error) {
	// interval is the pause between two rounds. It grows to joinInterval once this machine waits
	// for a running cluster or for the restore of a backup.
	interval := askInterval
	for {
		plan, err := g.planRound(ctx)
		if err != nil {
			return config.InitialCluster{}, err
		}
		if plan.awaitsRestore {
			interval = joinInterval
		}

		// The state must be durable before this machine acts on it.
		if err := g.save(plan.next); err != nil {
			return config.InitialCluster{}, err
		}

		if plan.next.Committed {
			g.Logger.Info("founding a cluster", zap.Any("members", plan.next.Proposal.Founders),
				zap.String("initial-cluster-token", plan.next.Proposal.Token))
			return g.resumeGathered(plan.next)
		}

		var wait string // the reason to wait
		var cause error // the error behind that reason, if there is one
		if address := plan.outlook.Join; address != "" {
			// A member of a running cluster is at this address.
			var found config.InitialCluster
			found, wait, err = g.joinRunning(ctx, address, plan.view)
			if err != nil {
				return found, err
			}
			if hasJoined := wait == ""; hasJoined {
				return found, nil
			}
			interval = joinInterval
		} else {
			wait, cause = explainFailures(plan.outlook.Wait, plan.failures)
		}

		// A member that has called for the first time in this round is asked only in the next one.
		// Until then the reason to wait may be wrong, so it is not logged.
		isNewCaller := func(c Caller) bool { return !slices.Contains(plan.asked, c.URL) }
		if !slices.ContainsFunc(plan.next.Callers, isNewCaller) {
			g.logWait(wait, cause)
		}

		if err := sleep(ctx, interval); err != nil {
			return config.InitialCluster{}, err
		}
	}
}

// roundPlan is what one round of gathering.run has learned from the other machines and decided.
type roundPlan struct {
	asked    []string         // the addresses of the machines that were asked
	failures map[string]error // the errors of the machines that have not answered, by address
	view     View             // the input of Candidate.Step

	next    Candidate // the next state of this machine, which is not saved yet
	outlook Outlook   // what this machine does after it has saved next

	// awaitsRestore says that the machines could found a cluster, but an earlier one has a backup.
	awaitsRestore bool
}

// planRound asks the other machines for their states, and computes the next state of this machine
// with Candidate.Step. It does not save that state. If the machines are ready to found a cluster,
// planRound also checks that there is no backup of an earlier one. The error is that of ctx.
func (g *gathering) planRound(ctx context.Context) (plan roundPlan, err error) {
	plan.view.Join, plan.view.Varies = g.Config.JoinAddresses(ctx, g.Resolver)
	plan.asked = g.candidate.Addresses(plan.view.Join)
	plan.view.Answers, plan.failures = g.askMachines(ctx, plan.asked)

	// A member of a running cluster calls the machines of its --join that are no members, to keep
	// them from founding a second cluster. Record the calls since the last round. Step founds no
	// cluster while there are Callers, or while a call may still come (Listening).
	current := g.candidate
	current.Callers, plan.view.Listening = g.calls.drain(current.Callers, plan.view.Answers)

	plan.next, plan.outlook = current.Step(plan.view, newToken)
	if err := ctx.Err(); err != nil { // the answers are incomplete
		return roundPlan{}, err
	}
	founders := plan.outlook.Founders
	if len(founders) == 0 { // the machines are not ready to found a cluster
		return plan, nil
	}

	// A new cluster must not take the place of one that has a backup. If there is a backup, or the
	// check fails, this machine waits. It discards the result of Step, which may have made or
	// adopted a proposal, and keeps its saved state g.candidate.
	hasBackup, err := g.HasBackup(ctx)
	switch {
	case err != nil:
		plan.next = g.candidate
		plan.outlook = Outlook{Wait: "the backup, which can have the data of an earlier cluster: " + err.Error()}
	case hasBackup:
		plan.next = g.candidate
		plan.outlook = Outlook{Wait: g.explainBackup(founders)}
		plan.awaitsRestore = true
	}
	return plan, nil
}

// resumeGathered applies c, the stored outcome of a search by --join, to s.Config. It replaces
// 0.0.0.0 and [::] in the advertised URLs by a host of this machine. If the machine has a cluster,
// s.Config also gets the peer URL and the name that the machine has there.
//
// If the machine is a founder of its cluster, the result has the initial members. Otherwise the
// result is empty, and if the machine has joined a running cluster, InitialClusterState becomes
// "existing".
func (s Starter) resumeGathered(c Candidate) (found config.InitialCluster, err error) {
	// host replaces 0.0.0.0 and [::] in the advertised URLs. Once the machine has a cluster, host
	// comes from the peer URL by which that cluster knows the machine.
	host := s.localHost()
	hasCluster := c.Place.URL != ""
	if hasCluster {
		own, err := url.Parse(c.Place.URL)
		if err != nil {
			return found, err
		}
		s.Config.AdvertisePeerURLs, host = []url.URL{*own}, own.Hostname()

		// c.Name is the --name at the time of the search. c.Place.Name differs from it if another
		// machine had the same name. If the operator has changed --name since, the new flag
		// applies.
		if s.Config.Name == c.Name {
			s.Config.Name = c.Place.Name
		}
	}
	s.Config.AdvertisePeerURLs = replaceAnyHost(s.Config.AdvertisePeerURLs, host)
	s.Config.AdvertiseClientURLs = replaceAnyHost(s.Config.AdvertiseClientURLs, host)

	if c.Committed {
		return c.Proposal.initialCluster(c.Place.Name)
	}
	if hasCluster { // c is no founder, so it has joined
		s.Config.InitialClusterState = config.ClusterExisting
	}
	return found, nil
}

// ownURL returns the peer URL of this machine: its address in --join if it is there, and otherwise
// the one that it advertises.
func (g *gathering) ownURL(v View) string {
	for _, address := range v.Join {
		if v.Answers[address].ID == g.candidate.ID {
			return address
		}
	}
	return types.URLs(replaceAnyHost(g.Config.AdvertisePeerURLs, g.localHost())).StringSlice()[0]
}

// localHost returns the address of this machine from which it reaches the machines of --join, or
// "localhost" if it has no route to any of them.
func (s Starter) localHost() string {
	for _, u := range s.Config.Join {
		if conn, err := net.Dial("udp", u.Host); err == nil { // this sends nothing
			defer func() { _ = conn.Close() }()
			return conn.LocalAddr().(*net.UDPAddr).IP.String()
		}
	}
	return "localhost"
}

// replaceAnyHost returns the URLs with host in the place of 0.0.0.0 and [::], at which other
// machines reach nothing.
func replaceAnyHost(urls []url.URL, host string) (replaced []url.URL) {
	for _, u := range urls {
		if ip := net.ParseIP(u.Hostname()); ip != nil && ip.IsUnspecified() {
			u.Host = net.JoinHostPort(host, u.Port())
		}
		replaced = append(replaced, u)
	}
	return replaced
}

// freeName returns the name for the member with an ID: name itself, or name with a number if
// another member has it. A member that is being replaced leaves its name to the new one.
func freeName(name string, members []membership.Member, id uint64) string {
	taken := map[string]bool{}
	for _, m := range members {
		if m.ID != id && !m.IsBeingReplaced() {
			taken[m.Name] = true
		}
	}
	return config.UniqueName(name, taken)
}

// joinRunning makes one attempt to join the cluster of the member at an address. The attempt
// succeeds if that cluster already lists the peer URL of this machine for a member that has never
// run. found then has the members of the cluster, and found.Self is this machine.
//
// If the cluster does not list the URL, joinRunning asks it to add this machine, provided that the
// address is in --join. A later attempt can then succeed. joinRunning records the Place of this
// machine, or the fact that it has asked, in the stored Candidate.
//
// If wait is not empty, the caller must try again. The text completes "this machine waits for".
func (g *gathering) joinRunning(
	ctx context.Context, address string, v View,
) (found config.InitialCluster, wait string, err error) {
	ownURL := g.ownURL(v)
	running, err := g.askCluster(ctx, address, newClusterTimeout)
	if err != nil || len(running.members) == 0 { // the member is probably still starting
		return found, address + " to read its raft log", nil
	}

	// If a member of the cluster has the URL of this machine, the machine becomes that member. But
	// if that member has already run, the machine lacks its data and has to wait.
	for i, m := range running.members {
		if !slices.Contains(m.PeerURLs, ownURL) {
			continue
		}
		if m.HasRun() {
			return found, g.explainLostMember(ctx, running, m, ownURL), nil
		}
		return g.takePlace(ctx, running, i, ownURL)
	}

	// The cluster does not list this machine. The machine asks to be added only if --join names the
	// address, and not if it knows the address only because that member has called it.
	if !slices.Contains(v.Join, address) {
		return found, explainForeignCaller(Caller{URL: address, Cluster: running.id}), nil
	}

	// A silent member with the name of this machine may be lost, and this machine may be meant to
	// replace it. The operator has to decide that.
	isNamesake := func(m membership.Member) bool { return m.Name == g.Config.Name }
	if lost := g.findSilent(ctx, running.members, isNamesake); lost != nil {
		return found, fmt.Sprintf("%s at %s, which has the same name and does not answer. If this machine takes its "+
			"place, run %s, and otherwise start this one with another --name",
			lost.Name, strings.Join(lost.OriginalPeerURLs(), ","), g.replaceCommand(running, *lost, ownURL)), nil
	}

	// Joining over the network needs a peer certificate or --insecure.
	u, err := url.Parse(address)
	if err != nil {
		return found, "", err
	}
	mayJoin := g.Config.PeerTLS.HasCertificate() || g.Config.Insecure || config.IsLoopback(u.Hostname())
	if !mayJoin {
		return found, "", fmt.Errorf(
			"%s belongs to a cluster, which this machine may join only with a certificate: give it --peer-cert-file, "+
				"--peer-key-file and --peer-trusted-ca-file, or --insecure if nobody else can reach the network of the members",
			address)
	}

	// Ask the cluster to add this machine as a learner. Candidate.Joins must be saved first: the
	// cluster calls the machine back, and adds it only if that field is set. Later, the field also
	// makes the member ask for its promotion.
	next := g.candidate
	next.Joins = true
	if err := g.save(next); err != nil {
		return found, "", err
	}
	return found, g.askForPlace(ctx, running, ownURL), nil
}

// takePlace makes this machine the member running.members[i], which has never run. It chooses a
// free name, and saves it in the Candidate with ownURL, this machine's peer URL. It sets both in
// g.Config, and the name also in running.members[i].
//
// found has the members of the cluster. If wait is not empty, it is the reason to try again later.
func (g *gathering) takePlace(
	ctx context.Context, running runningCluster, i int, ownURL string,
) (found config.InitialCluster, wait string, err error) {
	id := running.members[i].ID

	// A failed check is only a reason to wait, because a new cluster decides its version soon.
	if err := g.checkVersions(ctx, running.members, id); err != nil {
		return found, err.Error(), nil
	}

	next := g.candidate
	next.Place = Place{Name: freeName(g.Config.Name, running.members, id), URL: ownURL}
	if err := g.save(next); err != nil {
		return found, "", err
	}

	g.Logger.Info("joining a cluster", zap.Stringer("cluster-id", types.ID(running.id)),
		zap.String("member", running.url), zap.String("peer-url", ownURL))

	// resumeGathered sets the final name and the advertised URLs in g.Config. It returns no members
	// for a machine that joins, so they come from the running cluster.
	_, err = g.resumeGathered(next)
	running.members[i].Name = g.Config.Name
	return config.InitialCluster{Members: running.members, Self: running.members[i]}, "", err
}

// ignoreAdvice returns the end of a message that says how to found a cluster instead of joining the
// running one. It is empty unless only calls have led to that cluster.
func (g *gathering) ignoreAdvice(running runningCluster) string {
	isListed := slices.Contains(types.URLs(g.Config.Join).StringSlice(), running.url)
	if g.candidate.Expect == 0 || isListed || !slices.Contains(g.candidate.callerURLs(), running.url) {
		return ""
	}
	return ". To found a second cluster instead, add --ignore-cluster=" + types.ID(running.id).String()
}

// explainLostMember returns the reason to wait for a machine that has lost its data. lost is the
// member that the machine was. If a majority of the voters answers, the text has the command that
// replaces lost by this machine. Otherwise it says how to get a majority back.
func (g *gathering) explainLostMember(
	ctx context.Context, running runningCluster, lost membership.Member, ownURL string,
) string {
	cause := fmt.Sprintf("member %s had data at %s, which this machine lacks. If it has the data elsewhere, "+
		"correct --data-dir%s", types.ID(lost.ID), ownURL, g.ignoreAdvice(running))

	voters, answering := 0, 0
	for _, m := range running.members {
		if m.IsLearner {
			continue
		}
		voters++
		m.PeerURLs = m.OriginalPeerURLs() // a member that is being replaced has unreachable URLs
		if other, err := g.askMember(ctx, m); err == nil && other.id == running.id {
			answering++
		}
	}

	if hasMajority := 2*answering > voters; !hasMajority { // the cluster cannot replace a member then
		return fmt.Sprintf("a majority of its cluster: %d of %d voters answer. Start the others. If their data is "+
			"lost, %s says how to go on with --force-new-cluster. Also, %s",
			answering, voters, running.contact(lost.ID).Command(g.Config, "status"), cause)
	}
	return g.replaceCommand(running, lost, ownURL) + ": " + cause
}

// replaceCommand returns the command that replaces a lost member by this machine, which has the
// peer URL own. It connects to another member, because this machine serves no clients yet.
func (g *gathering) replaceCommand(running runningCluster, lost membership.Member, own string) string {
	words := []string{"cluster", "replace", cmp.Or(lost.Name, types.ID(lost.ID).String())}
	if !slices.Contains(lost.PeerURLs, own) {
		words = append(words, "--address="+own)
	}
	return running.contact(lost.ID).Command(g.Config, words...)
}

// findSilent returns the first member that fits and does not answer, nil if there is none.
func (g *gathering) findSilent(
	ctx context.Context, members []membership.Member, fits func(membership.Member) bool,
) *membership.Member {
	for _, m := range members {
		if !fits(m) {
			continue
		}
		if _, err := g.askMember(ctx, m); err != nil {
			return &m
		}
	}
	return nil
}

// askForPlace asks the cluster to add this machine as a learner, and returns the reason to wait.
// The machine waits even if the request succeeds: it takes its place in a later round, when it
// finds itself in the member list.
func (g *gathering) askForPlace(ctx context.Context, running runningCluster, ownURL string) (wait string) {
	client := g.Client.WithTimeout(joinTimeout)
	err := client.Join(ctx, []string{running.url}, ownURL)
	if err == nil {
		return running.url + " to add this machine"
	}

	// The cluster has not added this machine. Find the most useful advice for the operator.
	wait = fmt.Sprintf("%s to add it: %v", running.url, err)
	if _, failed := errors.AsType[peers.CallBackError](err); failed {
		// The cluster has called this machine back at ownURL, and that check has failed. No change
		// of the cluster would help.
		return wait
	}
	if errors.Is(err, peers.ErrJoinNeedsAdmin) {
		// The commands in the advice depend on whether the cluster has users. Older versions reveal
		// that only by this error.
		running.hasUsers = true
		wait = g.explainAdminNeeded(running, ownURL, err)
	}

	// A voter that does not answer may be lost, and this machine may be meant to replace it.
	lost := g.findSilent(ctx, running.members, func(m membership.Member) bool { return !m.IsLearner })
	if lost != nil {
		wait += fmt.Sprintf(". If this machine takes the place of %s, which does not answer, run %s",
			lost.Label(), g.replaceCommand(running, *lost, ownURL))
	}

	// The cluster may have refused because it has as many learners as it allows. So if there are
	// learners, the reason to wait names the last of them, and replaces the advice above.
	//
	// A learner may in turn be waiting for this machine: if its vote would make the number of
	// voters even, it postpones its promotion until another machine wants to join (see mayVote in
	// the package server). Sending it the request to join ends that wait.
	for _, learner := range learnersAhead(running.members, lost) {
		_ = client.Join(ctx, learner.PeerURLs, ownURL) // the next attempt shows whether it has helped
		wait = fmt.Sprintf("its turn to join, after %s. If that is lost, run %s", describeMember(learner),
			running.contact(learner.ID).Command(g.Config, "ctl", "member", "remove", types.ID(learner.ID).String()))
	}
	return wait
}

// explainAdminNeeded says how an administrator adds this machine, which has the peer URL own.
// refusal is the error with which the cluster has refused the machine's own request.
func (g *gathering) explainAdminNeeded(running runningCluster, own string, refusal error) string {
	contact := running.contact(0) // 0 excludes no member
	add := contact.Command(g.Config, "ctl", "member", "add", g.Config.Name, "--learner", "--peer-urls="+own)
	return fmt.Sprintf("an administrator to add it, because %v: run %s. If it fails with \"unhealthy cluster\", "+
		"repeat it after five seconds. If it fails with \"too many learner members\", first follow the log of the "+
		"machine that was added before", refusal, add)
}

// learnersAhead returns the learners for whose promotion a joining machine may have to wait. lost
// is a voter that does not answer, or nil.
//
// While lost is being replaced, a learner that has never run only reserves its place. That learner
// is left out, because `dolmen cluster replace` removes it if necessary.
func learnersAhead(members []membership.Member, lost *membership.Member) (learners []membership.Member) {
	isReplacing := lost != nil && lost.IsBeingReplaced()
	for _, m := range members {
		if !m.IsLearner {
			continue
		}
		if onlyReservesPlace := isReplacing && !m.HasRun(); !onlyReservesPlace {
			learners = append(learners, m)
		}
	}
	return learners
}

func newToken() string {
	return strconv.FormatUint(rand.Uint64(), 36) + strconv.FormatUint(rand.Uint64(), 36)
}

// explainBackup returns the reason to wait when the backup has an earlier cluster. founders are the
// machines that would otherwise found a new one. If this machine is one of them, the text has the
// command that restores the backup here. Otherwise it only names the founders.
func (g *gathering) explainBackup(founders []Founder) string {
	var cluster, join []string
	var own Place
	for _, f := range founders {
		cluster = append(cluster, f.Name+"="+f.URL)
		join = append(join, f.URL)
		if f.ID == g.candidate.ID {
			own = f.Place
		}
	}
	if own.URL == "" { // this machine is no founder, so it waits for the founders
		return strings.Join(cluster, ", ") + " to restore the backup or to found a cluster"
	}

	restore := telemetry.ShellLine("dolmen", "snapshot", "restore", g.Config.Backup.To, "--at", "latest",
		"--data-dir", absolute(g.Config.DataDir), "--name", g.Config.Name, "--join", strings.Join(join, ","),
		"--expect", strconv.Itoa(len(join)), "--initial-advertise-peer-urls", own.URL)
	return fmt.Sprintf("an operator: no machine of --join has data, but %s has the backup of a cluster. If that is "+
		"this one, and no disk is missing, stop all machines, move %s away and run here: %s; the first machine prints "+
		"which --at you have to give on all, instead of latest; to found another cluster, set --backup-to only when it runs",
		g.Config.Backup.To, g.Config.DataDir, restore)
}

// askMachines asks the machines at the addresses for their states, in parallel. Each address
// becomes a key of either answers or failures.
func (s Starter) askMachines(
	ctx context.Context, addresses []string,
) (answers map[string]Answer, failures map[string]error) {
	answers, failures = map[string]Answer{}, map[string]error{}
	client := s.Client.WithTimeout(newClusterTimeout)
	var mu sync.Mutex
	var asked sync.WaitGroup
	for _, address := range addresses {
		asked.Go(func() {
			var a Answer
			var err error
			a.Cluster, err = client.Candidate(ctx, address, &a.Candidate)

			mu.Lock()
			defer mu.Unlock()
			if err != nil {
				s.Logger.Debug("a machine of --join does not answer", zap.String("address", address), zap.Error(err))
				failures[address] = err
				return
			}
			answers[address] = a
		})
	}
	asked.Wait()
	return answers, failures
}

// explainFailures returns the reason to wait and its cause, if any. The reason is wait, unless
// another machine accepts connections but fails the request. Its port is open then, and the TLS
// settings do not match.
func explainFailures(wait string, failures map[string]error) (string, error) {
	for _, address := range slices.Sorted(maps.Keys(failures)) {
		err := failures[address]
		var op *net.OpError
		if errors.As(err, &op) && op.Op == "dial" || errors.Is(err, context.DeadlineExceeded) {
			continue
		}
		return address + ", which accepts connections, but the request fails. Either all machines or none need " +
			"--peer-cert-file, with a certificate that has the machine's address and is signed by the authority in " +
			"--peer-trusted-ca-file of the others", err
	}
	return wait, nil
}

// logWait logs the reason to wait, if it has changed or was logged long ago. cause may be nil. A
// new cause does not count as a change, because its text can contain ports and times.
func (g *gathering) logWait(why string, cause error) {
	if why == g.waits && time.Since(g.logged) < waitLogInterval {
		return
	}
	g.waits, g.logged = why, time.Now()
	g.Logger.Info("this machine belongs to no cluster yet, and waits", zap.String("for", why), zap.Error(cause))
}

// serve answers the requests of other machines on the peer listeners. The returned function stops
// serving, and leaves the listeners open for the member.
func (g *gathering) serve() (stop func() error) {
	server := &http.Server{
		ReadHeaderTimeout: joinTimeout,
		ErrorLog:          zap.NewStdLog(zap.NewNop()),
		Handler:           http.HandlerFunc(g.answer),
	}

	var serving sync.WaitGroup
	for _, l := range g.PeerListeners {
		var ln net.Listener = borrowedListener{l.Listener}
		if l.TLS != nil {
			ln = tls.NewListener(ln, l.TLS)
		}
		// The error of Serve is ignored. It is normally http.ErrServerClosed. After any other
		// error, requests to this listener get no answer. The search then waits, as it does for any
		// machine of --join that does not answer.
		serving.Go(func() { _ = server.Serve(ln) })
	}

	return func() error {
		err := server.Close()
		serving.Wait()

		// server.Close has closed each borrowedListener, which only sets an expired deadline. Clear
		// that deadline, so that the member can accept connections.
		for _, l := range g.PeerListeners {
			err = errors.Join(err, borrowedListener{l.Listener}.setDeadline(time.Time{}))
		}
		return err
	}
}

// answer responds with the state of this machine. All other requests are those of members, which
// try again later.
func (g *gathering) answer(w http.ResponseWriter, r *http.Request) {
	g.calls.record(r)
	if r.URL.Path != peers.CandidatePath {
		http.Error(w, "this machine looks for its cluster; try again", http.StatusServiceUnavailable)
		return
	}
	if g.cluster != 0 {
		w.Header().Set(peers.ClusterHeader, types.ID(g.cluster).String())
	}
	w.Header().Set("Content-Type", "application/json")
	_ = json.NewEncoder(w).Encode(g.shown.Load()) // the other machine may be gone
}

// borrowedListener is a listener that stays open after Close. Close only ends a waiting Accept.
type borrowedListener struct{ net.Listener }

// Close implements net.Listener.
func (l borrowedListener) Close() error { return l.setDeadline(time.Now()) }

func (l borrowedListener) setDeadline(at time.Time) error {
	able, ok := l.Listener.(interface{ SetDeadline(time.Time) error })
	if !ok {
		return nil
	}
	return able.SetDeadline(at)
}
