package telemetry

import (
	"bytes"
	"cmp"
	"encoding/json"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"
	"unicode"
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
// methods with the most requests, the slowest requests and the largest ranges. To cost little, it
// counts only a sample of the requests, each of which represents many. In addition it receives all
// notable requests, which are especially slow or large. Its memory does not grow with the number of
// requests.
type TopTable struct {
	begun time.Time
	// slowest is a duration in nanoseconds, largest a size in bytes. A request must exceed one of
	// them to be among the slowest or the largest requests of the current slice.
	slowest, largest atomic.Int64

	mu struct {
		sync.Mutex
		slices [sliceCount]timeSlice // a ring; a slice is at the position number % sliceCount
	}
}

// timeSlice has the requests of one part of the minute.
type timeSlice struct {
	number                            int64 // the number of slices since 1970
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

// Report describes the last minute. Each list begins with the entry that has the most requests, or
// the slowest or largest one. Counts are estimates.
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
	MemberID string `json:"member_id,omitempty"` // hexadecimal; members of older versions do not send it
	*Report
	Watches Watches `json:"watches"`
	// Members has the numbers of each member, and NotShown the endpoints that did not answer. Both
	// are set only in merged pages.
	Members  []NameStats `json:"members,omitempty"`
	NotShown []string    `json:"not_shown,omitempty"`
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
		count(s.methods, r.Method)
		count(s.clients, r.Client)
		count(s.users, r.User)
		count(s.prefixes, KeyPrefix(r.Key))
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
	}
	return s
}

// addCount adds requests and their bytes to a name. If there are already maxNames, a new name
// replaces the one with the fewest requests and takes over its numbers. So frequent names are never
// missing, but their numbers may be too high (the Space-Saving algorithm: Metwally et al.,
// Efficient Computation of Frequent and Top-k Elements in Data Streams).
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
			if least == nil || one.Requests < least.Requests {
				least = one
			}
		}
		delete(n, least.Name)
		added.Requests += least.Requests
		added.Bytes += least.Bytes
	}
	n[added.Name] = added
}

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

	r.Methods, r.Clients, r.Users, r.Prefixes = methods.mostFrequent(), clients.mostFrequent(), users.mostFrequent(),
		prefixes.mostFrequent()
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

// mostFrequent returns the maxEntries names with the most requests, in order.
func (n nameCounts) mostFrequent() []NameStats {
	all := make([]NameStats, 0, len(n))
	for _, stats := range n {
		all = append(all, *stats)
	}
	slices.SortFunc(all, func(a, b NameStats) int {
		return cmp.Or(cmp.Compare(b.Requests, a.Requests), cmp.Compare(a.Name, b.Name))
	})
	return all[:min(len(all), maxEntries)]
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
func printableName(b []byte) string { return ReplaceUnprintable(string(b[:min(len(b), maxName)])) }

// cloneIfReplaced returns a copy of the first maxName bytes of a name, nil if its printable form
// has the same bytes.
func cloneIfReplaced(name []byte, printable string) []byte {
	if name = name[:min(len(name), maxName)]; string(name) != printable {
		return bytes.Clone(name)
	}
	return nil
}

// ReplaceUnprintable replaces the characters of a name that could move a terminal's cursor, color
// its screen or begin a new column. This is necessary because clients choose the names.
func ReplaceUnprintable(name string) string {
	return strings.Map(func(r rune) rune {
		if !unicode.IsGraphic(r) {
			return unicode.ReplacementChar
		}
		return r
	}, name)
}

// QuoteUnprintable returns a name in quotes, with escape sequences, if it has characters that are
// not printable. Otherwise it returns the name.
func QuoteUnprintable(name string) string {
	for _, r := range name {
		if r == unicode.ReplacementChar || !unicode.IsPrint(r) {
			return strconv.Quote(name)
		}
	}
	return name
}

// Merge combines the pages of several members into one. It adds the numbers of each name, and lists
// the numbers of each member in Members. If there are several pages of one member, because it has
// several endpoints, Merge uses the first. If only one page remains, Merge returns that page
// unchanged, without Members.
func Merge(pages []*TopPage) *TopPage {
	// Members of older versions send no ID, so their pages never count as duplicates.
	known := map[string]bool{}
	pages = slices.DeleteFunc(slices.Clone(pages), func(p *TopPage) bool {
		isDuplicate := p.MemberID != "" && known[p.MemberID]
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
		all.Seconds = max(all.Seconds, p.Seconds)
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

		methods.addList(p.Methods)
		clients.addList(p.Clients)
		users.addList(p.Users)
		prefixes.addList(p.Prefixes)
		all.Slowest, all.Largest = append(all.Slowest, p.Slowest...), append(all.Largest, p.Largest...)
	}

	all.Members = members.mostFrequent()
	all.Methods, all.Clients, all.Users, all.Prefixes = methods.mostFrequent(), clients.mostFrequent(),
		users.mostFrequent(), prefixes.mostFrequent()
	all.rankRequests()
	return all
}

func (n nameCounts) addList(list []NameStats) {
	for _, one := range list {
		n.merge(nameCounts{one.Name: &one})
	}
}
