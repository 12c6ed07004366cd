package main

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/dolmen-io/dolmen/bench/measure"
)

// A delay counts from the first poll that showed the revision. A watch is lost if it is canceled,
// lacks a previous value, or stays behind.
func TestMemberView(t *testing.T) {
	event := func(revision int64, previous *mvccpb.KeyValue) *pb.WatchResponse {
		return &pb.WatchResponse{
			WatchId: 1, Events: []*mvccpb.Event{{Kv: &mvccpb.KeyValue{ModRevision: revision}, PrevKv: previous}},
		}
	}
	for name, test := range map[string]struct {
		response *pb.WatchResponse
		seconds  float64
		lost     int
	}{
		"at a poll":         {event(10, &mvccpb.KeyValue{}), 3, 0},
		"between polls":     {event(11, &mvccpb.KeyValue{}), 2, 0},
		"before its poll":   {event(21, &mvccpb.KeyValue{}), 0, 0},
		"behind":            {event(9, &mvccpb.KeyValue{}), 3, 1},
		"no previous value": {event(10, nil), 3, 1},
		"canceled":          {&pb.WatchResponse{WatchId: 1, Canceled: true}, 0, 1},
	} {
		began := time.Now()
		m := &memberView{ended: make(chan uint64, 1), shown: []sighting{{10, began}, {20, began.Add(time.Second)}}}
		require.NoError(t, m.receive(appendMessage(nil, test.response), began.Add(3*time.Second)), name)

		var delays, polls measure.Histogram
		require.Equal(t, test.lost, m.collect(watchRevisions{10, 0}, &delays, &polls), name)
		require.InDelta(t, test.seconds, delays.Quantile(1)/1e6, 0.05, name)
	}
}

// After an update that timed out but was applied, the writer learns the revision from a conflict.
func TestBurstWriter(t *testing.T) {
	v := newInventory(podsPerNode)
	w := burstWriter{&objectWriter{inventory: v, next: v.leases.take}}
	w.NextRequest(nil)
	w.RecordFailure()

	w.NextRequest(nil)
	found := &pb.RangeResponse{Kvs: []*mvccpb.KeyValue{{ModRevision: 7}}}
	require.NoError(t, w.CheckResponse(appendMessage(nil, &pb.TxnResponse{
		Header: header(8), Responses: []*pb.ResponseOp{{Response: &pb.ResponseOp_ResponseRange{ResponseRange: found}}},
	})))
	require.EqualValues(t, 7, v.leases.take().revision)
	require.Equal(t, 2, v.failures)
	require.Zero(t, v.updates)
}
