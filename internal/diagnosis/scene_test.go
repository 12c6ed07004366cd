package diagnosis

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	dto "github.com/prometheus/client_model/go"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// scene is a cluster that a test changes step by step. Its first member leads.
type scene struct {
	members []*actor
	// strangers are the answers of addresses that belong to no member.
	strangers []Answer
	hidesList bool
}

// actor is a member of a scene. With an Error, the rest of its answer is dropped.
type actor struct {
	Answer
	scene    *scene
	listed   *pb.Member
	runsEtcd bool
	// isConnected is true if the others are connected to it despite its Error.
	isConnected bool
	// isStale is true if a read has shown it to lack revisions.
	isStale bool
}

// change is something that happens to a member, or to its whole scene.
type change struct {
	name  string
	apply func(m *actor)
}

// newScene returns healthy members with the names a, b and so on.
func newScene(size int) *scene {
	s := &scene{}
	for i := range size {
		name, id := string(rune('a'+i)), fmt.Sprintf("%x", i+1)
		m := &actor{scene: s, listed: &pb.Member{
			ID: uint64(i + 1), Name: name,
			ClientURLs: []string{"https://" + name}, PeerURLs: []string{"https://" + name + ":2380"},
		}}
		m.Answer = Answer{
			Address: "https://" + name, ID: id, Build: "v1.5.0", Serves: true, IsEndpoint: true,
			Page: &protocol.StatusPage{Cluster: "c1", Run: name, Settings: map[string]protocol.Settings{}},
			Metrics: NewMetrics(map[string]float64{
				"etcd_server_has_leader": 1, "dolmen_backup_enabled": 1, protocol.PrefixRulesMetric: 0,
				"etcd_server_proposals_committed_total": 10, "etcd_server_proposals_applied_total": 10,
				"etcd_debugging_mvcc_current_revision": 9, "etcd_debugging_mvcc_compact_revision": 1,
				"etcd_server_quota_backend_bytes": 1 << 30,
			}),
		}
		s.members = append(s.members, m)
	}
	s.members[0].set("etcd_server_is_leader", 1)
	return s
}

// set sets the series of a metric that has some labels.
func (m *actor) set(name string, value float64, labels ...string) {
	added := series(name, value, labels...)[name].Metric[0]
	others := slices.DeleteFunc(m.Metrics[name].GetMetric(), func(old *dto.Metric) bool {
		return !slices.ContainsFunc(added.Label, func(l *dto.LabelPair) bool {
			return labelOf(old, l.GetName()) != l.GetValue()
		})
	})
	m.Metrics[name] = &dto.MetricFamily{Metric: append(others, added)}
}

// other returns another member: the first one for n = 0, the second one for n = 1.
func (m *actor) other(n int) *actor {
	others := slices.DeleteFunc(slices.Clone(m.scene.members), func(o *actor) bool { return o == m })
	return others[n%len(others)]
}

// all calls f for each member of the scene.
func (m *actor) all(f func(*actor)) {
	for _, o := range m.scene.members {
		f(o)
	}
}

func (m *actor) stop()      { m.Error = "connection refused" }
func (m *actor) failReads() { m.Serves, m.ReadError = false, "timeout" }

func (m *actor) loseLeader() {
	m.failReads()
	m.set("etcd_server_has_leader", 0)
	m.set("etcd_server_is_leader", 0)
}

func (m *actor) raise(alarm, id string) {
	m.all(func(o *actor) { o.set(alarmsMetric, 1, "server_id", id, "alarm_type", alarm) })
}

// configure gives the member a setting, which all members know.
func (m *actor) configure(flag, value string) {
	m.all(func(o *actor) {
		if o.Page.Settings == nil {
			return
		}
		if o.Page.Settings[m.ID] == nil {
			o.Page.Settings[m.ID] = protocol.Settings{}
		}
		o.Page.Settings[m.ID][flag] = value
	})
}

// answer returns what the member tells.
func (m *actor) answer() Answer {
	if m.Error != "" {
		return Answer{Address: m.Address, Error: m.Error, Hangs: m.Hangs, Repair: m.Repair, IsEndpoint: true}
	}
	m.all(func(o *actor) {
		m.set("etcd_network_known_peers", 1, "Remote", o.ID)
		isCut := m.Metrics.Value("etcd_network_active_peers", "Remote", o.ID) == 0
		if o != m && (o.Error == "" || o.isConnected) && !isCut {
			m.set("etcd_network_active_peers", 1, "Remote", o.ID)
		}
		if !m.scene.hidesList {
			m.List = append(m.List, o.listed)
		}
	})

	a := m.Answer
	a.Page.Member = m.ID
	if m.runsEtcd {
		a.Page, a.Build = nil, strings.Replace(a.Build, "v1.", "etcd 3.", 1)
		maps.DeleteFunc(a.Metrics, func(name string, _ *dto.MetricFamily) bool {
			return strings.HasPrefix(name, "dolmen_")
		})
	}
	return a
}

func (s *scene) report() *Report {
	answers := slices.Clone(s.strangers)
	for _, m := range s.members {
		answers = append(answers, m.answer())
	}
	caller := Caller{Endpoints: []string{"a"}, Flags: " --cacert=ca", StatusCommand: "dolmen status"}
	c := NewCluster(answers, time.Unix(1e6, 0))
	for _, m := range c.Members {
		if slices.ContainsFunc(s.members, func(o *actor) bool { return o.isStale && o.ID == m.ID }) {
			m.StaleRead = &StaleRead{Revision: 8, Ahead: c.Members[0], AheadRevision: 9}
		}
	}
	return caller.Report(c)
}

// setups returns the circumstances on which the texts of many problems depend.
func setups() []change {
	learn := func(m *actor) {
		m.listed.IsLearner = true
		m.set("etcd_server_is_learner", 1)
		m.set("etcd_server_is_leader", 0)
	}
	replicate := func(m *actor) {
		learn(m)
		m.listed.ID = membership.Member{ID: m.listed.ID << 32}.AsReplica().ID
		m.ID = fmt.Sprintf("%x", m.listed.ID)
	}
	strand := func(m *actor) {
		m.other(0).stop()
		m.other(1).stop()
		m.loseLeader()
	}
	return []change{
		{"plain", func(*actor) {}},
		{"pods", func(m *actor) { m.runInPods(0, 1, 2) }},
		{"fewer pods", func(m *actor) { m.runInPods(0, 2, 3) }},
		{"etcd member", func(m *actor) { m.runsEtcd = true }},
		{"only etcd", func(m *actor) { m.all(func(o *actor) { o.runsEtcd = true }) }},
		{"learner", learn},
		{"replica", replicate},
		{"no quorum", strand},
		{"only the replica", func(m *actor) { replicate(m); strand(m) }},
		{"refused", func(m *actor) {
			m.other(0).Page.Refusals = map[string]protocol.HandshakeFailure{m.ID: {Error: "bad certificate"}}
		}},
	}
}

// runInPods gives the first members the peer URLs of pods with some numbers.
func (m *actor) runInPods(numbers ...int) {
	for i, o := range m.scene.members[:min(len(numbers), len(m.scene.members))] {
		o.listed.PeerURLs = []string{fmt.Sprintf("https://db-%d.db-peers:2380", numbers[i])}
	}
}
