package start

import (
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

	"github.com/dolmen-io/dolmen/internal/base/chans"
	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/base/display"
	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/certs"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/peers"
	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/state/membership"
	"github.com/dolmen-io/dolmen/internal/telemetry"
)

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

	waits waitLog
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
// machine has become a new member of a running one. It stores the name and the URL that the
// machine has in that cluster, see atPlace. After an error, the caller must ignore the
// members.
func (s Starter) gather(ctx context.Context) (config.InitialCluster, error) {
	g := &gathering{Starter: s}

	// The candidate is this machine's state in the search for a cluster. It survives restarts.
	var err error
	if g.candidate, err = ReadCandidate(s.Disk.FileSystem(), s.memberDir()); err != nil {
		return config.InitialCluster{}, err
	}
	if g.candidate.Committed { // an earlier start has founded the cluster, but has created no log
		return g.candidate.founders()
	}

	// A candidate from an earlier start keeps its ID and its proposal for a new cluster. Its name
	// and the number of founders come from the current flags.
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

	// While this machine asks the others, it also answers them. g.calls records which members of a
	// running cluster call it, except for the cluster of --ignore-cluster. The machine agrees to a
	// new cluster only after listenTime without such a call, and that time begins now.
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

// run asks the other machines for their states until this machine has a cluster. In each round it
// computes the next state of this machine, and writes that state to the disk. Then it founds a
// cluster, joins a running one, or waits.
//
// It returns the founders of the new cluster, or the current members of the joined one. After an
// error, the caller must ignore them.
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
			return plan.next.founders()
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
			g.waits.report(g.Logger, wait, cause)
		}

		if !deadline.Sleep(ctx, interval) {
			return config.InitialCluster{}, ctx.Err()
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

	// Members of a running cluster call the non-members in their --join, to keep them from
	// founding a second cluster. Add the members that have called since the last round to Callers.
	// Step founds no cluster while there are Callers, or while a call may still come (Listening).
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
		plan.outlook = Outlook{Wait: explainSilentBackup(err)}
	case hasBackup:
		plan.next = g.candidate
		plan.outlook = Outlook{Wait: g.explainBackup(founders)}
		plan.awaitsRestore = true
	}
	return plan, nil
}

// founders returns the initial members of the cluster that this machine has founded. The result is
// empty if it has founded none.
func (c Candidate) founders() (config.InitialCluster, error) {
	if !c.Committed {
		return config.InitialCluster{}, nil
	}
	return c.Proposal.initialCluster(c.Place.Name)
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

	restore := display.ShellLine("dolmen", "snapshot", "restore", g.Config.Backup.To, "--at", "latest",
		"--data-dir", absolute(g.Config.DataDir), "--name", g.Config.Name, "--join", strings.Join(join, ","),
		"--expect", strconv.Itoa(len(join)), "--initial-advertise-peer-urls", own.URL)
	return fmt.Sprintf("an operator: no machine of --join has data, but %s has the backup of a cluster. If that is "+
		"this one, and no disk is missing, stop all machines, move %s away and run here: %s; the first machine prints "+
		"the --at to use on all machines instead of latest; %s",
		g.Config.Backup.To, g.Config.DataDir, restore, foundAnywayAdvice)
}

// askMachines asks the machines at the addresses for their states, in parallel. Each address
// becomes a key of either answers or failures.
func (s Starter) askMachines(
	ctx context.Context, addresses []string,
) (answers map[string]Answer, failures map[string]error) {
	answers, failures = map[string]Answer{}, map[string]error{}
	client := s.Client.WithTimeout(newClusterTimeout)
	var mu sync.Mutex
	chans.Each(addresses, func(_ int, address string) {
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
		if certs.IsOtherClusterKey(err) {
			return address + ", which has a cluster key that this machine lacks. Create the key only once, " +
				"and give all machines a copy as --cluster-key", err
		}
		return address + ", which accepts connections, but the request fails. Either all machines or none need " +
			"the same --cluster-key, or else --peer-cert-file, with a certificate that has the machine's address and " +
			"is signed by the authority in --peer-trusted-ca-file of the others", err
	}
	return wait, nil
}

// waitLog logs why a machine without data waits.
type waitLog struct {
	// last is the last logged reason, and logged is the time of that line.
	last   string
	logged time.Time
}

// report logs the reason to wait, if it has changed or was logged long ago. cause may be nil. A
// new cause does not count as a change, because its text can contain ports and times.
func (w *waitLog) report(lg *zap.Logger, why string, cause error) {
	if why == w.last && time.Since(w.logged) < waitLogInterval {
		return
	}
	w.last, w.logged = why, time.Now()
	lg.Info("this machine belongs to no cluster yet, and waits", zap.String("for", why), zap.Error(cause),
		telemetry.WaitsFor(why))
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
	if r.URL.Path != protocol.CandidatePath {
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
