package telemetry

import (
	"fmt"
	"strconv"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

var now = time.Unix(1_000_000, 0)

func TestReport(t *testing.T) {
	table := NewTopTable(now)
	require.Equal(t, int64(5), table.Report(now.Add(5*time.Second)).Seconds)
	table.Add(now, TopRequest{
		Method: "Put",
		Client: "10.0.0.1",
		User:   "alice",
		Key:    []byte("/pods/a/x"),
		Bytes:  100,
		Took:   3,
		Weight: 64,
	})
	table.Add(now.Add(15*time.Second),
		TopRequest{Method: "Put", Client: "10.0.0.1", Key: []byte("/pods/a/y"), Bytes: 10, Took: 5, Weight: 64})
	table.Add(now.Add(20*time.Second), TopRequest{
		Method: "Range",
		Client: "10.0.0.2",
		Key:    []byte("/pods/"),
		End:    []byte("/pods0"),
		Keys:   7,
		Bytes:  5000,
		Took:   1,
	})
	r := table.Report(now.Add(20 * time.Second))
	require.Equal(t, []NameStats{{"/pods/a/", 128, 64 * 110}}, r.Prefixes)
	require.Equal(t, []NameStats{{"10.0.0.1", 128, 64 * 110}}, r.Clients, "what is only notable is not counted")
	require.Equal(t, []NameStats{{"alice", 64, 6400}}, r.Users)
	require.Equal(t, []NameStats{{"Put", 128, 64 * 110}}, r.Methods)
	require.Equal(t, []time.Duration{5, 3, 1}, []time.Duration{r.Slowest[0].Took, r.Slowest[1].Took, r.Slowest[2].Took})
	require.Equal(t, "/pods/", r.Largest[0].Key)
	require.Equal(t, int64(20), r.Seconds)

	r = table.Report(now.Add(60 * time.Second))
	require.Equal(t, int64(50), r.Seconds)
	require.Equal(t, []NameStats{{"/pods/a/", 64, 640}}, r.Prefixes, "the first ten seconds are over")
	require.Empty(t, table.Report(now.Add(2*time.Minute)).Slowest)
}

// TestBounded: the names with the most requests remain, no matter how many other names there are.
func TestBounded(t *testing.T) {
	var table TopTable
	for i := range 20 * maxNames {
		key := fmt.Sprintf("/%d/", i)
		if i%4 == 0 {
			key = "/hot/x"
		}
		table.Add(now, TopRequest{
			Method: "Put",
			Key:    []byte(key),
			Client: fmt.Sprint(i),
			Bytes:  int64(i),
			Took:   time.Duration(i),
			Weight: 1,
		})
	}
	require.Equal(t, maxNames, table.prefixCount(now))
	r := table.Report(now)
	require.Len(t, r.Prefixes, maxEntries)
	require.Equal(t, NameStats{"/hot/", 5 * maxNames, r.Prefixes[0].Bytes}, r.Prefixes[0])
	require.Len(t, r.Slowest, maxEntries)
	require.Equal(t, time.Duration(20*maxNames-1), r.Slowest[0].Took)
	require.False(t, table.IsNotable(100, 100))
	require.True(t, table.IsNotable(20*maxNames, 0))
	require.True(t, table.IsNotable(0, 20*maxNames))
}

func TestMerge(t *testing.T) {
	page := func(name, id string, requests int64) *TopPage {
		return &TopPage{Member: name, MemberID: id, Watches: Watches{1, 2, 3, 4}, Report: &Report{
			Seconds: requests,
			Methods: []NameStats{{"Put", requests, 2 * requests}},
			Slowest: []RequestStats{{Method: name, Took: time.Duration(requests)}},
			Largest: []RequestStats{
				{Method: name, Bytes: -requests},
			},
		}}
	}
	a, b := page("a", "1", 10), page("b", "", 20)
	require.Same(t, a, Merge([]*TopPage{a, page("a", "1", 11)}), "both are of the same member")
	require.Equal(t, &TopPage{
		Member:  "a, b",
		Watches: Watches{2, 4, 6, 8},
		Members: []NameStats{{"b", 20, 40}, {"a", 10, 20}},
		Report: &Report{
			Seconds:  20,
			Methods:  []NameStats{{"Put", 30, 60}},
			Clients:  []NameStats{},
			Users:    []NameStats{},
			Prefixes: []NameStats{},
			Slowest:  []RequestStats{{Method: "b", Took: 20}, {Method: "a", Took: 10}},
			Largest:  []RequestStats{{Method: "a", Bytes: -10}, {Method: "b", Bytes: -20}},
		},
	}, Merge([]*TopPage{a, b}))
}

func TestPrefix(t *testing.T) {
	for key, want := range map[string]string{
		"/registry/pods/default/a": "/registry/pods/default/",
		"plain":                    "plain",
		"/a":                       "/a",
		"":                         "",
		"a/b":                      "a/",
		"\xff/x":                   "\uFFFD/",
		"a\x1b[2J":                 "a\uFFFD[2J",
	} {
		require.Equal(t, want, KeyPrefix([]byte(key)), key)
	}
}

func BenchmarkAdd(b *testing.B) {
	var table TopTable
	key := []byte("/registry/pods/default/a")
	for b.Loop() {
		table.Add(now, TopRequest{Method: "Put", Client: "10.0.0.1", Key: key, Bytes: 100, Took: 3, Weight: 64})
	}
}

// TestLargeRequestsKeepTheirName: a client with few, large requests stays in a full table, and
// comes before those with more requests.
func TestLargeRequestsKeepTheirName(t *testing.T) {
	now := time.Now()
	table := NewTopTable(now)
	table.Add(now, TopRequest{Client: "lister", Bytes: 8 << 20, Weight: table.SampleWeight(8 << 20)})
	for i := range 4 * maxNames {
		table.Add(now, TopRequest{Client: strconv.Itoa(i), Bytes: 100, Weight: table.SampleWeight(100)})
	}
	page := &TopPage{Report: table.Report(now)}
	require.Equal(t, NameStats{Name: "lister", Requests: 1, Bytes: 8 << 20}, page.Clients[0])
	require.Equal(t, page.Clients[1], page.MostFrequentClient())
}

// TestSampleFollowsTheLoad: a busy member samples fewer small requests, but still all large ones.
func TestSampleFollowsTheLoad(t *testing.T) {
	now := time.Now()
	table := NewTopTable(now)
	table.Add(now, TopRequest{Weight: 500 * samplesPerSlice})
	for i, small := range []int64{minWeight, 500, minWeight} {
		table.Rotate(now.Add(time.Duration(i) * sliceLength))
		require.Equal(t, []int64{small, 16, 1},
			[]int64{table.SampleWeight(100), table.SampleWeight(64 << 10), table.SampleWeight(512<<10 + 1)})
	}
}
