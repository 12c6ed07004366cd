//go:build outages

package operator

import (
	"context"
	"crypto/rand"
	"fmt"
	"net"
	"regexp"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/tests/harness"
)

// threshold is a limit on requests, or a size from which a member treats them differently.
type threshold struct {
	below, above int // two values near it
	// burst returns a burst for one of these values.
	burst func(value int) burst
}

// burst is one request that is sent many times at once.
type burst struct {
	method  string
	request proto.Message
	count   int
}

// thresholds has those of docs/limits.md that requests meet by default.
var thresholds = map[string]threshold{
	"large-request": {60_000, 70_000, putsOfSize},
	"request-bytes": {1_500_000, 1_600_000, putsOfSize},
	"queued-writes": {16_000, 17_000, func(count int) burst { return puts(15_000, count) }},
	"txn-ops":       {128, 129, nestedReads},
}

func puts(size, count int) burst {
	request := &pb.PutRequest{Key: []byte(quietKey), Value: make([]byte, size), Lease: missingLease}
	return burst{pb.KV_Put_FullMethodName, request, count}
}

// putsOfSize returns puts that together are as large as a member's memory.
func putsOfSize(size int) burst { return puts(size, memoryLimit/size) }

// nestedReads returns transactions that spread a number of operations over three levels. The
// numbers of the levels multiply.
func nestedReads(operations int) burst {
	op := &pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: &pb.RangeRequest{Key: []byte(appPrefix)}}}
	for level := range 3 {
		txn := &pb.TxnRequest{Success: slices.Repeat([]*pb.RequestOp{op}, (operations+level)/3)}
		op = &pb.RequestOp{Request: &pb.RequestOp_RequestTxn{RequestTxn: txn}}
	}
	return burst{pb.KV_Txn_FullMethodName, op.GetRequestTxn(), burstConnections}
}

const (
	// burstConnections is the number of connections over which a burst is spread.
	burstConnections = 50
	// slowRate is the speed of a slow sender's line, in bytes per second.
	slowRate = 50_000
	// frameBytes is the size of an HTTP/2 frame. Bursts of smaller requests test their number, so
	// slow senders begin all of them.
	frameBytes = 16 << 10
)

// listBursts returns a burst just below and one just above each threshold, from fast and from slow
// senders, at each kind of machine.
func listBursts(setup) table {
	targets := map[string]func(*operator) *machine{
		"leader": (*operator).findLeader,
		"proxy":  func(o *operator) *machine { return o.proxy },
		"follower": func(o *operator) *machine {
			_, follower, _ := o.pickFollowers()
			return follower
		},
	}

	rows := table{}
	for name, t := range thresholds {
		for side, value := range map[string]int{"below": t.below, "above": t.above} {
			for _, speed := range []string{"fast", "slow"} {
				for place, findTarget := range targets {
					rows[strings.Join([]string{name, side, speed, place}, "/")] = func(o *operator) {
						o.sendBurst(findTarget(o), t.burst(value), speed == "slow")
					}
				}
			}
		}
	}
	return rows
}

// sendBurst sends a burst to a machine, beside a quiet client of that machine. The requests of the
// burst may fail. Slow senders give up once the quiet client has had its turns.
func (o *operator) sendBurst(m *machine, b burst, isSlow bool) {
	request, err := proto.Marshal(b.request)
	require.NoError(o.t, err)
	var options []grpc.DialOption
	if isSlow {
		options = append(options, grpc.WithContextDialer(dialSlowly))
	}
	if isSlow && len(request) > frameBytes { // each connection has a few requests on their way
		b.count = min(b.count, 4*burstConnections)
	}
	o.site.Note("Clients send %d requests of %d bytes to %s (slowly: %v).", b.count, len(request), m.Name, isSlow)

	clients := make([]*client, burstConnections)
	for i := range clients {
		clients[i] = o.dial(m, o.appLogin(), options...)
		defer clients[i].close()
		o.await(goodAdvice, func() error { return readAny(clients[i]) }) // it connects and logs in
		clients[i].timeout = patience
	}
	q := o.startQuietClient(m)
	defer q.client.close()

	sending, giveUp := context.WithCancel(o.t.Context())
	var senders sync.WaitGroup
	for i := range b.count {
		c := clients[i%len(clients)]
		senders.Go(func() { _ = c.Invoke(sending, b.method, request, nil, harness.SendEncoded()) })
	}
	rounds := int64(10)
	if !isSlow {
		senders.Wait()
		rounds = 1
	}
	if err := q.finish(rounds); err != nil {
		o.complain(fairShare, "a quiet client at %s is stopped: %v", o.describe(m), err)
	}
	giveUp()
	senders.Wait()
}

// dialSlowly opens a connection that sends at slowRate.
func dialSlowly(ctx context.Context, address string) (net.Conn, error) {
	conn, err := new(net.Dialer).DialContext(ctx, "tcp", address)
	return slowConn{conn}, err
}

type slowConn struct{ net.Conn }

func (c slowConn) Write(p []byte) (written int, err error) {
	for piece := range slices.Chunk(p, slowRate/10) {
		n, err := c.Conn.Write(piece)
		if written += n; err != nil {
			return written, err
		}
		deadline.Sleep(context.Background(), time.Duration(n)*time.Second/slowRate)
	}
	return written, nil
}

// deathPattern matches the end of a member that the kernel has killed, or that has panicked. The
// operator's own kills leave no line.
var deathPattern = regexp.MustCompile(`(?m)exited with status 137|^panic: .*|^fatal error: .*`)

// checkSurvival checks that no member and no proxy has run out of memory or panicked.
func (o *operator) checkSurvival() {
	o.t.Helper()
	for _, m := range o.machines {
		journal := m.Journal()
		if death := deathPattern.FindString(journal[m.survived:]); death != "" {
			o.complain(fairShare, "%s has died within %d MiB: %s", o.describe(m), memoryLimit>>20, death)
		}
		m.survived = len(journal)
	}
}

// The sizes of joinBesideWrites, in MiB. The writes are more than the leader keeps in memory, and
// more than a file of its log. They are less than the data, so keeping them is cheaper than a
// second copy.
const (
	ballastMiB = 40
	writesMiB  = 24
)

// joinBesideWrites adds two members, one over a slow line. While it gets its copy of the data,
// writes use up the leader's log. One copy must be enough.
func (o *operator) joinBesideWrites() {
	if len(o.members) == 5 {
		o.shrink()
	}
	usual := o.commonSettings()
	o.temporary = settings{"MEMORY_BUDGET": "64M", "MAX_WALS": "1", "QUOTA_BACKEND_BYTES": fmt.Sprint(4 * quota)}
	o.changeAll(o.temporary)

	// A leader keeps no log on a disk that is filling up, as with the ballast of an earlier step.
	for _, m := range o.members {
		o.must(m, "dolmen ctl defrag --command-timeout=1m")
	}

	leader := o.findLeader()
	o.site.Note("A client writes %d MiB that cannot be compressed.", ballastMiB)
	for i := range ballastMiB {
		value := make([]byte, 1<<20)
		_, _ = rand.Read(value) // it never fails
		o.await(goodAdvice, func() error {
			_, err := leader.client.put(fmt.Sprint("ballast/", i), value)
			return err
		})
	}
	// The log must no longer have the beginning, or the new member would need no copy.
	o.writeMany(leader, logEntries)

	m := o.newMachine()
	o.site.Must("tc qdisc add dev " + m.Name + " root tbf rate 40mbit burst 256k latency 100ms")
	o.site.Note("Once the copy has begun, a client sends %d MiB through the log.", writesMiB)
	joining, joined := context.WithCancel(o.t.Context())
	var writer sync.WaitGroup
	writer.Go(func() {
		for m.ReceivedBytes() < 2<<20 && deadline.Sleep(joining, writeInterval/4) {
		}
		for range 8 * writesMiB {
			_ = leader.client.putNowhere(joining, make([]byte, 128<<10)) // a failure only makes the join easier
		}
	})
	o.addMembers([]*machine{m, o.newMachine()}) // one alone would make the number of voters even
	joined()
	writer.Wait()
	if n := strings.Count(m.Journal(), `"msg":"applied snapshot"`); n != 1 {
		o.complain(fairShare, "%s should join beside writes with one snapshot, but has applied %d", m.Name, n)
	}

	o.site.Must("tc qdisc delete dev " + m.Name + " root")
	o.must(leader, "dolmen ctl del --prefix ballast/")
	o.writeMany(leader, 1)
	o.compact(leader)
	for name := range o.temporary {
		o.temporary[name] = usual[name]
	}
	o.changeAll(o.temporary)
	o.temporary = nil
}
