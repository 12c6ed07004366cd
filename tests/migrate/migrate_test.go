package migrate

import (
	"context"
	"flag"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

var all = flag.Bool("all", false, "kill each kind of victim at each step, which takes some minutes")

// strict returns the value of --strict-reconfig-check. The check is on, as by default, only if the
// test has time for it.
func strict() string { return strconv.FormatBool(*all) }

// timeout returns the timeout in the plans. It is short if the command has to wait for members that
// stay down.
func timeout() time.Duration {
	if *all {
		return 20 * time.Second
	}
	return testTimeout
}

// writer writes one key after another until it is stopped.
type writer struct {
	client *clientv3.Client
	stop   context.CancelFunc
	ended  chan int // receives the number of acknowledged writes
}

func write(t *testing.T, s *site) *writer {
	t.Helper()
	client, err := clientv3.New(clientv3.Config{
		Endpoints:   s.endpoints(),
		DialTimeout: testTimeout,
		Logger:      zap.NewNop(),
	})
	require.NoError(t, err)
	t.Cleanup(func() { client.Close() })
	ctx, stop := context.WithCancel(t.Context())
	w := &writer{client, stop, make(chan int, 1)}
	go func() {
		for n := 0; ; {
			one, cancel := context.WithTimeout(ctx, 2*time.Second)
			_, err := client.Put(one, key(n), strconv.Itoa(n))
			cancel()
			switch {
			case err == nil:
				n++
			case ctx.Err() != nil:
				w.ended <- n
				return
			}
		}
	}()
	return w
}

func key(n int) string { return fmt.Sprintf("key-%06d", n) }

// checkCluster stops the writer. It then checks that the cluster consists of these members, that
// they have equal data, and that every acknowledged write is there.
func (w *writer) checkCluster(t *testing.T, s *site, members ...string) {
	t.Helper()
	w.stop()
	acknowledged := <-w.ended
	require.Positive(t, acknowledged)
	ctx, cancel := context.WithTimeout(t.Context(), testTimeout)
	defer cancel()
	w.client.SetEndpoints(s.machine[members[0]].client)
	list, err := w.client.MemberList(ctx)
	require.NoError(t, err)
	var names []string
	for _, m := range list.Members {
		names = append(names, m.Name)
	}
	require.ElementsMatch(t, members, names)
	at, err := w.client.Get(ctx, "key-", clientv3.WithPrefix())
	require.NoError(t, err)
	require.GreaterOrEqual(t, len(at.Kvs), acknowledged)
	for n, kv := range at.Kvs {
		require.Equal(t, key(n), string(kv.Key))
	}
	hashes := map[uint32]bool{}
	for _, m := range list.Members {
		require.Eventually(t, func() bool { // it may have to catch up
			hash, err := w.client.HashKV(ctx, m.ClientURLs[0], at.Header.Revision)
			if err == nil {
				hashes[hash.Hash] = true
			}
			return err == nil
		}, testTimeout, 50*time.Millisecond)
	}
	require.Len(t, hashes, 1, "of equal data")
	t.Logf("%d writes were acknowledged, and are there", acknowledged)
}

// requireWrite fails unless the cluster takes a write.
func (w *writer) requireWrite(t *testing.T, after string) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), testTimeout)
	defer cancel()
	for {
		one, cancel := context.WithTimeout(ctx, 5*time.Second)
		_, err := w.client.Put(one, "serves", after)
		cancel()
		if err == nil {
			return
		}
		require.NoError(t, ctx.Err(), "it does not serve after %s: %v", after, err)
	}
}

// started begins the line that site.migrate adds when a member runs. The command itself prints no
// line while a member receives its data.
const started = "started "

// scheduledKill kills one member, or the command, when a certain step begins.
type scheduledKill struct {
	at string // the beginning of the step's line
	// returns the member to kill, given the step's member; nil kills the command itself
	victim func(s *site, w *writer, name string) (dies string)
	struck string // the chosen victim
	killed bool   // whether the victim was running and was killed
}

func sameMember(_ *site, _ *writer, name string) string { return name }

// counterpart returns the member that the named one replaces, or that replaces it.
func counterpart(_ *site, _ *writer, name string) string {
	if before, replaced := strings.CutSuffix(name, "2"); replaced {
		return before
	}
	return name + "2"
}

func leader(s *site, w *writer, _ string) string {
	for end := time.Now().Add(testTimeout); time.Now().Before(end); {
		for _, candidate := range s.names {
			if !s.machine[candidate].IsRunning() {
				continue
			}
			ctx, cancel := context.WithTimeout(s.t.Context(), time.Second)
			status, err := w.client.Status(ctx, s.machine[candidate].client)
			cancel()
			if err == nil && status.Leader == status.Header.MemberId {
				return candidate
			}
		}
	}
	require.Fail(s.t, "nobody leads")
	return ""
}

// onLine is called by site.migrate for each line. It kills the victim if the line is the right one,
// and checks that the cluster still serves.
func (k *scheduledKill) onLine(s *site, w *writer, line string) (goesOn bool) {
	if k.struck != "" || !strings.HasPrefix(line, k.at) {
		return true
	}
	words := strings.Fields(line)
	name := words[slices.IndexFunc(words, func(word string) bool { return s.machine[word] != nil })]
	if k.at == started {
		s.awaitJoining(name)
	}
	if k.victim == nil {
		k.struck, k.killed = "the command", true
		return false
	}
	k.struck = k.victim(s, w, name)
	k.killed = s.kill(k.struck)
	s.t.Logf("%s was killed at %q: %v", k.struck, line, k.killed)
	w.requireWrite(s.t, k.struck+" was killed at "+line)
	return true
}

// TestThereAndBack replaces three members of etcd by Dolmen, and brings one back. On the way an old
// member, a new one and the command are killed.
func TestThereAndBack(t *testing.T) {
	t.Parallel()
	s := newSite(t)
	w := write(t, s)
	w.requireWrite(t, "the start")
	blows := []*scheduledKill{
		{at: "start ", victim: counterpart},
		{at: started, victim: sameMember},
		{at: "promote ", victim: sameMember},
		{at: "remove "},
	}
	see := func(line string) bool {
		goesOn := true
		for _, b := range blows {
			if b.struck == "" {
				goesOn = b.onLine(s, w, line)
				s.start(b.struck, nil)
				break
			}
		}
		return goesOn
	}
	arrived := false
	for range 5 {
		arrived = arrived || s.migrate("run", see)
	}
	require.True(t, arrived)
	for _, b := range blows {
		require.True(t, b.killed, b.at)
	}
	w.checkCluster(t, s, "a2", "b2", "c2")

	s.writePlan("a", "a2")
	w = write(t, s)
	require.True(t, s.migrate("back", func(string) bool { return true }, "--patience=2m"))
	w.checkCluster(t, s, "a", "b2", "c2")
}

// TestEveryStep kills, at each step, each of those involved that are running: the joining member,
// the leaving member, the leader, and the command. A killed member stays down until the command
// ends. Then it is started again, and the next command continues.
func TestEveryStep(t *testing.T) {
	if !*all {
		t.Skip("needs -all, which `make test-migrate` gives")
	}
	s := newSite(t)
	back := false
	type victim = func(*site, *writer, string) string
	for _, step := range []struct {
		at      string
		victims []victim
	}{
		{"add ", []victim{counterpart, leader, nil}}, // the joining member does not run yet
		{"start ", []victim{counterpart, leader, nil}},
		{started, []victim{sameMember, counterpart, leader, nil}},
		{"promote ", []victim{sameMember, counterpart, leader, nil}},
		{"hand ", []victim{sameMember, leader, nil}}, // the leader is the leaving member
		{"remove ", []victim{sameMember, counterpart, leader, nil}},
		{"stop ", []victim{counterpart, leader, nil}}, // the leaving member ends by itself
	} {
		for who, victim := range step.victims {
			killed := false
			// This may need several attempts: there is no hand-over if the leader has changed by
			// itself, and a removed member may end before it is killed.
			for range 5 {
				t.Logf("back: %v, and victim %d at %q", back, who, step.at)
				killed = s.migrateWithKill(t, back, &scheduledKill{at: step.at, victim: victim})
				if back = !back; killed {
					break
				}
			}
			require.True(t, killed, "victim %d at %q", who, step.at)
		}
	}
}

// migrateWithKill replaces all members in one direction while b strikes, and reports whether b has
// killed its victim.
func (s *site) migrateWithKill(t *testing.T, back bool, b *scheduledKill) bool {
	t.Helper()
	direction, there := "run", []string{"a2", "b2", "c2"}
	if back {
		direction, there = "back", []string{"a", "b", "c"}
	}
	w := write(t, s)
	w.requireWrite(t, "the way before")
	see := func(line string) bool { return b.onLine(s, w, line) }
	arrived := false
	for range 5 {
		arrived = arrived || s.migrate(direction, see, "--patience=10s")
		s.start(b.struck, nil)
	}
	require.True(t, arrived)
	w.checkCluster(t, s, there...)
	return b.killed
}
