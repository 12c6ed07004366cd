package audit

import (
	"cmp"
	"maps"
	"net"
	"slices"
	"time"
)

// Quota names a kind of line that a client can cause cheaply and without end. Rotation would let
// such lines push all others out of the log. So each kind has a quota of bytes, beyond which its
// requests are only counted.
type Quota int

// The quotas.
const (
	// NoQuota is for a request whose line is always written.
	NoQuota Quota = iota
	// WithoutLogin is for a request without a user that has changed nothing.
	WithoutLogin
	// WithoutPermission is for a user's request that was refused, or has used no permission.
	WithoutPermission
	// Exports is for a request that has a line only because it reads nearly all keys.
	Exports
)

const (
	// minQuotaPeriod is the shortest time in which the quotas add up to quotaFiles.
	minQuotaPeriod = 30 * 24 * time.Hour
	// quotaFiles is more than the files that all quotas and their summaries fill in a period.
	quotaFiles = 3

	// The shares of a file that the lines of one quota may fill at once, that those of one caller
	// may fill in a period, and that the summaries of one quota may fill in a period.
	burstShare   = 0.1
	callerShare  = 0.1
	summaryShare = 0.25
	// minCallerBurst lets a caller have about 20 lines at once, even if files are small.
	minCallerBurst = 8 << 10

	// summaryInterval is the shortest time for which a summary counts requests.
	summaryInterval = time.Minute
	// maxSummaryHosts limits the hosts that a summary names.
	maxSummaryHosts = 8
	// A quota tells one caller apart for each bytesPerCaller of a file, so that the summaries of
	// all callers fill only a small part of it. Further callers share one account.
	bytesPerCaller = 16 << 10
	maxCallers     = 1024
)

// quotaPeriod returns the time in which the quotas add up to quotaFiles. It is so long that they
// fill at most half of the rotated files in minQuotaPeriod, or in f.Keep if that is longer.
func (f File) quotaPeriod() (seconds float64) {
	if f.Path == "" || f.MaxBackups <= 0 { // no line pushes another one out
		return minQuotaPeriod.Seconds()
	}
	protected := max(f.Keep, minQuotaPeriod).Seconds()
	return max(protected*2*quotaFiles/float64(f.MaxBackups), minQuotaPeriod.Seconds())
}

// bucket is a token bucket of bytes.
type bucket struct {
	burst, perSecond float64
	left             float64 // the last line may make it negative
	updated          time.Time
}

// refill adds the bytes that have accrued until now, and returns how many are left.
func (b *bucket) refill(now time.Time) float64 {
	b.left, b.updated = min(b.left+b.perSecond*now.Sub(b.updated).Seconds(), b.burst), now
	return b.left
}

// caller identifies the sender of a request by at most one of its fields. The zero value stands for
// all senders that a quota does not tell apart.
type caller struct{ user, certificate, host string }

// callerOf returns the caller that pays for the line of r.
func callerOf(r *Record) caller {
	switch {
	case r.Quota == WithoutLogin: // nothing that such a client sends is verified
		return caller{}
	case r.QuotaUser != "":
		return caller{user: cutText(r.QuotaUser)}
	case r.Certificate != "":
		return caller{certificate: cutText(r.Certificate)}
	}
	return caller{host: hostOf(r.Address)}
}

func hostOf(address string) string {
	if host, _, err := net.SplitHostPort(address); err == nil {
		address = host
	}
	return cutText(address)
}

// account has the bytes that one caller has left, and its requests without a line since the last
// summary.
type account struct {
	bucket
	since        time.Time
	requests     int64
	hosts, codes map[string]int64
}

// count records a request that gets no line.
func (a *account) count(r *Record, now time.Time) {
	if a.requests == 0 {
		a.since, a.hosts, a.codes = now, map[string]int64{}, map[string]int64{}
	}
	a.requests++
	a.codes[r.Code]++ // gRPC has 17 codes

	if host := hostOf(r.Address); len(a.hosts) < maxSummaryHosts || a.hosts[host] > 0 {
		a.hosts[host]++
	}
}

// quota limits the lines of one Quota. A line needs room in the bucket of its caller, so that one
// caller cannot take the lines of others. It also needs room in the shared bucket, so that many
// names gain nothing.
type quota struct {
	event      Event // of the summaries
	shared     bucket
	perCaller  bucket // each account begins with a copy
	accounts   map[caller]*account
	maxCallers int

	summaries bucket
	// nextSummary is the earliest time for the next summaries. It is zero while no request is
	// counted.
	nextSummary time.Time
}

// quotas has the state of each Quota except NoQuota.
type quotas map[Quota]*quota

func newQuotas(f File, now time.Time) quotas {
	fileBytes := float64(f.maxBytes())
	// share returns a full bucket. Its arguments are shares of a file.
	share := func(atOnce, inPeriod float64) bucket {
		burst := max(atOnce*fileBytes, minCallerBurst)
		return bucket{burst: burst, left: burst, perSecond: inPeriod * fileBytes / f.quotaPeriod(), updated: now}
	}
	newQuota := func(event Event, inPeriod float64, perCaller bucket) *quota {
		return &quota{
			event: event, shared: share(burstShare, inPeriod), perCaller: perCaller, summaries: share(0, summaryShare),
			accounts: map[caller]*account{}, maxCallers: int(min(f.maxBytes()/bytesPerCaller, maxCallers)),
		}
	}

	// A program that lists its keys in a loop may export all the time, so exports are counted early.
	return quotas{
		WithoutLogin:      newQuota(countedWithoutLogin, 1, share(burstShare, 1)),
		WithoutPermission: newQuota(countedWithoutPermission, 0.5, share(0.01, callerShare)),
		Exports:           newQuota(countedExports, 0.5, share(0.001, callerShare)),
	}
}

// accountOf returns the account that pays for the line of r.
func (q *quota) accountOf(r *Record) *account {
	c := callerOf(r)
	if q.accounts[c] == nil && len(q.accounts) >= q.maxCallers {
		c = caller{}
	}
	if q.accounts[c] == nil {
		q.accounts[c] = &account{bucket: q.perCaller}
	}
	return q.accounts[c]
}

// hasRoom reports whether the line of r may be written.
func (q *quota) hasRoom(r *Record, now time.Time) bool {
	return q.accountOf(r).refill(now) > 0 && q.shared.refill(now) > 0
}

// charge records the line of r. size is its length without the fields of the chain.
func (q *quota) charge(r *Record, size int) {
	q.accountOf(r).left -= float64(size + maxChainFields)
	q.shared.left -= float64(size + maxChainFields)
}

// count records that the request r gets no line. A stream has two records, and counts at its end.
func (q *quota) count(r *Record, now time.Time) (isCounted bool) {
	if r.Begins {
		return false
	}
	if q.nextSummary.IsZero() {
		q.nextSummary = now.Add(summaryInterval)
	}
	q.accountOf(r).count(r, now)
	return true
}

// appendSummaries appends a line for each caller with counted requests, if these lines are due.
// Summaries have a bucket too: while it is empty, the requests of a longer time share a line. isLast
// says that the log is being closed.
func (q *quota) appendSummaries(b []byte, now time.Time, isLast bool) []byte {
	if q.nextSummary.IsZero() || !isLast && (now.Before(q.nextSummary) || q.summaries.refill(now) <= 0) {
		return b
	}
	q.nextSummary = time.Time{}

	byName := func(a, b caller) int {
		return cmp.Compare(a.user+a.certificate+a.host, b.user+b.certificate+b.host)
	}
	for _, c := range slices.SortedFunc(maps.Keys(q.accounts), byName) {
		a := q.accounts[c]
		if a.requests == 0 {
			continue
		}
		r := NewEvent(q.event, Details{
			"since": a.since.UTC().Format(lineTime), "requests": a.requests, "hosts": a.hosts, "codes": a.codes,
		})
		r.User, r.Certificate = c.user, c.certificate

		before := len(b)
		b = r.appendLines(b)
		q.summaries.left -= float64(len(b) - before + maxChainFields)
		a.requests, a.hosts, a.codes = 0, nil, nil
	}
	return b
}

// dropIdleAccounts removes the accounts that do not differ from a new one, to make room for other
// callers.
func (q *quota) dropIdleAccounts(now time.Time) {
	maps.DeleteFunc(q.accounts, func(_ caller, a *account) bool { return a.requests == 0 && a.refill(now) >= a.burst })
}
