package kubernetes

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/mvccpb"
)

// TestKeyUnderOldName judges a Secret that was written at revision 20, and deleted after 30.
func TestKeyUnderOldName(t *testing.T) {
	const same, other, kms = "aescbc:v1:key1:", "aescbc:v1:key2:", "kms:v2:cloud:\x12\x01a"
	type objects = []*mvccpb.KeyValue
	object := func(path, key string, created, modified int64) objects {
		return objects{{
			Key: []byte(DefaultRegistry + path), Value: []byte("k8s:enc:" + key),
			CreateRevision: created, ModRevision: modified,
		}}
	}
	secrets := func(names, key string, created, modified int64) (all objects) {
		for _, name := range names {
			all = append(all, object("secrets/x/"+string(name), key, created, modified)...)
		}
		return all
	}
	one, three := secrets("a", same, 10, 10), secrets("abc", same, 10, 10)
	restart := objects{{Key: []byte(DefaultRegistry + serverLeases + "/a"), CreateRevision: 35, ModRevision: 50}}
	server := objects{{Key: []byte(DefaultRegistry + "leases/kube-system/apiserver-a")}}
	running := objects{{Key: restart[0].Key, CreateRevision: 5, ModRevision: 50}}

	for name, c := range map[string]struct {
		key               string
		old, history, now objects
		hasRestarted      bool
		recorded          string
		want              keyStatus
	}{
		"an older Secret":          {old: one, now: one, hasRestarted: true, want: keyInUse},
		"the oldest Secret":        {now: secrets("a", same, 25, 25), want: keyAssumed},
		"the only Secret":          {want: keyAssumed},
		"only later Secrets":       {now: secrets("abc", same, 40, 40), want: keyAssumed},
		"the other one is renewed": {old: one, now: secrets("a", same, 10, 40), want: keyAssumed},
		"all were deleted at once": {old: three, now: secrets("abc", same, 40, 40), want: keyAssumed},
		"one is not rewritten": {
			old: three, now: slices.Concat(secrets("abc", same, 10, 40), secrets("d", same, 10, 10)),
			history: secrets("a", other, 10, 36), hasRestarted: true, want: keyInUse,
		},
		"another kind is not rewritten": {
			old: three, now: slices.Concat(secrets("abc", same, 10, 40), object("configmaps/x/a", same, 10, 10)),
			want: keyUnproven,
		},
		"another kind, and earlier updates": {
			old: three, now: slices.Concat(secrets("abc", same, 10, 25), object("configmaps/x/a", same, 10, 10)),
			want: keyInUse,
		},
		"its deletion has begun": {
			now:  slices.Concat(secrets("ab", same, 10, 40), object("secrets/n/s", same, 20, 31)),
			want: keyAssumed,
		},
		"only another kind": {now: object("configmaps/x/a", same, 10, 10), hasRestarted: true, want: keyInUse},
		"the ID of a KMS":   {key: kms, now: secrets("abc", kms, 10, 40), hasRestarted: true, want: keyInUse},

		"an overruled copy":      {recorded: "0", now: one, want: keyUnproven},
		"a copy with proof":      {recorded: "12", now: one, hasRestarted: true, want: keyInUse},
		"a copy of an older one": {recorded: "5", now: one, hasRestarted: true, want: keyUnproven},
		"a copy by another tool": {history: object("secrets/n/s", same, 5, 5), now: one, want: keyUnproven},
		"in a rotation, restart": {now: secrets("a", same, 10, 25), hasRestarted: true, want: keyUnproven},
		"in a rotation, reload":  {now: secrets("abc", same, 10, 25), want: keyUnproven},
		"no restart":             {now: slices.Concat(server, running), want: keyAssumed},
		"hidden restarts":        {now: server, want: keyUnproven},

		"restart, rewritten": {old: one, now: secrets("a", same, 10, 40), hasRestarted: true, want: keyUnproven},
		"restart, made anew": {old: one, now: secrets("b", same, 40, 40), hasRestarted: true, want: keyUnproven},
		"many rewritten":     {old: three, now: secrets("abc", same, 10, 40), want: keyUnproven},
		"another key in the history": {
			old: one, history: secrets("a", other, 10, 36), now: secrets("a", same, 10, 40), want: keyUnproven,
		},
		"another key in the history before": {
			old: one, history: secrets("a", other, 5, 5), now: secrets("a", same, 5, 40), want: keyAssumed,
		},
		"another key is left": {
			old: one, now: slices.Concat(secrets("a", other, 10, 36), secrets("b", same, 40, 40)), want: keyUnproven,
		},
	} {
		if c.key == "" {
			c.key = same
		}
		if c.hasRestarted {
			c.now = slices.Concat(c.now, restart)
		}
		read := func(isWanted func([]byte) bool, fn func(*mvccpb.KeyValue) error) error {
			for _, kv := range slices.Concat(c.old, object("secrets/n/s", c.key, 20, 20)) {
				if isWanted(kv.Key) {
					require.NoError(t, fn(kv))
				}
			}
			return nil
		}
		scan := func(prefix string, fn func(*mvccpb.KeyValue) bool) error {
			for _, kv := range c.now {
				if strings.HasPrefix(string(kv.Key), prefix) && !fn(kv) {
					break
				}
			}
			return nil
		}

		r, err := NewRecovery(selection(t, "n"), RecoveryOptions{Revision: 30, MaxBytes: 1 << 20}, read)
		require.NoError(t, err)
		if c.recorded != "" {
			c.now = append(objects{{Key: []byte(r.originKey(r.wanted[0].value)), Value: []byte(c.recorded)}}, c.now...)
		}
		j := r.NewJournal()
		for _, kv := range c.history {
			j.Add(&mvccpb.Event{Kv: kv}, time.Time{})
		}
		require.NoError(t, r.Learn(j))
		require.NoError(t, r.Survey(scan))
		require.Equal(t, c.want, r.judgeKey(r.wanted[0]), name)
	}
}
