package integration

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"

	"github.com/dolmen-io/dolmen/tests/harness"
)

// The data that each client of a burst lists.
const (
	burstValues     = 16
	burstValueBytes = 500_000
)

// TestBurstOfLists: clients that list at the same time are all answered, as by etcd, and the member
// stays within its memory budget. Other requests pass meanwhile.
func TestBurstOfLists(t *testing.T) {
	const budget = 512 << 20
	member := harness.Start(t, harness.Dolmen,
		harness.Options{NoFsync: true, Args: []string{fmt.Sprint("--memory-budget=", budget)}})
	kv, value, random := pb.NewKVClient(member.Dial()), make([]byte, burstValueBytes), rand.NewChaCha8([32]byte{})
	for i := range burstValues {
		_, _ = random.Read(value) // it never fails
		_, err := kv.Put(t.Context(), &pb.PutRequest{Key: fmt.Appendf(nil, "k%02d", i), Value: value})
		require.NoError(t, err)
	}
	_, err := kv.Put(t.Context(), &pb.PutRequest{Key: []byte("object"), Value: value[:20_000]})
	require.NoError(t, err)

	sizes := []int{40, 400}
	if testing.Short() || harness.RaceDetectorOn() {
		sizes = sizes[:1]
	}
	for _, clients := range sizes {
		for name, list := range listers(member) {
			t.Run(fmt.Sprint(clients, " ", name), func(t *testing.T) { runBurst(t, member, clients, list) })
		}
	}
	if !harness.RaceDetectorOn() {
		require.Less(t, peakMemory(t, member.Pid()), int64(budget))
	}
}

// lister reads the data of a burst, and returns the number of values that it has received.
type lister func(context.Context, pb.KVClient) (int, error)

func listers(member *harness.Server) map[string]lister {
	all, anySize := &pb.RangeRequest{Key: []byte("k"), RangeEnd: []byte("l")}, grpc.MaxCallRecvMsgSize(1<<30)
	read := &pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: all}}
	write := &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: []byte("x")}}}
	txn := func(ops ...*pb.RequestOp) lister {
		return func(ctx context.Context, kv pb.KVClient) (int, error) {
			res, err := kv.Txn(ctx, &pb.TxnRequest{Success: ops}, anySize)
			if err != nil {
				return 0, err
			}
			return len(res.GetResponses()[0].GetResponseRange().GetKvs()), nil
		}
	}

	const allJSON = `{"key": "aw==", "range_end": "bA=="}`
	return map[string]lister{
		"ranges": func(ctx context.Context, kv pb.KVClient) (int, error) {
			res, err := kv.Range(ctx, all, anySize)
			return len(res.GetKvs()), err
		},
		"streams": func(ctx context.Context, kv pb.KVClient) (n int, err error) {
			stream, err := kv.RangeStream(ctx, all)
			for err == nil {
				var res *pb.RangeStreamResponse
				res, err = stream.Recv()
				n += len(res.GetRangeResponse().GetKvs())
			}
			if errors.Is(err, io.EOF) {
				return n, nil
			}
			return n, err
		},
		"transactions":         txn(read),
		"writing transactions": txn(read, write),
		"ranges as JSON":       jsonLister(member, "/v3/kv/range", allJSON),
		"writing transactions as JSON": jsonLister(member, "/v3/kv/txn",
			`{"success": [{"request_range": `+allJSON+`}, {"request_put": {"key": "eA=="}}]}`),
	}
}

func jsonLister(member *harness.Server, path, body string) lister {
	client := member.HTTPClient()
	return func(ctx context.Context, _ pb.KVClient) (int, error) {
		r, err := http.NewRequestWithContext(ctx, http.MethodPost, member.URL()+path, strings.NewReader(body))
		if err != nil {
			return 0, err
		}
		res, err := client.Transport.RoundTrip(r)
		if err != nil {
			return 0, err
		}
		defer res.Body.Close()
		if res.StatusCode != http.StatusOK {
			return 0, errors.New(res.Status)
		}
		n, err := io.Copy(io.Discard, res.Body)
		return int(n * 3 / 4 / burstValueBytes), err // the values are in base64
	}
}

// runBurst lets clients list at once, each on its own connection.
func runBurst(t *testing.T, member *harness.Server, clients int, list lister) {
	var burst errgroup.Group
	begin := make(chan struct{})
	for range clients {
		conn := member.Dial()
		defer conn.Close()
		burst.Go(func() error {
			<-begin
			n, err := list(t.Context(), pb.NewKVClient(conn))
			if err == nil && n != burstValues {
				return fmt.Errorf("a client got %d values", n)
			}
			return err
		})
	}
	close(begin)
	done := make(chan error, 1)
	go func() { done <- burst.Wait() }()

	other, slowest := pb.NewKVClient(member.Dial()), time.Duration(0)
	for poll := time.Tick(50 * time.Millisecond); ; {
		begun := time.Now()
		_, err := other.Range(t.Context(), &pb.RangeRequest{Key: []byte("object")})
		require.NoError(t, err)
		slowest = max(slowest, time.Since(begun))

		select {
		case err := <-done:
			require.NoError(t, err)
			t.Logf("another client's slowest get took %v", slowest)
			return
		case <-poll:
		}
	}
}
