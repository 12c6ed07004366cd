package main

import (
	"context"
	"fmt"
	"math/rand/v2"
	"time"

	"golang.org/x/net/http2/hpack"

	"github.com/dolmen-io/dolmen/bench/goals"
	"github.com/dolmen-io/dolmen/bench/load"
	"github.com/dolmen-io/dolmen/bench/measure"
)

// scenario describes one kind of load.
type scenario struct {
	name  string // name in the flag -scenarios
	title string // name in the report
	// servers are those that it needs.
	servers serverKind
	// traffic is the load on kubernetesServers. Only measure and goal apply besides.
	traffic traffic
	// measure runs a round of a scenario on the servers of Kubernetes.
	measure func(*bench, context.Context, int, *scenario, *controlPlane) error
	// tls is set if the connections use TLS.
	tls bool
	// connections and streams per connection; 0 means those of the options.
	connections, streams int
	// caller returns a new caller.
	caller func(dataset, callerState) load.Caller
	// start creates the load; nil means startPlain.
	start func(context.Context, *scenario, *options, *target) (runner, error)
	// rate is the number of requests that are due per second, as those of independent clients are.
	// 0 means a closed loop, followed by latencies at a rate that etcd can handle.
	rate float64
	// latencyRate, unless it is 0, replaces the rate that etcd can handle.
	latencyRate float64
	// rateTarget, cpuTarget and p99Target are the wanted ratios of the requests per second, of the
	// CPU time and of the 99th percentile of the latencies. 0 means none, for p99Target 1.
	rateTarget, cpuTarget, p99Target float64
	// p99Limit and cpuLimit are the wanted 99th percentile of Dolmen's latencies and its processor
	// time; 0 means none.
	p99Limit, cpuLimit time.Duration
	syncTime           time.Duration // see serverKind
	// events is the number of events per request, if the CPU time is given per event.
	events int
	// without names a scenario that differs in one aspect. least is the fraction of that scenario's
	// requests per second that Dolmen has to reach.
	without string
	least   float64
	// optional is set if it runs only when it is named.
	optional bool
	goal     goalRun
}

// goalRun says what the flag -goals measures of a scenario.
type goalRun struct {
	// subjects are those that its goal compares; nil if it has no goal.
	subjects []string
	// rounds limits the rounds; 0 means no limit. A headline of the READMEs needs three.
	rounds int
	// rests is set if the memory at rest is read after the last round.
	rests bool
}

// The subjects of goals.
var (
	againstNull = []string{ours, goals.Null}
	againstEtcd = []string{measure.Reference, ours}
	withBackup  = []string{measure.Reference, ours, archived}
	withBefore  = []string{measure.Reference, ours, measure.Before}
)

// serverKind says on which servers a scenario runs. Those of one kind share them.
type serverKind struct {
	members int // of a cluster; 0 means a single server
	// kubernetes: they have TLS between them, and the objects of Kubernetes.
	kubernetes bool
	// uncompacted: no scenario compacts them.
	uncompacted bool
	// pods is the number of their pods; 0 means that of the options.
	pods int
	// keyFactor multiplies the keys of the options. It is 0 unless their heap is measured.
	keyFactor int
	// flag is a further flag of all subjects.
	flag string
	// alone: no other scenario uses them.
	alone bool
	// empty: they get no keys before the scenario.
	empty bool
	// putRate is the number of puts a second before their memory is read; 0 means full speed.
	putRate int
	// onSlowDisk: syncs take at least as long as the scenario says.
	onSlowDisk bool
	// onTmpfs: their data is in memory.
	onTmpfs bool
	// audit is the policy with which Dolmen records all writes in a file; "" means no audit log.
	audit string
}

// newSlowPut returns the scenario "put" on a disk that syncs in this time at least. It is not
// measured unless it is named.
func newSlowPut(syncTime time.Duration) scenario {
	return scenario{
		name:     "put-sync-" + syncTime.String(),
		title:    fmt.Sprintf("put, syncs of %v", syncTime),
		caller:   newPutter,
		servers:  serverKind{onSlowDisk: true},
		syncTime: syncTime,
	}
}

// runner is a load that is connected to a target.
type runner interface {
	// Prepare creates what a run of this duration needs, at a rate or in a closed loop (0). It may
	// be called again.
	Prepare(long time.Duration, rate float64) error
	// Run makes requests, as load.Load.Run does.
	Run(long time.Duration, rate float64) (load.Result, error)
	Close() error
}

func scenarios() []scenario {
	return append(kubernetesScenarios(), requestScenarios()...)
}

// requestScenarios returns the scenarios with one or few kinds of small requests.
func requestScenarios() []scenario {
	get := newGetter(false)
	return []scenario{
		{name: "put", title: "put", caller: newPutter, rateTarget: 5},
		{name: "get-serializable", title: "serializable get", caller: newGetter(true), rateTarget: 6},
		{name: "get", title: "linearizable get", caller: get, rateTarget: 6},
		{
			name:    "get-token",
			title:   "get with a token",
			caller:  get,
			start:   startAuthorized,
			without: "get",
			least:   0.95,
		},
		{
			name: "permissions", title: "checks of permissions", caller: get, start: startAuthorized,
			latencyRate: 150_000,
		},
		{name: "txn", title: "txn that updates a key", caller: newUpdater, cpuTarget: 6},
		// etcd would need seconds for more concurrent pages after the end of a run.
		{
			name: "page", title: "page of 500 of all keys", caller: newPager(500), cpuTarget: 60,
			connections: 8, streams: 8,
		},
		{name: "count", title: "count of all keys", caller: newCounter, rateTarget: 1000},
		{name: "mixed", title: "70% get, 20% put, 10% page of 50", caller: newMixer, rateTarget: 30},
		{name: "put-tls", title: "put, TLS", caller: newPutter, tls: true},
		{name: "get-tls", title: "linearizable get, TLS", caller: get, tls: true},
		{
			name: "get-80k", title: goals.Gets, caller: get, rate: 80_000, p99Limit: 7 * time.Millisecond,
			connections: sharedConnections, streams: sharedStreams, goal: goalRun{subjects: againstNull, rests: true},
		},
		{name: "put-1k", title: "1,000 puts a second", caller: newPutter, rate: 1000},
		{name: "put-5k", title: "5,000 puts a second", caller: newPutter, rate: 5000},
		{
			name: "put-15k", title: goals.PutsOnDisk, caller: newPutter, rate: 15_000, cpuTarget: 2.2,
			goal: goalRun{subjects: againstNull},
		},
		{
			name: "put-15k-tmpfs", title: goals.PutsOnTmpfs, caller: newPutter, rate: 15_000,
			servers: serverKind{onTmpfs: true}, p99Limit: 7 * time.Millisecond,
			optional: true, goal: goalRun{subjects: []string{ours, goals.Uncollected}, rests: true},
		},
		{name: "put-15k-tls", title: "15,000 puts a second, TLS", caller: newPutter, rate: 15_000, tls: true},
		{
			name: "put-15k-get-80k", title: "15,000 puts and 80,000 gets a second", caller: newPutGetMixer(15, 80),
			rate: 95_000, connections: sharedConnections, streams: sharedStreams, p99Limit: 7 * time.Millisecond,
		},
		{
			name:        "put-8x1",
			title:       "put, 8 in flight",
			caller:      newPutter,
			connections: 8,
			streams:     1,
			cpuLimit:    80 * time.Microsecond,
		},
		{
			name:        "put-16x1",
			title:       "put, 16 in flight",
			caller:      newPutter,
			connections: 16,
			streams:     1,
			cpuLimit:    50 * time.Microsecond,
		},
		{name: "put-1x1", title: "put, one at a time", caller: newPutter, connections: 1, streams: 1, rateTarget: 1.3},
		{name: "get-1x1", title: "get, one at a time", caller: get, connections: 1, streams: 1, rateTarget: 2},
		{name: "put-1x64", title: "put, one connection", caller: newPutter, connections: 1, streams: 64},
		{name: "get-1x64", title: "get, one connection", caller: get, connections: 1, streams: 64},
		{name: "put-clientv3", title: "put by clientv3", start: startClientv3(clientv3Put)},
		{name: "get-clientv3", title: "get by clientv3", start: startClientv3(clientv3Get)},
		{
			name:        "watch",
			title:       "put to 1,000 watchers",
			connections: 5,
			streams:     20,
			start:       startFanOut,
			events:      watchers,
			cpuTarget:   5,
		},
		{
			name:        "watch-10",
			title:       "put to 1,000 watchers on 10 streams",
			connections: 10,
			streams:     1,
			start:       startFanOut,
			events:      watchers,
			cpuTarget:   6,
		},
		{
			name:      "watch-clientv3",
			title:     "put to 1,000 watchers of clientv3 on 10 streams",
			streams:   10,
			start:     startClientv3FanOut,
			cpuTarget: 6,
			p99Target: 3,
		},
		{name: "delete", title: "delete", start: startDeletes},
		{name: "keep-alive", title: "keep-alive of a lease", caller: newKeeper},
		{name: "grant", title: "grant of a lease", caller: newGranter, rateTarget: 3},
		// Only a scenario that begins with a long pause may follow this one on the same servers,
		// because much of what it compacts is removed after it has ended.
		{name: "put-compaction", title: "put during compactions", caller: newPutter, start: startCompaction},
		{name: "get-cold", title: "get of a value not used for 30 s", start: startColdReads, cpuTarget: 3},
		{
			name:    "memory",
			title:   "memory after puts",
			caller:  newPutter,
			servers: serverKind{alone: true},
			start:   startLimited,
			goal:    goalRun{subjects: againstEtcd, rounds: 3},
		},
		{
			name: "memory-3", title: "memory after puts, three members", caller: newPutter,
			servers: serverKind{members: 3, alone: true}, start: startLimited,
		},
		{
			name: "memory-3-paced", title: "memory after paced puts, three members", caller: newPutter,
			servers: pacedServers, start: startLimited,
		},
		{name: "memory-new-keys", title: "memory after puts to new keys", servers: emptyServers, start: startCreators},
		newCollectionScenario("collection", goals.SmallHeap, smallHeapServers),
		newCollectionScenario("collection-large", goals.LargeHeap, largeHeapServers),
		{name: "put-audit-drop", title: "put, audited with drop", caller: newPutter,
			servers: serverKind{audit: "drop"}, without: "put", least: 0.7},
		{name: "put-audit-block", title: "put, audited with block", caller: newPutter,
			servers: serverKind{audit: "block"}, without: "put", least: 0.35},
		{name: "put-3", title: "put, three members", servers: serverKind{members: 3}, caller: newPutter, rateTarget: 4},
		{name: "get-3", title: "get, three members", servers: serverKind{members: 3}, caller: get, rateTarget: 4},
		newSlowPut(time.Millisecond), newSlowPut(5 * time.Millisecond), newSlowPut(20 * time.Millisecond),
	}
}

// newRandom returns random numbers that depend only on the seed, so they are the same in every run
// and for every subject.
func newRandom(seed int) *rand.PCG { return rand.NewPCG(uint64(seed), 1) }

// plainLoad is a load that needs no preparation.
type plainLoad struct{ *load.Load }

func (plainLoad) Prepare(time.Duration, float64) error { return nil }

// A scenario with a rate has as many callers as the others by default, but on more connections.
const independentConnections, independentStreams = 64, 8

// At the highest rates, a write for each request would take the load generator a whole core. On few
// connections, the requests share writes.
const sharedConnections, sharedStreams = 3, 170

// connectCallers connects the callers of a scenario to a target.
func connectCallers(
	ctx context.Context, s *scenario, o *options, t *target, caller func(dataset, callerState) load.Caller,
	header ...hpack.HeaderField,
) (plainLoad, error) {
	connections, streams := s.connections, s.streams
	switch {
	case connections == 0 && s.rate > 0:
		connections, streams = independentConnections, independentStreams
	case connections == 0:
		connections, streams = o.connections, o.streams
	}
	all := make([][]load.Caller, connections)
	for i := range all {
		seen := &witness{}
		for j := range streams {
			number := i*streams + j
			all[i] = append(all[i], caller(t.dataset,
				callerState{revisionCheck: revisionCheck{witness: seen}, random: newRandom(number), number: number}))
		}
	}
	config := load.Config{Addresses: t.addresses, Callers: all, Header: header, Independent: s.rate > 0}
	if t.subject == measure.Reference { // on a slow machine, one of three members of etcd falls behind
		config.Refusable = methodPut
	}
	if s.tls {
		config.Addresses, config.Roots = t.tlsAddresses, t.certificate.Roots
	}
	l, err := load.Dial(ctx, config)
	return plainLoad{l}, err
}

// startPlain starts a scenario that has only callers: it connects them to the target. It is the
// default of scenario.start.
func startPlain(ctx context.Context, s *scenario, o *options, t *target) (runner, error) {
	return connectCallers(ctx, s, o, t, s.caller)
}
