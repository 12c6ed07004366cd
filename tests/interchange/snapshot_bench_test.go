package interchange

import (
	"crypto/sha256"
	"io"
	"math/rand/v2"
	"strconv"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/tests/harness"
)

// BenchmarkSnapshot saves a snapshot of 150,000 values of 1 KiB from etcd, and from ours over each
// engine: how long it takes until the first byte comes, and the last.
func BenchmarkSnapshot(b *testing.B) {
	b.Run("etcd", func(b *testing.B) { benchmarkSnapshot(b, harness.Etcd, "") })
	for _, engine := range engines {
		b.Run(engine, func(b *testing.B) { benchmarkSnapshot(b, harness.Dolmen, engine) })
	}
}

func benchmarkSnapshot(b *testing.B, kind harness.Kind, engine string) {
	server := harness.Start(b, kind, harness.Options{Engine: engine, NoFsync: true})
	client, err := clientv3.New(clientv3.Config{Endpoints: []string{server.Endpoint()}, Logger: zap.NewNop()})
	if err != nil {
		b.Fatal(err)
	}
	defer client.Close()
	random, value := rand.NewChaCha8([32]byte{}), make([]byte, 1<<10)
	for i := 0; i < 150_000; i += txnPuts {
		var puts []clientv3.Op
		for j := range txnPuts {
			_, _ = random.Read(value)
			puts = append(puts, clientv3.OpPut("/key/"+strconv.Itoa(i+j), string(value)))
		}
		if _, err := client.Txn(b.Context()).Then(puts...).Commit(); err != nil {
			b.Fatal(err)
		}
	}
	var first time.Duration
	var size int64
	for b.Loop() {
		begun := time.Now()
		file, err := client.Snapshot(b.Context())
		if err != nil {
			b.Fatal(err)
		}
		if _, err := io.ReadFull(file, make([]byte, 1)); err != nil {
			b.Fatal(err)
		}
		first += time.Since(begun)
		rest, err := io.Copy(io.Discard, file)
		if size = 1 + rest; err != nil || size%512 != sha256.Size {
			b.Fatalf("%d bytes: %v", size, err)
		}
	}
	b.ReportMetric(float64(first.Microseconds())/1e3/float64(b.N), "ms/first-byte")
	b.ReportMetric(float64(size)/1e6, "MB")
}
