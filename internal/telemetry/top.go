package telemetry

import (
	"bytes"
	"cmp"
	"encoding/json"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/dolmen-io/dolmen/internal/base/display"
)

const (
	// A TopTable divides the last minute into sliceCount slices of sliceLength. When a new slice
	// begins, it replaces the oldest one.
	sliceLength = 10 * time.Second
	sliceCount  = 6
	// maxNames is the maximum number of names of a kind, such as clients, in a slice. See
	// nameCounts.addCount.
	maxNames = 256
	// maxEntries is the maximum length of each list in a report, and of the lists of single
	// requests in a slice.
	maxEntries = 20
	// maxName is the maximum length of a name in bytes. Longer names are cut off.
	maxName = 128

	// A sampled request represents up to sampleBytes bytes, and at least minWeight small requests. A
	// busy member raises that weight up to maxWeight, to take about samplesPerSlice. So the cost of
	// the table is small beside that of the requests, whatever their size and rate.
	sampleBytes          = 1 << 20
	minWeight, maxWeight = 64, 1024
	samplesPerSlice      = 200
)

// TopRequest describes a request that has ended.
type TopRequest struct {
	Method string
	Client string // the client's address, without the port
	User   string // empty if authentication is disabled
	// Key and End are the range of the request. They are nil if it has none.
	Key, End []byte
	// Keys is the number of keys that were found. Bytes is the size of the request and its response
	// together.
	Keys, Bytes int64
	Took        time.Duration
	// Weight is the number of requests that this one represents in the sample. It is 0 if the
	// request is not part of the sample, and was added only because it is notable.
	Weight int64
}

// TopTable collects the requests of the last minute. Its methods may be called from any goroutine.
//
// The table shows what keeps a member busy. For the last minute it has the keys, clients, users and
// methods with the most requests or bytes, the slowest requests and the largest ranges. To cost
// little, it counts only a sample of the requests (see SampleWeight). In addition it receives all
// notable requests, which are especially slow or large. Its memory does not grow with the number of
// requests.
type TopTable struct {
	begun time.Time
	// slowest is a duration in nanoseconds, largest a size in bytes. A request must exceed one of
	// them to be among the slowest or the largest requests of the current slice.
	slowest, largest atomic.Int64
	// weight is that of small requests in the current slice, unless it is below minWeight.
	weight atomic.Int64

	mu struct {
		sync.Mutex
		slices [sliceCount]timeSlice // a ring; a slice is at the position number % sliceCount
	}
}

// timeSlice has the requests of one part of the minute.
type timeSlice struct {
	number                            int64 // the number of slices since 1970
	requests                          int64 // estimated
	methods, clients, users, prefixes nameCounts
	slowest, largest                  []RequestStats
}

// nameCounts has the numbers for the names of one kind, such as clients.
type nameCounts map[string]*NameStats

// NameStats is a name with its number of requests and bytes.
type NameStats struct {
	Name     string `json:"name"`
	Requests int64  `json:"requests"`
	Bytes    int64  `json:"bytes"`
}

// RequestStats describes one request.
type RequestStats struct {
	Method string        `json:"method"`
	Client string        `json:"client"`
	User   string        `json:"user,omitempty"`
	Key    string        `json:"key,omitempty"`
	End    string        `json:"end,omitempty"`
	Keys   int64         `json:"keys"`
	Bytes  int64         `json:"bytes"`
	Took   time.Duration `json:"took_ns"`
	Ended  time.Time     `json:"ended"`
	// KeyBytes and EndBytes are set if Key or End has replaced characters. They have the original
	// bytes.
	KeyBytes []byte `json:"key_bytes,omitempty"`
	EndBytes []byte `json:"end_bytes,omitempty"`
}

// Report describes the last minute. Each list begins with the name that has the largest share of
// the requests or bytes, or with the slowest or largest request. Counts are estimates.
type Report struct {
	Seconds  int64          `json:"seconds"` // the length of the time that the report covers
	Prefixes []NameStats    `json:"prefixes"`
	Clients  []NameStats    `json:"clients"`
	Users    []NameStats    `json:"users"`
	Methods  []NameStats    `json:"methods"`
	Slowest  []RequestStats `json:"slowest"`
	Largest  []RequestStats `json:"largest"`
}

// NewTopTable returns an empty TopTable. now is the time at which it begins.
func NewTopTable(now time.Time) *TopTable { return &TopTable{begun: now} }

// TopPage is the response of /debug/top: the report of one member, or the merged reports of
// several.
type TopPage struct {
	Member   string `json:"member"`              // the name of the member
	MemberID string `json:"member_id,omitempty"` // hexadecimal
	*Report
	Watches Watches `json:"watches"`
	// Holders has the clients with the largest shares of watches, streams or leases. ClientURLs has
	// the URLs of all members, by ID. Versions up to 1.4 send neither.
	Holders    []Holder            `json:"holders,omitempty"`
	ClientURLs map[string][]string `json:"client_urls,omitempty"`
	// Leases is the number of all leases in the cluster. Version 1.5 does not send it.
	Leases int64 `json:"leases,omitempty"`
	// Members has the numbers of each member, and NotShown the URLs that did not answer. Both
	// are set only in merged pages.
	Members  []NameStats `json:"members,omitempty"`
	NotShown []string    `json:"not_shown,omitempty"`
}

// UnheldLeases returns the number of leases that Holders does not account for.
func (p *TopPage) UnheldLeases() int64 {
	unheld := p.Leases
	for _, h := range p.Holders {
		unheld -= h.Leases
	}
	return max(unheld, 0)
}

// UnmarshalJSON implements json.Unmarshaler. Report is not nil afterwards, even if the text has
// none of its fields.
func (p *TopPage) UnmarshalJSON(text []byte) error {
	type fields TopPage // without this method
	p.Report = &Report{}
	return json.Unmarshal(text, (*fields)(p))
}

// Watches counts the present watches and their streams.
type Watches struct {
	Streams int64 `json:"streams"`
	Watches int64 `json:"watches"`
	Behind  int64 `json:"behind"`
	Waiting int64 `json:"events_waiting"`
}

// Holder counts what one client has open at present.
type Holder struct {
	Name    string `json:"name"` // "user NAME", or the address of a client without a user
	Watches int64  `json:"watches"`
	Streams int64  `json:"streams"` // for watches and for keep-alives
	Leases  int64  `json:"leases"`
}

// RankHolders adds up the entries with the same name, and returns the list for TopPage.Holders.
func RankHolders(entries []Holder) []Holder {
	sums := map[string]Holder{}
	for _, h := range entries {
		sum := sums[h.Name]
		sums[h.Name] = Holder{h.Name, sum.Watches + h.Watches, sum.Streams + h.Streams, sum.Leases + h.Leases}
	}
	return rankByShare(sums, func(h Holder) [3]int64 { return [3]int64{h.Watches, h.Streams, h.Leases} })
}

// rankByShare returns the first maxEntries entries by their largest share of any of their counts.
// So a name that dominates one count comes early, however small its other counts are.
func rankByShare[T any](byName map[string]T, countsOf func(T) [3]int64) []T {
	var totals [3]int64
	for _, entry := range byName {
		for i, n := range countsOf(entry) {
			totals[i] += n
		}
	}

	type ranked struct {
		name  string
		share float64
	}
	all := make([]ranked, 0, len(byName))
	for name, entry := range byName {
		r := ranked{name: name}
		for i, n := range countsOf(entry) {
			r.share = max(r.share, float64(n)/float64(max(totals[i], 1)))
		}
		all = append(all, r)
	}
	slices.SortFunc(all, func(a, b ranked) int {
		return cmp.Or(cmp.Compare(b.share, a.share), cmp.Compare(a.name, b.name))
	})

	var first []T
	for _, r := range all[:min(len(all), maxEntries)] {
		first = append(first, byName[r.name])
	}
	return first
}

// SampleWeight returns n if one in n requests of a size belongs to the sample. Larger requests are
// sampled more often, and all that exceed 512 KiB, so that a few of them cannot go unnoticed.
func (t *TopTable) SampleWeight(bytes int64) int64 {
	weight := max(t.weight.Load(), minWeight)
	if bytes*weight <= sampleBytes {
		return weight
	}
	return max(sampleBytes/bytes, 1)
}

// IsNotable reports whether a request must be added even if it is not part of the sample. It is
// cheap enough to be called for every request.
func (t *TopTable) IsNotable(took time.Duration, bytes int64) bool {
	return int64(took) > t.slowest.Load() || bytes > t.largest.Load()
}

// Rotate begins a new slice if it is time for one, and resets the limits of IsNotable. The caller
// must call it every few seconds. Add begins new slices too, but without Rotate, the high limits of
// an old slice could prevent calls of Add.
func (t *TopTable) Rotate(now time.Time) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.currentSlice(now)
}

// Add counts a request that ended at the time now.
func (t *TopTable) Add(now time.Time, r TopRequest) {
	t.mu.Lock()
	defer t.mu.Unlock()
	s := t.currentSlice(now)

	// Only a random sample of the requests is counted, and each of them stands for r.Weight
	// requests. All requests compete for the slowest and the largest.
	if isInSample := r.Weight > 0; isInSample {
		count := func(in nameCounts, name string) {
			if name != "" {
				in.addCount(name, r.Weight, r.Bytes*r.Weight)
			}
		}
		s.requests += r.Weight
		count(s.methods, r.Method)
		count(s.clients, r.Client)
		count(s.users, r.User)
		count(s.prefixes, KeyPrefix(r.Key))
	}

	if !t.IsNotable(r.Took, r.Bytes) && len(s.slowest) == maxEntries {
		return
	}
	one := RequestStats{
		Method: r.Method,
		Client: printableName([]byte(r.Client)),
		User:   printableName([]byte(r.User)),
		Key:    printableName(r.Key),
		End:    printableName(r.End),
		Keys:   r.Keys,
		Bytes:  r.Bytes,
		Took:   r.Took,
		Ended:  now,
	}
	one.KeyBytes, one.EndBytes = cloneIfReplaced(r.Key, one.Key), cloneIfReplaced(r.End, one.End)
	s.slowest = insertRanked(s.slowest, one, bySlowest)
	s.largest = insertRanked(s.largest, one, byLargest)

	// Both lists have the same length. Once they are full, publish their last entries as the limits
	// for IsNotable. Callers then skip a request outside the sample unless it would enter a list.
	if len(s.slowest) == maxEntries {
		t.slowest.Store(int64(s.slowest[maxEntries-1].Took))
		t.largest.Store(s.largest[maxEntries-1].Bytes)
	}
}

// currentSlice returns the time slice that covers now. If the ring still has an old slice in that
// place, currentSlice replaces it by an empty one. t.mu must be held.
func (t *TopTable) currentSlice(now time.Time) *timeSlice {
	number := now.UnixNano() / int64(sliceLength)
	s := &t.mu.slices[number%sliceCount]
	if s.number != number {
		*s = timeSlice{
			number:   number,
			methods:  nameCounts{},
			clients:  nameCounts{},
			users:    nameCounts{},
			prefixes: nameCounts{},
		}

		// The new slice has no slowest or largest requests yet, so IsNotable must accept any.
		t.slowest.Store(0)
		t.largest.Store(0)

		t.weight.Store(0)
		if previous := &t.mu.slices[(number+sliceCount-1)%sliceCount]; previous.number == number-1 {
			t.weight.Store(min(previous.requests/samplesPerSlice, maxWeight))
		}
	}
	return s
}

// addCount adds requests and their bytes to a name. If there are already maxNames, a new name
// replaces the one with the least load and takes over its numbers. So busy names are never missing,
// but their numbers may be too high (the Space-Saving algorithm: Metwally et al., Efficient
// Computation of Frequent and Top-k Elements in Data Streams).
func (n nameCounts) addCount(name string, requests, bytes int64) {
	name = name[:min(len(name), maxName)]
	if known := n[name]; known != nil {
		known.Requests += requests
		known.Bytes += bytes
		return
	}

	added := &NameStats{Name: strings.Clone(name), Requests: requests, Bytes: bytes}
	if len(n) >= maxNames {
		var least *NameStats
		for _, one := range n {
			if least == nil || one.load() < least.load() {
				least = one
			}
		}
		delete(n, least.Name)
		added.Requests += least.Requests
		added.Bytes += least.Bytes
	}
	n[added.Name] = added
}

// load combines requests and bytes, at the rate at which both fill a sample.
func (s *NameStats) load() int64 { return s.Requests + s.Bytes/(sampleBytes/minWeight) }

func bySlowest(a, b RequestStats) int { return cmp.Compare(b.Took, a.Took) }

func byLargest(a, b RequestStats) int { return cmp.Compare(b.Bytes, a.Bytes) }

// insertRanked inserts a request into a sorted list, and limits the list to maxEntries.
func insertRanked(all []RequestStats, one RequestStats, order func(a, b RequestStats) int) []RequestStats {
	at, _ := slices.BinarySearchFunc(all, one, order)
	if at == maxEntries {
		return all
	}
	all = slices.Insert(all, at, one)
	return all[:min(len(all), maxEntries)]
}

// Report returns the report on about the last minute before now. The table forgets a whole slice at
// a time, so the period varies between 50 and 60 seconds. It is shorter for a new table.
func (t *TopTable) Report(now time.Time) *Report {
	t.mu.Lock()
	defer t.mu.Unlock()

	// The report covers the complete slices and the elapsed part of the present one, but no time
	// before the table began.
	newest := now.UnixNano() / int64(sliceLength) // the number of the present slice, which is not complete yet
	covered := (sliceCount-1)*sliceLength + now.Sub(time.Unix(0, newest*int64(sliceLength)))
	r := &Report{Seconds: int64(min(covered, now.Sub(t.begun)) / time.Second)}

	methods, clients, users, prefixes := nameCounts{}, nameCounts{}, nameCounts{}, nameCounts{}
	for i := range t.mu.slices {
		s := &t.mu.slices[i]
		if s.number <= newest-sliceCount { // the slice is from before the covered period
			continue
		}
		methods.merge(s.methods)
		clients.merge(s.clients)
		users.merge(s.users)
		prefixes.merge(s.prefixes)
		r.Slowest, r.Largest = append(r.Slowest, s.slowest...), append(r.Largest, s.largest...)
	}

	r.Methods, r.Clients = methods.busiest(), clients.busiest()
	r.Users, r.Prefixes = users.busiest(), prefixes.busiest()
	r.rankRequests()
	return r
}

// rankRequests sorts the lists of single requests and limits them to maxEntries.
func (r *Report) rankRequests() {
	slices.SortStableFunc(r.Slowest, bySlowest)
	slices.SortStableFunc(r.Largest, byLargest)
	r.Slowest, r.Largest = r.Slowest[:min(len(r.Slowest), maxEntries)], r.Largest[:min(len(r.Largest), maxEntries)]
}

// merge adds the numbers in other to n. It does not limit the number of names.
func (n nameCounts) merge(other nameCounts) {
	for name, stats := range other {
		if known := n[name]; known != nil {
			known.Requests += stats.Requests
			known.Bytes += stats.Bytes
		} else {
			own := *stats // n must not share it with other
			n[name] = &own
		}
	}
}

// busiest returns the maxEntries names with the largest shares of the requests or bytes, in order.
func (n nameCounts) busiest() []NameStats {
	all := make([]NameStats, 0, maxEntries)
	for _, s := range rankByShare(n, func(s *NameStats) [3]int64 { return [3]int64{s.Requests, s.Bytes} }) {
		all = append(all, *s)
	}
	return all
}

// MostFrequentClient returns the client with the most requests. It is zero if there is none, or if
// p is nil.
func (p *TopPage) MostFrequentClient() NameStats {
	if p == nil || p.Report == nil || len(p.Clients) == 0 {
		return NameStats{}
	}
	return slices.MaxFunc(p.Clients, func(a, b NameStats) int { return cmp.Compare(a.Requests, b.Requests) })
}

// KeyPrefix returns the name under which a key is counted: the key up to its last slash, like a
// directory, or the whole key if it has no slash.
func KeyPrefix(key []byte) string {
	if at := bytes.LastIndexByte(key, '/'); at > 0 {
		key = key[:at+1]
	}
	return printableName(key)
}

// printableName returns the first maxName bytes of a name, in a form that a terminal can show.
func printableName(b []byte) string {
	return display.ReplaceUnprintable(string(b[:min(len(b), maxName)]))
}

// cloneIfReplaced returns a copy of the first maxName bytes of a name, nil if its printable form
// has the same bytes.
func cloneIfReplaced(name []byte, printable string) []byte {
	if name = name[:min(len(name), maxName)]; string(name) != printable {
		return bytes.Clone(name)
	}
	return nil
}

// Merge combines the pages of several members into one. It adds the numbers of each name, and lists
// the numbers of each member in Members. If there are several pages of one member, because it has
// several endpoints, Merge uses the first. If only one page remains, Merge returns that page
// unchanged, without Members.
func Merge(pages []*TopPage) *TopPage {
	known := map[string]bool{}
	pages = slices.DeleteFunc(slices.Clone(pages), func(p *TopPage) bool {
		isDuplicate := known[p.MemberID]
		known[p.MemberID] = true
		return isDuplicate
	})
	if len(pages) == 1 {
		return pages[0]
	}

	all := &TopPage{Report: &Report{}}
	members, methods, clients, users, prefixes := nameCounts{}, nameCounts{}, nameCounts{}, nameCounts{}, nameCounts{}
	for i, p := range pages {
		if i > 0 {
			all.Member += ", "
		}
		all.Member += p.Member
		all.Seconds, all.Leases = max(all.Seconds, p.Seconds), max(all.Leases, p.Leases)
		all.Watches.Streams += p.Watches.Streams
		all.Watches.Watches += p.Watches.Watches
		all.Watches.Behind += p.Watches.Behind
		all.Watches.Waiting += p.Watches.Waiting

		// Each request has one method, so the sum over the methods is the member's total.
		// It is too low if the member has served more methods than a page lists (maxEntries).
		own := NameStats{Name: p.Member}
		for _, method := range p.Methods {
			own.Requests += method.Requests
			own.Bytes += method.Bytes
		}
		members.addList([]NameStats{own})

		all.Holders = append(all.Holders, p.Holders...)
		methods.addList(p.Methods)
		clients.addList(p.Clients)
		users.addList(p.Users)
		prefixes.addList(p.Prefixes)
		all.Slowest, all.Largest = append(all.Slowest, p.Slowest...), append(all.Largest, p.Largest...)
	}

	all.Members, all.Holders = members.busiest(), RankHolders(all.Holders)
	all.Methods, all.Clients = methods.busiest(), clients.busiest()
	all.Users, all.Prefixes = users.busiest(), prefixes.busiest()
	all.rankRequests()
	return all
}

func (n nameCounts) addList(list []NameStats) {
	for _, one := range list {
		n.merge(nameCounts{one.Name: &one})
	}
}
