package compat

import (
	"context"
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"github.com/dolmen-io/dolmen/tests/harness"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// The heartbeat interval and election timeout of a cluster. The leadership should not move when the
// machine is busy for a second.
const (
	heartbeat = 100 * time.Millisecond
	election  = 3 * time.Second
)

// maxComparisons is how often a comparison is made at most. It is repeated only if the leadership
// moved and there was a difference.
const maxComparisons = 4

// target is one side of a comparison: a single server, or a cluster of three members of which one
// receives the requests.
type target struct {
	t       *testing.T
	role    role
	server  *harness.Server   // the one that receives the scenario's requests
	cluster *harness.Cluster  // nil for a server that stands alone
	members []*harness.Server // in the order of memberNames; nil for a server that stands alone
	ids     []uint64          // of members
	conns   []*grpc.ClientConn
	moves   bool     // leadership moves because the scenario wants it
	term    uint64   // when the comparison began, or the members were last started
	aliases []string // pairs of a text and its replacement in transcripts
	names   *strings.Replacer
}

// memberNames are the names of the members in transcripts: the leader, the follower that may
// receive the requests, and the other follower.
var memberNames = []string{"leader", "follower", "other"}

// startTarget starts the server or the cluster for a comparison in a role.
func startTarget(t *testing.T, kind harness.Kind, where role, opts harness.Options) *target {
	t.Helper()
	opts.NoFsync = true

	// etcd's other checks take a stack trace for each lock, and read its users and roles after each
	// write. That would make a comparison noticeably slower.
	opts.Env = append(slices.Clone(opts.Env), "ETCD_VERIFY=storage_wal")

	if where == alone {
		return &target{t: t, server: harness.Start(t, kind, opts)}
	}
	cluster := harness.ClusterOptions{Options: opts, Heartbeat: heartbeat, Election: election}
	if kind == harness.Dolmen {
		cluster.Kinds = mixed[where]
	}
	g := &target{t: t, role: where, cluster: harness.StartCluster(t, kind, len(memberNames), cluster)}
	g.members = slices.Clone(g.cluster.Members)
	g.dial()
	led := g.agreeOnLeader(nil)
	if led != 0 && cluster.Kinds != nil {
		first := g.statuses(t.Context())[0].Header.MemberId
		led = g.agreeOnLeader(&first)
	}
	g.members[0], g.members[led] = g.members[led], g.members[0]
	g.conns[0], g.conns[led] = g.conns[led], g.conns[0]
	g.server = g.members[0]
	if where.isFollower() {
		g.server = g.members[1]
	}
	g.collectAliases()
	return g
}

// Dial opens a connection to the member that receives the requests.
func (t *target) Dial() *grpc.ClientConn { return t.server.Dial() }

func (t *target) dial() {
	for _, c := range t.conns {
		c.Close()
	}
	t.conns = nil
	for _, m := range t.members {
		t.conns = append(t.conns, m.Dial())
	}
}

// statuses returns the status of every member, or nil if one does not answer.
func (t *target) statuses(ctx context.Context) []*pb.StatusResponse {
	ctx, cancel := context.WithTimeout(ctx, answerDeadline)
	defer cancel()
	if out := t.statusesAs(ctx); out != nil {
		return out
	}
	return t.statusesAs(t.rootContext(ctx))
}

func (t *target) statusesAs(ctx context.Context) []*pb.StatusResponse {
	var out []*pb.StatusResponse
	for _, c := range t.conns {
		st, err := pb.NewMaintenanceClient(c).Status(ctx, &pb.StatusRequest{})
		if err != nil {
			return nil
		}
		out = append(out, st)
	}
	return out
}

// rootContext returns a context with a token of root for the first member, if there are users.
func (t *target) rootContext(ctx context.Context) context.Context { return asRoot(ctx, t.conns[0]) }

// asRoot returns a context with a new token of root from the member at conn. Other members may not
// know the token yet.
func asRoot(ctx context.Context, conn *grpc.ClientConn) context.Context {
	login, err := pb.NewAuthClient(conn).Authenticate(ctx, &pb.AuthenticateRequest{
		Name:     "root",
		Password: password("root"),
	})
	if err != nil {
		return ctx
	}
	return metadata.AppendToOutgoingContext(ctx, "token", login.Token)
}

// agreeOnLeader waits until all members agree on the leader, and moves the leadership to wanted
// unless wanted is nil. It returns the leader's index among the members.
func (t *target) agreeOnLeader(wanted *uint64) (led int) {
	t.t.Helper()
	deadline := time.Now().Add(startDeadline)
	for time.Now().Before(deadline) {
		all := t.statuses(t.t.Context())
		led := slices.IndexFunc(all, func(st *pb.StatusResponse) bool { return st.Header.MemberId == all[0].Leader })
		agreed := led >= 0 && !slices.ContainsFunc(all, func(st *pb.StatusResponse) bool {
			return st.Leader != all[0].Leader || st.RaftTerm != all[0].RaftTerm
		})
		if agreed && (wanted == nil || *wanted == all[0].Leader) {
			t.term = all[0].RaftTerm
			return led
		}
		if agreed {
			ctx, cancel := context.WithTimeout(t.rootContext(t.t.Context()), answerDeadline)
			_, err := pb.NewMaintenanceClient(t.conns[led]).MoveLeader(ctx, &pb.MoveLeaderRequest{TargetID: *wanted})
			cancel()
			if err != nil {
				t.t.Logf("%s: move leadership back: %v", t.cluster.Kind, err)
			}
			continue
		}
		time.Sleep(pollInterval)
	}
	t.t.Errorf("%s: the members did not agree on a leader within %v", t.cluster.Kind, startDeadline)
	return 0
}

const startDeadline = time.Minute

// collectAliases collects the IDs, names and addresses that replaceAliases replaces.
func (t *target) collectAliases() {
	for i, st := range t.statuses(t.t.Context()) {
		name, id := memberNames[i], st.Header.MemberId
		t.ids = append(t.ids, id)
		if i == 0 {
			t.aliases = append(t.aliases, idAliases(st.Header.ClusterId, "cluster")...)
		}
		own := fmt.Sprintf("m%d", slices.Index(t.cluster.Members, t.members[i]))
		t.aliases = append(append(t.aliases, idAliases(id, name)...), memberAliases(t.members[i], own, name)...)
	}
	t.names = strings.NewReplacer(t.aliases...)
}

// idAliases returns the forms in which texts of the protocol show an ID, each with its replacement.
func idAliases(id uint64, name string) []string {
	return []string{strconv.FormatUint(id, 10), "id-of-" + name, strconv.FormatUint(id, 16), "hex-of-" + name}
}

// isFollower reports whether a member of a cluster is not the one that leads.
func (t *target) isFollower(id uint64) bool { return t != nil && t.cluster != nil && id != t.ids[0] }

// leaseExtension returns by how many seconds a new leader extends leases.
func (t *target) leaseExtension() int64 {
	if t == nil || t.cluster == nil {
		return 0 // less than one
	}
	return int64(election / time.Second)
}

// memberID returns the ID of the member that receives the requests.
func (t *target) memberID() uint64 { return t.ids[slices.Index(t.members, t.server)] }

// peerURL returns the advertised peer URL of the member that receives the requests.
func (t *target) peerURL() string {
	if t.cluster == nil {
		return harness.AdvertisedPeer
	}
	return t.server.PeerURL()
}

var termText = regexp.MustCompile(`(raft_term:|raftTerm:|"raft_term":"|"raftTerm":")([0-9]+)`)

// replaceAliases replaces the IDs, names and addresses of members in a text by their roles, because
// they differ between runs. Terms become relative to the one at the beginning of the comparison.
// The text of a single server stays the same, because both sides have the same IDs.
func (t *target) replaceAliases(text string) string {
	if t == nil || t.cluster == nil {
		return text
	}
	text = t.names.Replace(text)
	return termText.ReplaceAllStringFunc(text, func(found string) string {
		parts := termText.FindStringSubmatch(found)
		term, err := strconv.ParseUint(parts[2], 10, 64)
		if err != nil {
			return found
		}
		return fmt.Sprintf("%sstart%+d", parts[1], int64(term-t.term))
	})
}

// leaderMoved reports whether the leadership has moved since the comparison began, although the
// scenario did not request it.
func (t *target) leaderMoved() bool {
	if t.cluster == nil || t.moves {
		return false
	}
	ctx, cancel := context.WithTimeout(context.Background(), answerDeadline)
	defer cancel()
	all := t.statuses(ctx)
	return len(all) == 0 || slices.ContainsFunc(all, func(st *pb.StatusResponse) bool {
		return st.Leader != t.ids[0] || st.RaftTerm != t.term
	})
}

// restart kills or stops all members and starts them again on their data. Then it makes the same
// member the leader.
func (t *target) restart(kill bool) {
	end := (*harness.Server).Stop
	if kill {
		end = (*harness.Server).Kill
	}
	if t.cluster == nil {
		end(t.server)
		t.server.Restart()
		return
	}
	for _, m := range t.members {
		end(m)
	}
	for i := range t.cluster.Members {
		t.cluster.StartNoWait(i)
	}
	for i := range t.cluster.Members {
		t.cluster.AwaitReady(i)
	}
	t.dial()
	t.agreeOnLeader(&t.ids[0])
}

// checkHashes returns an error unless all members have the same HashKV at a revision.
func (t *target) checkHashes(revision int64) error {
	if t.cluster == nil {
		return nil
	}
	ctx, cancel := context.WithTimeout(t.t.Context(), answerDeadline)
	defer cancel()
	var hashes []uint32
	for _, c := range t.conns {
		ctx := asRoot(ctx, c)
		// A member that answers a linearizable request has applied all entries that were committed
		// before it.
		if _, err := pb.NewClusterClient(c).MemberList(ctx, &pb.MemberListRequest{Linearizable: true}); err != nil {
			return err
		}
		resp, err := pb.NewMaintenanceClient(c).HashKV(ctx, &pb.HashKVRequest{Revision: revision})
		if err != nil {
			return err
		}
		hashes = append(hashes, resp.Hash)
	}
	if len(slices.Compact(slices.Clone(hashes))) > 1 {
		return fmt.Errorf("%v have the hashes %d at revision %d", t.members, hashes, revision)
	}
	return nil
}

// died returns the last lines of a member that ended by itself.
func (t *target) died() (last string, died bool) {
	for _, m := range append(slices.Clone(t.members), t.server) {
		if last, died := m.Died(); died {
			return fmt.Sprintf("%s died:\n%s", m, last), true
		}
	}
	return "", false
}

// discard ends all members and removes their data.
func (t *target) discard() {
	for _, c := range t.conns {
		c.Close()
	}
	if t.cluster == nil {
		t.server.Discard()
		return
	}
	for _, m := range t.members {
		m.Discard()
	}
}

// memberCount returns the number of members at the start.
func (t *target) memberCount() int { return max(1, len(t.members)) }

// awaitConnected waits until the members have been connected for so long that they may be
// reconfigured, which shows when a member can be added.
func (r *Recorder) awaitConnected() {
	cluster := pb.NewClusterClient(r.conn)
	r.awaitCondition("members can be added", func() bool {
		resp, err := cluster.MemberAdd(r.ctx, add(true, "http://127.0.0.9:9"))
		if err == nil {
			_, err = cluster.MemberRemove(r.ctx, &pb.MemberRemoveRequest{ID: resp.Member.ID})
		}
		return err == nil
	})
}

// addedMember is a member that a scenario has added.
type addedMember struct {
	id     uint64
	server *harness.Server
	conn   *grpc.ClientConn
}

// addLearner adds a learner, starts it and waits until it has told the cluster its name. It is
// shown as "learner".
func (r *Recorder) addLearner() addedMember {
	i, url := r.cluster.PrepareMember()
	added, err := pb.NewClusterClient(r.conn).MemberAdd(r.ctx, add(true, url))
	if err != nil {
		r.fatalf("add a learner: %v", err)
	}
	r.cluster.Restart(i)
	j := addedMember{id: added.Member.ID, server: r.cluster.Members[i]}
	j.conn = j.server.Dial()
	r.aliases = append(r.aliases, memberAliases(j.server, fmt.Sprintf("m%d", i), "learner")...)
	r.aliases = append(r.aliases, idAliases(j.id, "learner")...)
	r.names = strings.NewReplacer(r.aliases...)
	r.awaitCondition("the learner is known and up to date", func() bool {
		members, err := pb.NewClusterClient(r.conn).MemberList(r.ctx, &pb.MemberListRequest{})
		if err != nil || slices.ContainsFunc(members.Members, func(m *pb.Member) bool { return m.Name == "" }) {
			return false
		}
		st, err := pb.NewMaintenanceClient(j.conn).Status(r.ctx, &pb.StatusRequest{})
		own, err2 := pb.NewMaintenanceClient(r.conn).Status(r.ctx, &pb.StatusRequest{})
		return err == nil && err2 == nil && st.Leader == own.Leader && st.RaftAppliedIndex >= own.RaftAppliedIndex &&
			st.StorageVersion == own.StorageVersion
	})
	return j
}

// memberAliases returns the addresses and the name of a member, each with its replacement in
// transcripts.
func memberAliases(m *harness.Server, own, name string) []string {
	return []string{m.PeerURL(), "http://peer." + name, m.Endpoint(), "client." + name,
		`name:"` + own + `"`, `name:"` + name + `"`, `"name":"` + own + `"`, `"name":"` + name + `"`}
}
