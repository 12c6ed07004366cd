package remote

import (
	"bufio"
	"context"
	"fmt"
	"net/http"
	"strconv"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"

	"github.com/dolmen-io/dolmen/internal/client/rpcerr"
	"github.com/dolmen-io/dolmen/internal/diagnosis"
	"github.com/dolmen-io/dolmen/internal/protocol"
)

// A linearizable read waits until the member has applied all entries that were committed when the
// read began. So in a sound cluster, revisions never fall over a series of such reads, whichever
// members answer them. A member that has skipped a write shows a lower revision, unless other
// writes make up for it between two reads. The series therefore has several rounds.

const (
	// compareTime is what the comparison and alignIndexes may add to a survey's timeout. With
	// StatusTimeout, it stays below three seconds.
	compareTime = 400 * time.Millisecond
	// roundsTime is how long further rounds begin. It matters only with slow or distant members.
	roundsTime = time.Second
	// The first round has no read before its first member, so two rounds are needed. Ten suffice
	// unless most pairs of reads have a write between them.
	minRounds, maxRounds = 2, 10

	revisionMetric = "etcd_debugging_mvcc_current_revision"
)

// compareRevisions sets StaleRead in the members that lack revisions.
func (s *surveyor) compareRevisions(ctx context.Context, members []*diagnosis.Member) {
	if len(members) < 2 {
		return
	}
	conns := map[*diagnosis.Member]*grpc.ClientConn{}
	var connected []*diagnosis.Member
	for _, m := range members {
		client, err := s.connect(m.OwnAddress)
		if err != nil {
			continue
		}
		defer func() { _ = client.Close() }() // no request is in flight
		conns[m], connected = client.ActiveConnection(), append(connected, m)
	}

	read := func(m *diagnosis.Member) (int64, error) { return s.readRevision(ctx, conns[m], m) }
	began := time.Now()
	for m, stale := range findStaleReads(connected, read, func() bool { return time.Since(began) < roundsTime }) {
		m.StaleRead = stale
	}
}

// findStaleReads reads the revisions of the members one after the other, in rounds, and returns the
// reads whose revision has fallen. A member whose read fails is not asked again.
func findStaleReads(
	members []*diagnosis.Member, read func(*diagnosis.Member) (int64, error), hasTime func() bool,
) map[*diagnosis.Member]*diagnosis.StaleRead {
	stale, failed := map[*diagnosis.Member]*diagnosis.StaleRead{}, map[*diagnosis.Member]bool{}
	var ahead *diagnosis.Member // has answered with highest
	var highest int64
	var steady int // turns in a row that have shown no other revision
	for round := 0; round < minRounds || round < maxRounds && hasTime(); round++ {
		for _, m := range members {
			steady++
			if failed[m] || stale[m] != nil {
				continue
			}
			revision, err := read(m)
			if failed[m] = err != nil; failed[m] {
				continue
			}
			if revision != highest {
				steady = 1
			}
			if revision >= highest || m == ahead {
				ahead, highest = m, revision
				continue
			}

			// A restore, or a new copy at a standby, lowers the revision of all members.
			if again, err := read(ahead); err == nil && again >= highest {
				stale[m] = &diagnosis.StaleRead{Revision: revision, Ahead: ahead, AheadRevision: highest}
			} else {
				ahead, highest = m, revision
			}
		}
		if steady >= 2*len(members) { // no write can have hidden a difference
			break
		}
	}
	return stale
}

// readRevision returns the revision of a member during or after a linearizable read. Members check
// permissions after they have caught up, so a public page can tell the revision if the read is
// refused. That needs no login.
func (s *surveyor) readRevision(ctx context.Context, conn *grpc.ClientConn, m *diagnosis.Member) (int64, error) {
	answer, err := pb.NewKVClient(conn).Range(ctx, &pb.RangeRequest{Key: []byte(probeKey), CountOnly: true})
	if !rpcerr.IsDenied(err) {
		return answer.GetHeader().GetRevision(), err
	}

	if m.Page != nil {
		var page protocol.StatusPage
		switch err := s.anonymous.GetJSON(ctx, m.OwnAddress+protocol.StatusPath, &page); {
		case err != nil:
			return 0, err
		case page.Forwards: // another member may have refused the read
			return 0, fmt.Errorf("%s forwards reads", m.OwnAddress)
		}
		return page.Revision, nil
	}
	return s.readRevisionMetric(ctx, m.OwnAddress)
}

// readRevisionMetric returns the revision of an etcd member.
func (s *surveyor) readRevisionMetric(ctx context.Context, url string) (int64, error) {
	resp, err := s.anonymous.send(ctx, http.MethodGet, url+"/metrics", nil)
	if err != nil {
		return 0, err
	}
	defer func() { _ = resp.Body.Close() }() // it was read

	// A full parse would leave more time for writes. Reading to the end keeps the connection.
	var revision float64
	lines := bufio.NewScanner(resp.Body)
	for lines.Scan() {
		if value, found := strings.CutPrefix(lines.Text(), revisionMetric+" "); found {
			revision, _ = strconv.ParseFloat(value, 64) // 0 after an error
		}
	}
	// Above 2^53, as after a large rise of the revisions, a metric is rounded.
	if isExact := lines.Err() == nil && revision >= 1 && revision < 1<<53; !isExact {
		return 0, fmt.Errorf("the metrics of %s have no exact revision", url)
	}
	return int64(revision), nil
}
