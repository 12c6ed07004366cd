package feed

import (
	"context"
	"errors"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// source writes a revision each second. tests/standby uses the real etcd.
type source struct {
	began time.Time
	// The response with the revision large takes transfer, or is refused without fragments.
	large          int64
	transfer       time.Duration
	needsFragments bool

	mu       sync.Mutex
	requests []*pb.WatchCreateRequest
}

func (s *source) Invoke(context.Context, string, any, any, ...grpc.CallOption) error { return nil }

func (s *source) NewStream(
	ctx context.Context, _ *grpc.StreamDesc, _ string, _ ...grpc.CallOption,
) (grpc.ClientStream, error) {
	if _, hasDeadline := ctx.Deadline(); !hasDeadline {
		return nil, errors.New("the watch has no deadline")
	}
	return &sourceStream{source: s, ctx: ctx}, nil
}

type sourceStream struct {
	grpc.ClientStream
	*source
	ctx     context.Context
	request *pb.WatchCreateRequest
	next    int64
}

func (s *sourceStream) SendMsg(m any) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.request = m.(*pb.WatchRequest).GetCreateRequest()
	s.requests = append(s.requests, s.request)
	return nil
}

func (s *sourceStream) RecvMsg(m any) error {
	r, current := m.(*pb.WatchResponse), int64(time.Since(s.began)/time.Second)
	if s.next == 0 {
		r.Header, s.next = &pb.ResponseHeader{Revision: current}, s.request.StartRevision
		if s.next == 0 {
			s.next = current + 1
		}
		return nil
	}

	wait := max(time.Until(s.began.Add(time.Duration(s.next)*time.Second)), 0)
	if s.next == s.large {
		if s.needsFragments && !s.request.Fragment {
			return status.Error(codes.ResourceExhausted, "too large")
		}
		wait += s.transfer
	}
	select {
	case <-s.ctx.Done():
		return s.ctx.Err()
	case <-time.After(wait):
	}
	r.Events = []*mvccpb.Event{{Kv: &mvccpb.KeyValue{ModRevision: s.next}}}
	s.next++
	return nil
}

func TestWatch(t *testing.T) {
	for name, tc := range map[string]struct {
		source *source
		// fromHistory has the first revisions of the watches that are no successors.
		fromHistory        []int64
		silent, fragmented int
	}{
		"successors read no history": {source: &source{}, fromHistory: []int64{1}},
		"a response takes longer than two terms": {
			source: &source{large: 3, transfer: 40 * time.Second}, fromHistory: []int64{1, 3, 3}, silent: 1,
		},
		"a response needs fragments": {
			source: &source{large: 3, needsFragments: true}, fromHistory: []int64{1, 3}, fragmented: 1,
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				tc.source.began = time.Now()
				g, next, errEnough := &Gatherer{Next: 1}, int64(1), errors.New("enough")
				deliver := func(revisions []Revision) error {
					for _, r := range revisions {
						require.Equal(t, next, r.Number)
						next++
					}
					if next > 300 {
						return errEnough
					}
					return nil
				}
				for range tc.silent {
					require.ErrorIs(t, g.Watch(t.Context(), tc.source, deliver), ErrSilent)
				}
				require.ErrorIs(t, g.Watch(t.Context(), tc.source, deliver), errEnough)
				require.Equal(t, shortestTerm, g.Term.Scale(shortestTerm))

				var fromHistory []int64
				fragmented := 0
				for _, r := range tc.source.requests {
					if r.StartRevision != 0 {
						fromHistory = append(fromHistory, r.StartRevision)
					}
					if r.Fragment {
						fragmented++
					}
				}
				require.Equal(t, tc.fromHistory, fromHistory)
				require.Equal(t, tc.fragmented, fragmented)
			})
		})
	}
}
