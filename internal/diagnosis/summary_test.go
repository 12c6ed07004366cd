package diagnosis

import (
	"fmt"
	"slices"
	"strconv"
	"testing"
	"time"

	dto "github.com/prometheus/client_model/go"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/internal/protocol"
)

// manyAnswers returns the answers of three healthy voters m000 to m002, of which the first leads,
// and of learners. As in a real cluster, learners tell nothing about their links to each other.
func manyAnswers(learners int) []Answer { return markedAnswers(learners, 0) }

// markedAnswers is manyAnswers with a mark in the upper half of each learner's ID.
func markedAnswers(learners int, mark uint64) (answers []Answer) {
	const voters = 3
	settings := protocol.Settings{}
	for _, name := range protocol.SharedSettings() {
		settings[name] = ""
	}
	var list []*pb.Member
	for i := range voters + learners {
		name := fmt.Sprintf("m%03d", i)
		list = append(list, &pb.Member{
			ID: uint64(i + 1), Name: name, ClientURLs: []string{"http://" + name}, IsLearner: i >= voters,
		})
		if i >= voters {
			list[i].ID |= mark
		}
	}

	for _, m := range list {
		id := strconv.FormatUint(m.ID, 16)
		a := Answer{
			Address: m.ClientURLs[0], Build: "v1.0.0", Serves: !m.IsLearner, IsEndpoint: m.ID == 1, List: list,
			Page: &protocol.StatusPage{
				Member: id, RoundTrips: map[string]float64{}, Settings: map[string]protocol.Settings{id: settings},
			},
			Metrics: NewMetrics(map[string]float64{
				"etcd_server_has_leader":                1,
				"etcd_server_proposals_committed_total": 1e6,
				"etcd_server_proposals_applied_total":   1e6,
				"dolmen_backup_enabled":                 1,
			}),
		}
		add := func(name string, value float64, labels ...string) {
			if a.Metrics[name] == nil {
				a.Metrics[name] = &dto.MetricFamily{}
			}
			a.Metrics[name].Metric = append(a.Metrics[name].Metric, series(name, value, labels...)[name].Metric...)
		}
		if m.ID == 1 {
			add("etcd_server_is_leader", 1)
		}
		if m.IsLearner {
			a.ReadError = "not supported for learners"
			add("etcd_server_is_learner", 1)
		}

		for _, other := range list {
			otherID := strconv.FormatUint(other.ID, 16)
			add("etcd_network_known_peers", 1, "Remote", otherID)
			add("dolmen_member_disk_level", 0, "server_id", otherID, "name", other.Name)
			if other != m && (!m.IsLearner || !other.IsLearner) {
				add("etcd_network_active_peers", 1, "Remote", otherID)
				add("dolmen_peer_clock_difference_seconds", 0, "To", otherID)
				a.Page.RoundTrips[otherID], a.Page.Settings[otherID] = 0.001, settings
			}
		}
		answers = append(answers, a)
	}
	return answers
}

func reportOn(answers []Answer) *Report {
	return new(Caller).Report(NewCluster(answers, time.Unix(0, 0)))
}

// stopMembers makes the members from first up to end refuse connections, also those of the voters.
func stopMembers(answers []Answer, first, end int) {
	for i := first; i < end; i++ {
		for _, voter := range answers[:3] {
			for _, link := range voter.Metrics["etcd_network_active_peers"].GetMetric() {
				if labelOf(link, "Remote") == answers[i].Page.Member {
					link.Gauge.Value = new(0.0)
				}
			}
		}
		answers[i] = Answer{Address: answers[i].Address, Error: "refused"}
	}
}

func sentencesOf(problems []Reported) (sentences []string) {
	for _, p := range problems {
		sentences = append(sentences, p.Sentence)
	}
	return sentences
}

func TestSummary(t *testing.T) {
	const note = "member m003 is a learner, and has no vote. The same is true of %d more members: " +
		"m004, m005, m006, m007, m008, m009, m010, m011, m012, m013 and others"
	for name, test := range map[string]struct {
		change    func([]Answer)
		listed    string // the learners
		troubled  int
		stoppable int
		sentences []string
	}{
		"healthy": {func([]Answer) {}, "", 0, 100, []string{fmt.Sprintf(note, 99)}},
		"two are down": {
			func(a []Answer) { stopMembers(a, 50, 52) }, "m050 m051 ", 0, 98,
			[]string{
				"member m050 does not answer (refused)", "member m051 does not answer (refused)", fmt.Sprintf(note, 97),
			},
		},
		"many are down": {
			func(a []Answer) { stopMembers(a, 50, 56) }, "m050 ", 5, 94,
			[]string{
				"member m050 does not answer (refused). The same is true of 5 more members: " +
					"m051, m052, m053, m054, m055",
				fmt.Sprintf(note, 93),
			},
		},
		"many lag": {
			func(answers []Answer) {
				for _, a := range answers[50:70] {
					a.Metrics["etcd_server_proposals_committed_total"] = series("x", 1)["x"]
					a.Metrics["etcd_server_proposals_applied_total"] = series("x", 1)["x"]
				}
			},
			"m050 m051 m052 m053 m054 ", 15, 100, []string{fmt.Sprintf(note, 79)},
		},
		"all have restarted": {
			func(answers []Answer) {
				for _, a := range answers {
					a.Page.Ages.Restart = 5
				}
			},
			"", 0, 100,
			[]string{
				fmt.Sprintf(note, 99),
				"members have restarted recently (m000: 5 s ago; m001: 5 s ago; m002: 5 s ago; m003: 5 s ago; " +
					"m004: 5 s ago; and 98 more)",
			},
		},
	} {
		t.Run(name, func(t *testing.T) {
			answers := manyAnswers(100)
			test.change(answers)
			r := reportOn(answers)
			problems, mayStop := r.ForScripts(), slices.Clone(r.Tolerance.MayStop)

			s := r.Summarize()
			listed := ""
			for _, m := range s.Listed {
				listed += m.Name + " "
			}
			require.Equal(t, "m000 m001 m002 "+test.listed, listed)
			require.Len(t, s.Unlisted, 103-len(s.Listed))
			require.Equal(t, test.troubled, s.Troubled)
			require.Equal(t, test.sentences, sentencesOf(s.Problems))
			const tolerance = "Failure tolerance: 1. Safe to stop, one at a time: m000, m001, m002, %d learners."
			require.Equal(t, fmt.Sprintf(tolerance, test.stoppable), s.Tolerance.String())

			require.Equal(t, sentencesOf(problems), sentencesOf(r.ForScripts()), "scripts get all")
			require.Equal(t, mayStop, r.Tolerance.MayStop)
		})
	}
}

func TestSummaryOfFewLearners(t *testing.T) {
	r := reportOn(manyAnswers(fewLearners))
	s := r.Summarize()
	require.True(t, slices.Equal(r.Cluster.Members, s.Listed))
	require.Equal(t, sentencesOf(r.Problems), sentencesOf(s.Problems))
	require.Same(t, r.Tolerance, s.Tolerance)
	require.Empty(t, s.DescribeUnlisted())
}

func TestSummaryKeepsProblemsOfVoters(t *testing.T) {
	answers := manyAnswers(20)
	for _, a := range answers {
		a.Page.ConfigInvalid = true
	}
	var members []string
	for _, p := range reportOn(answers).Summarize().Problems {
		if p.Problem == "config-file" {
			members = append(members, p.Member)
		}
	}
	require.Equal(t, []string{"m000", "m001", "m002", "m003"}, members)
}

// TestSummaryWithoutUser: the metrics of a voter name all members, but not their roles.
func TestSummaryWithoutUser(t *testing.T) {
	asked := manyAnswers(20)[0]
	asked.List, asked.Page.Settings = nil, nil
	s := reportOn([]Answer{asked}).Summarize()
	require.Len(t, s.Listed, 2)
	require.Equal(t, 21, s.Troubled)
	require.Len(t, s.Problems, 2)
	require.Len(t, s.Tolerance.Limits, fewLearners+1)
}

// TestLearnersWithoutLinks: the missing connection between two learners is no fault of either.
func TestLearnersWithoutLinks(t *testing.T) {
	warnings := func(r *Report) (keys []string) {
		for _, p := range r.Problems {
			if p.Severity != Note {
				keys = append(keys, p.Problem)
			}
		}
		return slices.Compact(keys)
	}

	t.Run("all answer", func(t *testing.T) {
		r := reportOn(manyAnswers(4))
		require.Empty(t, warnings(r))
		for _, m := range r.Cluster.Members {
			require.True(t, r.Cluster.MayStop(m), m.Name)
			require.Empty(t, r.Cluster.ObstacleToReturn(m))
		}
	})

	t.Run("only a learner is asked, without a user", func(t *testing.T) {
		asked := manyAnswers(10)[3]
		asked.List, asked.Page.Settings, asked.IsEndpoint = nil, nil, true
		r := reportOn([]Answer{asked})
		require.Equal(t, []string{"unchecked"}, warnings(r))
		require.Equal(t, 3, r.Tolerance.Voters)
	})

	t.Run("the console of a learner trusts no other member", func(t *testing.T) {
		const untrusted = "untrusted"
		answers := manyAnswers(4)
		for i, a := range answers {
			if i != 3 {
				answers[i] = Answer{Address: a.Address, Error: untrusted}
			}
		}
		answers[6].Error = "refused"
		r := reportOn(answers)
		r.AdaptToMember(func(m *Member) bool { return m.Error == untrusted })
		require.Equal(t, []string{"member-down"}, warnings(r))
		require.Equal(t, "m006", r.Problems[0].Member)
		require.Len(t, r.Unchecked, 5)
	})
}

// BenchmarkReport shows how the time of "dolmen status" after its requests grows with the members.
func BenchmarkReport(b *testing.B) {
	for _, learners := range []int{10, 100, 300} {
		b.Run(strconv.Itoa(learners), func(b *testing.B) {
			answers := manyAnswers(learners)
			for b.Loop() {
				reportOn(answers).Summarize()
			}
		})
	}
}
