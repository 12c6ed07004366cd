package robustness

import (
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/dolmen-io/dolmen/internal/testkit/clientcheck"
)

// small is a history of a few operations, with the events that a watcher received. Each test
// changes one thing and expects certain checks to fail.
type small struct {
	operations []*clientcheck.Operation
	told       map[int64]*revisionEvents
	last       int64
}

func put(key, value string) event { return event{key: key, value: value} }

func newSmall() *small {
	s := &small{last: 6, told: map[int64]*revisionEvents{
		2: {events: []event{put("k", "1")}, at: 15},
		3: {events: []event{put("k", "2")}, at: 35},
		4: {events: []event{{key: "k", deleted: true}, put("mark/1", "3")}, at: 55},
		5: {events: []event{put("mark/1", "4")}, at: 65},
		6: {events: []event{put("k", "5")}, at: 99},
	}}
	s.operations = []*clientcheck.Operation{
		{
			Kind:     clientcheck.Put,
			Key:      "k",
			Value:    "1",
			Called:   10,
			Returned: 20,
			Answered: true,
			Revision: 2,
			ReadsKey: true,
		},
		{
			Kind:     clientcheck.Swap,
			Key:      "k",
			Value:    "2",
			Expect:   "1",
			Called:   30,
			Returned: 40,
			Answered: true,
			Revision: 3,
			Swapped:  true,
		},
		{
			Kind:     clientcheck.Get,
			Key:      "k",
			Called:   41,
			Returned: 42,
			Answered: true,
			Revision: 3,
			Found:    "2",
			Mod:      3,
			Seen:     3,
		},
		{
			Kind:     clientcheck.Swap,
			ReadsKey: true,
			Key:      "k",
			Value:    "x",
			Expect:   "1",
			Called:   43,
			Returned: 44,
			Answered: true,
			Revision: 3,
			Found:    "2",
			Mod:      3,
		},
		{
			Kind:     clientcheck.Range,
			Prefix:   "k",
			Called:   45,
			Returned: 46,
			Answered: true,
			Revision: 3,
			Pairs:    []clientcheck.Pair{{Key: "k", Value: "2", Mod: 3}},
		},
		{
			Kind:     clientcheck.Delete,
			Client:   1,
			Mark:     "mark/1",
			Key:      "k",
			Value:    "3",
			Called:   50,
			Returned: 60,
			Answered: true,
			Revision: 4,
			Removed:  true,
		},
		// without a response, and applied
		{Kind: clientcheck.Delete, Client: 1, Mark: "mark/1", Key: "k", Value: "4", Called: 61, Returned: 62},
		// without a response, and not applied
		{Kind: clientcheck.Put, Key: "k", Value: "lost", Called: 70, Returned: 71},
		// without a response, and applied later
		{Kind: clientcheck.Put, Key: "k", Value: "5", Called: 80, Returned: 81},
		{Kind: clientcheck.Get, Key: "k", Called: 82, Returned: 83, Answered: true, Revision: 5},
		{Kind: clientcheck.Get, Key: "k", Called: 100, Returned: 101, Answered: true, Revision: 6, Found: "5", Mod: 6},
	}
	return s
}

func (s *small) past() *storeHistory {
	c := newEventLog()
	for revision, t := range s.told {
		c.add(revision, t.events, t.at, "w")
	}
	p, _ := c.historyUpTo(s.last)
	return p
}

func TestChecksOfARun(t *testing.T) {
	for _, c := range []struct {
		name                    string
		change                  func(s *small)
		answers, writes, linear string // part of what each complains of; "" = nothing
	}{
		{name: "good", change: func(*small) {}},
		{name: "a lost write", change: func(s *small) { s.told[2].events[0].value = "lost" },
			answers: "an acknowledged write is lost", writes: "told of it at 15ns", linear: "no order"},
		{
			name:    "a stale read",
			change:  func(s *small) { op := s.operations[10]; op.Revision, op.Seen, op.Found, op.Mod = 3, 6, "2", 3 },
			answers: "a client had seen revision 6",
			linear:  "no order",
		},
		{name: "a read of what was not there", change: func(s *small) { s.operations[2].Found = "1" },
			answers: `found "1" of revision 3`, linear: "no order"},
		{name: "a wrong list", change: func(s *small) { s.operations[4].Pairs = nil }, answers: "found []"},
		{
			name:    "an unmade revision",
			change:  func(s *small) { s.operations[10].Revision = 7 },
			answers: "the newest revision is 6",
		},
		{name: "a swap that did not fit", change: func(s *small) { s.operations[1].Expect = "9" },
			answers: `swapped, but the value was "1"`, linear: "no order"},
		{name: "a swap that would have fit", change: func(s *small) { s.operations[3].Expect = "2" },
			answers: "did not swap", linear: "no order"},
		{name: "a deletion of nothing", change: func(s *small) { s.operations[5].Removed = false },
			answers: "deleted a key: false", linear: "no order"},
		{
			name:    "something else before a put",
			change:  func(s *small) { s.operations[0].Found, s.operations[0].Mod = "0", 1 },
			answers: `found "0" of revision 1`,
			linear:  "no order",
		},
		{name: "a write twice", change: func(s *small) { s.told[6].events[0].value = "1" },
			answers: `found "5" of revision 6`, writes: "happened at revision", linear: "no order"},
		{
			name:   "an unknown write twice",
			change: func(s *small) { s.last = 7; s.told[7] = &revisionEvents{events: []event{put("k", "5")}, at: 110} },
			writes: "happened at revisions 6 and 7",
		},
		{name: "a torn write", change: func(s *small) { s.told[4].events = s.told[4].events[:1] },
			answers: "an acknowledged write is lost", writes: "nobody asked for"},
		{
			name:   "an invented write",
			change: func(s *small) { s.last = 7; s.told[7] = &revisionEvents{events: []event{put("z", "z")}, at: 110} },
			writes: "nobody asked for",
		},
		{
			name:   "an effect before its cause",
			change: func(s *small) { s.told[6].at = 75 },
			writes: "a watcher was told of it at 75ns",
			linear: "no order",
		},
		{name: "another lease", change: func(s *small) { s.told[3].events[0].lease = 3 },
			answers: "an acknowledged write is lost", writes: "which is not what"},
	} {
		t.Run(c.name, func(t *testing.T) {
			s := newSmall()
			c.change(s)
			p := s.past()
			linear, givenUp := checkLinear(s.operations, p)
			require.Zero(t, givenUp)
			for name, found := range map[string][2]string{
				"answers": {c.answers, strings.Join(checkAnswers(s.operations, p), "\n")},
				"writes": {c.writes,
					strings.Join(checkWrites(s.operations, p, func(string, string) bool { return false }), "\n")},
				"linear": {c.linear, strings.Join(linear, "\n")},
			} {
				require.Contains(t, found[1], found[0], name)
				require.False(t, found[0] == "" && found[1] != "", "%s: %s", name, found[1])
			}
		})
	}
}

func TestChronicle(t *testing.T) {
	c := newEventLog()
	c.add(2, []event{put("a", "1")}, 5, "one")
	c.add(2, []event{put("a", "1")}, 3, "two")
	c.add(3, []event{put("a", "2")}, 7, "one")
	require.Empty(t, c.mu.wrong)
	c.add(3, []event{put("a", "3")}, 8, "two")
	require.Len(t, c.mu.wrong, 1)
	p, missing := c.historyUpTo(4)
	require.Equal(t, []string{"no watcher was told of revision 4 of 4"}, []string(missing))
	require.EqualValues(t, 3, p.revisions[2].at)
	require.Equal(t, []clientcheck.Pair{{Key: "a", Value: "1", Mod: 2}}, p.ListPrefix("", 2))
}

// response is what a watch of a store at revision 9 tells.
func response(events ...*clientv3.Event) clientv3.WatchResponse {
	return clientv3.WatchResponse{Header: &pb.ResponseHeader{Revision: 9}, Events: events}
}

func at(revision int64, value string) *clientv3.Event {
	return &clientv3.Event{Kv: &mvccpb.KeyValue{Key: []byte("a"), Value: []byte(value), ModRevision: revision}}
}

func TestWatcherOfEverything(t *testing.T) {
	progress := func(revision int64) clientv3.WatchResponse {
		return clientv3.WatchResponse{Header: &pb.ResponseHeader{Revision: revision}}
	}
	for _, c := range []struct {
		name      string
		responses []clientv3.WatchResponse
		want      string
	}{
		{"good", []clientv3.WatchResponse{
			response(at(2, "1"), at(2, "1")), response(at(3, "2")), progress(3), response(at(4, "3")),
		}, ""},
		{"gap", []clientv3.WatchResponse{response(at(2, "1")), response(at(4, "3"))}, "revision 4 and not of 3"},
		{"twice", []clientv3.WatchResponse{response(at(2, "1")), response(at(2, "1"))}, "revision 2 after 2"},
		{"order", []clientv3.WatchResponse{response(at(3, "2"), at(2, "1"))}, "revision 3 and not of 2"},
		{"promise", []clientv3.WatchResponse{response(at(2, "1")), progress(3)}, "it knows of revision 3"},
		{"future", []clientv3.WatchResponse{
			response(at(2, "1")), {Header: &pb.ResponseHeader{Revision: 2}, Events: []*clientv3.Event{at(3, "2")}},
		},
			"revision 3 from a store at 2"},
	} {
		t.Run(c.name, func(t *testing.T) {
			w := newWatcher("w", "", nil, newJournal(), newEventLog())
			for _, resp := range c.responses {
				w.recordEvents(resp)
			}
			got := strings.Join(w.eventLog.mu.wrong, "\n")
			require.Contains(t, got, c.want)
			require.Equal(t, c.want == "", got == "")
		})
	}
}

func TestWatcherOfAPrefix(t *testing.T) {
	p := newSmall().past()
	all := func() []change {
		return []change{
			{event: put("k", "1"), mod: 2},
			{event: put("k", "2"), mod: 3, before: "1", beforeKnown: true},
			{event: event{key: "k", deleted: true}, mod: 4, before: "2", beforeKnown: true},
			{event: put("k", "5"), mod: 6},
		}
	}
	for _, c := range []struct {
		name    string
		changes func(all []change) []change
		want    string
	}{
		{"good", func(all []change) []change { return all }, ""},
		{"missed", func(all []change) []change { return append(all[:1], all[2:]...) }, "was not told of put k=2"},
		{"end missed", func(all []change) []change { return all[:3] }, "was not told of put k=5"},
		{"before", func(all []change) []change { all[1].before = "0"; return all }, `that "0" was there before`},
		{"invented", func(all []change) []change { return append(all, change{event: put("k", "6"), mod: 6}) },
			"did not happen"},
		{"later", func(all []change) []change { return append(all, change{event: put("k", "6"), mod: 7}) }, ""},
	} {
		t.Run(c.name, func(t *testing.T) {
			w := newWatcher("w", "k", nil, newJournal(), newEventLog())
			w.changes = c.changes(all())
			w.next.Store(p.last + 1)
			got := strings.Join(w.check(p), "\n")
			require.Contains(t, got, c.want)
			require.Equal(t, c.want == "", got == "")
		})
	}
}

func TestPromises(t *testing.T) {
	const key = leasePrefix + "1/0"
	ended := func(at time.Duration) *storeHistory {
		c := newEventLog()
		c.add(2, []event{put(key, "v")}, time.Second, "w")
		c.add(3, []event{{key: key, deleted: true}}, at, "w")
		p, _ := c.historyUpTo(3)
		return p
	}
	for _, c := range []struct {
		name string
		act  func(p *leaseChecker)
		end  time.Duration
		want string
	}{
		{"ends in time", func(*leaseChecker) {}, 8 * time.Second, ""},
		{"ends early", func(*leaseChecker) {}, 6 * time.Second, "promised until 7s"},
		{"is revoked", func(p *leaseChecker) { p.recordRevocation(key, 5*time.Second) }, 6 * time.Second, ""},
		{"is said to be gone", func(p *leaseChecker) { p.recordMissing(key, 6*time.Second) }, 8 * time.Second,
			"said to be gone at 6s"},
		{"is gone", func(p *leaseChecker) { p.recordMissing(key, 9*time.Second) }, 8 * time.Second, ""},
	} {
		t.Run(c.name, func(t *testing.T) {
			p := newLeaseChecker()
			p.recordExtension(key, time.Second, 5)
			p.recordExtension(key, 2*time.Second, 5)
			c.act(p)
			got := strings.Join(p.checkEarlyEnds(ended(c.end)), "\n")
			require.Contains(t, got, c.want)
			require.Equal(t, c.want == "", got == "")
		})
	}
	c := newEventLog()
	c.add(2, []event{put(key, "v")}, time.Second, "w")
	past, _ := c.historyUpTo(2)
	p := newLeaseChecker()
	p.recordExtension(key, time.Second, 5)
	require.Contains(t, strings.Join(p.checkEnded(past), "\n"), "its lease has not ended")
}
