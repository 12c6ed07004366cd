package diagnosis

import (
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/internal/prefix"
	"github.com/dolmen-io/dolmen/internal/protocol"
)

// diagnosePrefixes returns the problems of a cluster with a quota of 1 GiB, whose members have
// these prefixes. change, unless it is nil, alters the answers.
func diagnosePrefixes(rules []prefix.Rule, prefixes []protocol.PrefixUsage, change func([]Answer)) map[string]Finding {
	found := map[string]Finding{}
	for _, f := range testCluster(func(a []Answer, _ []*pb.Member) {
		for i := range a {
			page := &protocol.PrefixPage{Rules: rules, Prefixes: append([]protocol.PrefixUsage{}, prefixes...)}
			a[i].Page = &protocol.StatusPage{Member: a[i].ID, Prefixes: page}
			setMetric(&a[i], "etcd_server_quota_backend_bytes", 1<<30)
			setMetric(&a[i], protocol.PrefixRulesMetric, float64(len(rules)))
		}
		if change != nil {
			change(a)
		}
	}).Diagnose() {
		found[f.Key] = f
	}
	return found
}

func setMetric(a *Answer, name string, value float64) { a.Metrics[name] = series(name, value)[name] }

func TestPrefixesNearTheirLimits(t *testing.T) {
	t.Parallel()
	rules := []prefix.Rule{{Pattern: "/*/", Limit: prefix.Limit{Bytes: 100 << 20, Keys: 10}}}
	limit := &rules[0].Limit
	require.Empty(t, diagnosePrefixes(rules,
		[]protocol.PrefixUsage{{Prefix: "/a/", Bytes: 79 << 20, Limit: limit}}, nil))

	found := diagnosePrefixes(rules, []protocol.PrefixUsage{
		{Prefix: "/a/", Bytes: 99 << 20, OldBytes: 90 << 20, Limit: limit},
		{Prefix: "/b/", Bytes: 80 << 20, Limit: limit},
		{Prefix: "/c/", Keys: 9, Limit: limit},
	}, func(a []Answer) { a[2].Page.Prefixes.Prefixes[0].Full = true }) // only this member has refused a key
	require.Len(t, found, 2)

	full, near := found["prefix-full"], found["prefix-fills"]
	require.Equal(t, "a prefix is at its limit, so new keys there are refused: /a/ has 99 MiB of 100MiB", full.Sentence)
	require.Contains(t, full.Command, "compact --physical")
	require.Contains(t, near.Sentence, ": /c/ has 9 of 10 keys; /b/ has 80 MiB of 100MiB")
	require.Empty(t, near.Command, "a compaction would not help")
	require.Contains(t, near.Advice,
		`set DOLMEN_PREFIX_LIMITS="/*/=100MiB:10keys,/c/=100MiB:20keys,/b/=200MiB:10keys" on all members`)

	// Updates are refused too, and the owner may need them to delete keys.
	full = diagnosePrefixes(rules,
		[]protocol.PrefixUsage{{Prefix: "/a/", Bytes: 400 << 20, OldBytes: 101 << 20, Limit: limit, Full: true}}, nil)["prefix-full"]
	require.Contains(t, full.Sentence, "new keys and updates")
	require.Contains(t, full.Command, "compact --physical")
	require.Contains(t, full.Advice, "/a/=800MiB:10keys")

	// The raised limit does not end an exemption.
	full = diagnosePrefixes(append(rules, prefix.Rule{Pattern: "/*/locks/"}),
		[]protocol.PrefixUsage{{Prefix: "/a/", Keys: 10, Limit: limit, Full: true}}, nil)["prefix-full"]
	require.Contains(t, full.Advice, "/a/=100MiB:20keys,/a/locks/=unlimited")
}

func TestProblemsOfPrefixRules(t *testing.T) {
	t.Parallel()
	rules := []prefix.Rule{{Pattern: "/*/", Limit: prefix.Limit{Bytes: 256 << 20}}}
	require.Empty(t, diagnosePrefixes(rules, nil, nil))

	found := diagnosePrefixes(rules, []protocol.PrefixUsage{{Prefix: "/*/", Shared: true, Limit: &rules[0].Limit}}, nil)
	require.Contains(t, found["prefix-shared"].Sentence, "the rule for /*/ matches too many")

	olderMember := func(a []Answer) {
		a[1].Page = nil
		delete(a[1].Metrics, protocol.PrefixRulesMetric)
	}
	require.Equal(t, "b", diagnosePrefixes(rules, nil, olderMember)["prefix-unenforced"].Member.Name)
	require.Empty(t, diagnosePrefixes(nil, nil, olderMember))

	found = diagnosePrefixes(rules, nil, func(a []Answer) {
		for i := range a {
			a[i].Page.Prefixes = nil
			setMetric(&a[i], protocol.PrefixShareMetric, 0.8)
		}
	})
	require.Contains(t, found["prefix-fills"].Advice, "Only administrators")

	rules[0].Limit.Bytes += 1 << 20
	require.Contains(t, diagnosePrefixes(rules, nil, nil)["prefix-limit-high"].Sentence,
		"the rule is /*/=257MiB, and the quota 1.0 GiB")

	// Below half of the quota, the exit status of "dolmen status" stays 0.
	require.Equal(t, Note, diagnosePrefixes(rules, nil, nil)["prefix-limit-high"].Severity)
	rules[0].Limit.Bytes = 512 << 20
	require.Equal(t, Warning, diagnosePrefixes(rules, nil, nil)["prefix-limit-high"].Severity)
}

func TestDroppedLimit(t *testing.T) {
	t.Parallel()
	rules := []prefix.Rule{
		{Pattern: "/*/", Limit: prefix.Limit{Bytes: 1 << 20}}, {Pattern: "/noisy/", Limit: prefix.Limit{Keys: 10}},
	}
	found := diagnosePrefixes(rules, nil, nil)["prefix-limit-dropped"]
	require.Equal(t, Note, found.Severity)
	require.Contains(t, found.Sentence, ": /noisy/=10keys drops 1MiB of /*/")
	require.Contains(t, found.Advice, `DOLMEN_PREFIX_LIMITS="/*/=1MiB,/noisy/=1MiB:10keys"`)
	require.Contains(t, found.Advice, "write /noisy/=10keys:unlimited-bytes")

	rules[1].Waived.Bytes = true
	require.Empty(t, diagnosePrefixes(rules, nil, nil))
	full := []protocol.PrefixUsage{{Prefix: "/noisy/", Keys: 10, Limit: &rules[1].Limit, Full: true}}
	require.Contains(t, diagnosePrefixes(rules, full, nil)["prefix-full"].Advice, "/noisy/=20keys:unlimited-bytes")
}

// TestGrowthNearTheQuota: the advice names the prefix, and a rule that refuses its next write.
func TestGrowthNearTheQuota(t *testing.T) {
	t.Parallel()
	large := protocol.PrefixUsage{Prefix: "/large/", Bytes: 600 << 20}
	for want, grown := range map[string]protocol.PrefixUsage{
		`/a/ has grown most, by 50 MiB to 300 MiB\. .* DOLMEN_PREFIX_LIMITS=/a/=256MiB `: {
			Prefix: "/a/", Bytes: 300 << 20, GrownBytes: 50 << 20,
		},
		`DOLMEN_PREFIX_LIMITS=/a/=128MiB:5/s `: {
			Prefix: "/a/", Bytes: 300 << 20, OldBytes: 256 << 20, GrownBytes: 50 << 20, Limit: &prefix.Limit{Rate: 5},
		},
		`/large/ is the largest, with 600 MiB\. .*=/large/=256MiB `: {Prefix: "/a/", Bytes: 300 << 20, GrownBytes: 1},
		`/registry/leases/ has grown most[^=]*$`: {
			Prefix: "/registry/leases/", Bytes: 300 << 20, GrownBytes: 50 << 20,
		},
		`keys without a tracked prefix has grown most[^=]*$`: {Bytes: 300 << 20, GrownBytes: 50 << 20},
	} {
		found := diagnosePrefixes(nil, []protocol.PrefixUsage{large, grown}, func(a []Answer) {
			setMetric(&a[0], "etcd_mvcc_db_total_size_in_use_in_bytes", 900<<20)
		})
		require.Regexp(t, want, found["quota"].Advice)
	}
}

// TestSeveralFullPrefixes: the advice raises all limits, and says only of each prefix what is true
// of it.
func TestSeveralFullPrefixes(t *testing.T) {
	t.Parallel()
	rules := []prefix.Rule{
		{Pattern: "/k/", Limit: prefix.Limit{Keys: 3}}, {Pattern: "/u/", Limit: prefix.Limit{Bytes: 1 << 20}},
	}
	keys := protocol.PrefixUsage{Prefix: "/k/", Keys: 3, Limit: &rules[0].Limit, Full: true}
	old := protocol.PrefixUsage{Prefix: "/u/", Bytes: 3 << 20, OldBytes: 2 << 20, Limit: &rules[1].Limit, Full: true}

	full := diagnosePrefixes(rules, []protocol.PrefixUsage{old, keys}, nil)["prefix-full"]
	require.Contains(t, full.Sentence,
		"new keys there are refused: /u/ has 3.0 MiB of 1MiB, and refuses updates too; /k/ has 3 of 3 keys")
	require.Contains(t, full.Advice, "=/u/=4MiB,/k/=6keys ")

	full = diagnosePrefixes(rules, []protocol.PrefixUsage{keys}, nil)["prefix-full"]
	require.NotRegexp(t, "compact|updates", full.Sentence+full.Advice+full.Command)
}

// TestPrefixWithDifferentRules: a prefix is reported whichever member has the larger limit.
func TestPrefixWithDifferentRules(t *testing.T) {
	t.Parallel()
	rules := []prefix.Rule{{Pattern: "/k/", Limit: prefix.Limit{Keys: 3}}}
	larger := []prefix.Rule{{Pattern: "/k/", Limit: prefix.Limit{Keys: 30}}}
	usage := []protocol.PrefixUsage{{Prefix: "/k/", Keys: 3, Limit: &rules[0].Limit, Full: true}}
	for odd := range 3 {
		found := diagnosePrefixes(rules, usage, func(a []Answer) {
			a[odd].Page.Prefixes = &protocol.PrefixPage{
				Rules: larger, Prefixes: []protocol.PrefixUsage{{Prefix: "/k/", Keys: 3, Limit: &larger[0].Limit}},
			}
			for i := range a {
				own := protocol.Settings{"prefix-limits": prefix.Join(a[i].Page.Prefixes.Rules)}
				a[i].Page.Settings = map[string]protocol.Settings{a[i].ID: own}
			}
		})
		require.Contains(t, found["prefix-full"].Sentence, "/k/ has 3 of 3 keys")
		require.Contains(t, found[SettingsDiffer].Sentence, `: its --prefix-limits is "/k/=30keys"`)
		require.Contains(t, found[SettingsDiffer].Advice, "needs no restart")
	}
}
