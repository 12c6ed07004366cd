package peers

import (
	"maps"
	"net/http"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/api/v3/version"
	"go.etcd.io/etcd/client/pkg/v3/types"
	"go.etcd.io/etcd/server/v3/etcdserver/api/rafthttp"
	"go.uber.org/zap"
)

// ClusterHeader is the HTTP header in which members send the ID of their cluster, in requests and
// responses.
const ClusterHeader = "X-Etcd-Cluster-ID"

const (
	// mismatchLogInterval is the shortest time between two log lines about the same member of
	// another cluster. Such members retry many times a second.
	mismatchLogInterval = time.Minute

	// maxMismatchLogs is the number of members of other clusters that get separate log lines within
	// mismatchLogInterval. All further ones share one line.
	maxMismatchLogs = 64
)

// clusterChecker refuses raft requests of members of other clusters. Wrong flags can make members
// of two clusters send requests to each other, so it also counts and logs these requests.
type clusterChecker struct {
	lg          *zap.Logger
	id, cluster types.ID
	now         func() time.Time

	// received counts the requests from other clusters. sent counts the requests of this member
	// that reached another cluster.
	received, sent atomic.Uint64

	mu struct {
		sync.Mutex
		logged map[string]time.Time // the time of the last log line, by the argument of logDue
	}
}

func newClusterChecker(lg *zap.Logger, id, cluster uint64) *clusterChecker {
	s := &clusterChecker{lg: lg, id: types.ID(id), cluster: types.ID(cluster), now: time.Now}
	s.mu.logged = map[string]time.Time{}
	return s
}

// logDue reports whether the caller should log a mismatch of cluster IDs or versions now. It
// returns true at most once in mismatchLogInterval for each subject. subject identifies the other
// member and the kind of mismatch.
func (cc *clusterChecker) logDue(subject string) bool {
	cc.mu.Lock()
	defer cc.mu.Unlock()

	// Forget the subjects whose interval has passed, so that they can be logged again.
	now := cc.now()
	maps.DeleteFunc(cc.mu.logged, func(_ string, at time.Time) bool { return now.Sub(at) >= mismatchLogInterval })

	// When the map is full, new subjects are all treated as "", so they share one log line.
	if _, found := cc.mu.logged[subject]; !found && len(cc.mu.logged) >= maxMismatchLogs {
		subject = ""
	}
	if _, found := cc.mu.logged[subject]; found {
		return false
	}
	cc.mu.logged[subject] = now
	return true
}

const mismatchAdvice = "give all members the same --initial-cluster and --initial-cluster-token, and each a URL of its own; " +
	"a member of another cluster keeps its ID in its data directory"

// refuseMismatch checks the cluster of a request from another member, by its ClusterHeader. If a
// raft request comes from another cluster, refuseMismatch responds with etcd's error and returns
// true.
//
// If it returns false, the caller must pass the request to its handler. This includes a request
// for a checksum from another cluster: refuseMismatch counts and logs the mismatch, but the handler
// sends the refusal. Requests of all other kinds are not checked, as in etcd.
func (cc *clusterChecker) refuseMismatch(w http.ResponseWriter, r *http.Request) (refused bool) {
	// A raft request without a cluster ID counts as a mismatch. A request for a checksum may omit
	// the ID, and is then not checked.
	theirs := r.Header.Get(ClusterHeader)
	isHashRequest := r.URL.Path == hashPath && r.Method == http.MethodGet && theirs != ""
	mustMatch := isRaftRequest(r) || isHashRequest
	if !mustMatch || theirs == cc.cluster.String() {
		return false
	}

	cc.received.Add(1)
	from := r.Header.Get(fromHeader)
	if cc.logDue("from " + from + theirs) {
		cc.lg.Warn("request cluster ID mismatch", zap.String("local-member-id", cc.id.String()),
			zap.String("local-member-cluster-id", cc.cluster.String()), zap.String("remote-peer-server-name", from),
			zap.String("remote-peer-cluster-id", theirs), zap.String("remote-address", r.RemoteAddr),
			zap.String("remote-peer-urls", r.Header.Get(URLsHeader)), zap.String("path", r.URL.Path),
			zap.Duration("next-line-after", mismatchLogInterval), zap.String("advice", mismatchAdvice))
	}

	// serveHashKV refuses the request itself.
	if isHashRequest {
		return false
	}

	w.Header().Set("X-Server-Version", version.Version)
	w.Header().Set(ClusterHeader, cc.cluster.String())
	http.Error(w, rafthttp.ErrClusterIDMismatch.Error(), http.StatusPreconditionFailed)
	return true
}

// reportMismatch counts and logs that a member of the cluster theirs has answered a request of this
// member, which belongs to another cluster.
func (cc *clusterChecker) reportMismatch(url, theirs string) {
	cc.sent.Add(1)
	if cc.logDue("at " + url + theirs) {
		cc.lg.Warn("refused a response from another cluster", zap.String("url", url),
			zap.String("local-member-cluster-id", cc.cluster.String()),
			zap.String("remote-peer-cluster-id", theirs), zap.Duration("next-line-after", mismatchLogInterval),
			zap.String("advice", mismatchAdvice))
	}
}
