package audit

import (
	"net"
	"time"
)

const (
	// quotaBurst is the part of a file that callers without a login may fill at once: a tenth.
	quotaBurst = 10
	// quotaPeriod is the time in which they may fill a whole file.
	quotaPeriod = 30 * 24 * time.Hour
	// summaryInterval is the time for which one line counts their requests beyond the quota.
	summaryInterval = time.Minute
	// maxSummaryHosts limits the hosts that such a line names.
	maxSummaryHosts = 8
)

// quota limits the lines of callers without a login. Rotation would otherwise let them push all
// other lines out of the log.
type quota struct {
	fileBytes float64 // the size of a full file
	left      float64 // bytes; the last line may make it negative
	updated   time.Time

	// The requests without a line since the last summary.
	since    time.Time
	requests int64
	hosts    map[string]int64
}

func newQuota(fileBytes int64, now time.Time) quota {
	return quota{fileBytes: float64(fileBytes), left: float64(fileBytes / quotaBurst), updated: now}
}

// hasRoom reports whether another line may be written.
func (q *quota) hasRoom(now time.Time) bool {
	earned := q.fileBytes * float64(now.Sub(q.updated)) / float64(quotaPeriod)
	q.left, q.updated = min(q.left+earned, q.fileBytes/quotaBurst), now
	return q.left > 0
}

// charge records a line of this size, without the fields of the chain.
func (q *quota) charge(size int) { q.left -= float64(size + maxChainFields) }

// count records a request that gets no line.
func (q *quota) count(address string, now time.Time) {
	if q.requests == 0 {
		q.since, q.hosts = now, map[string]int64{}
	}
	q.requests++

	if host, _, err := net.SplitHostPort(address); err == nil {
		address = host
	}
	if address = cutText(address); len(q.hosts) < maxSummaryHosts || q.hosts[address] > 0 {
		q.hosts[address]++
	}
}

// takeSummary returns the line about the counted requests if it is due, otherwise nil. isLast says
// that the log is being closed.
func (q *quota) takeSummary(now time.Time, isLast bool) *Record {
	if q.requests == 0 || !isLast && now.Sub(q.since) < summaryInterval {
		return nil
	}
	since := q.since.UTC().Format(lineTime)
	r := NewEvent(summarized, Details{"since": since, "requests": q.requests, "hosts": q.hosts})
	q.requests, q.hosts = 0, nil
	return r
}
