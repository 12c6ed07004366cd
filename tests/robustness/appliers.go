package robustness

import (
	"context"
	"fmt"
	"io/fs"
	"path/filepath"
	"slices"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/testkit/slowdisk"
	"github.com/dolmen-io/dolmen/tests/harness"
)

const (
	// ballastPrefix is the prefix of the keys that expensive transactions compare.
	ballastPrefix = "ballast/"
	// maxTxnOps is the default of --max-txn-ops.
	maxTxnOps = 128
	// With these numbers a fast machine can reach wantedLag.
	ballastKeys      = 80 * maxTxnOps
	expensiveClients = 16
	// wantedLag is the time that an expensive transaction should take, with its wait for the
	// others.
	wantedLag = 2 * time.Second
)

// lagAppliers makes the appliers of all members lag until endLag is called. Clients send
// transactions that compare many keys many times, and change none.
func (t *testCluster) lagAppliers() {
	if t.stopLag != nil {
		return
	}
	ctx, cancel := context.WithCancel(t.loading)
	var sending sync.WaitGroup
	t.stopLag = func() {
		cancel()
		sending.Wait()
	}

	sending.Go(func() {
		t.putBallast(ctx)
		for range expensiveClients {
			sending.Go(func() { t.sendExpensive(ctx) })
		}
	})
}

// sendExpensive sends one expensive transaction after the other until ctx ends. It adapts their
// cost to the speed of the machine.
func (t *testCluster) sendExpensive(ctx context.Context) {
	compare := clientv3.Compare(clientv3.Value(ballastPrefix).WithPrefix(), "=", ownValue)
	for n := 4; ctx.Err() == nil; {
		// The put is never executed. Without it, the transaction would not enter the log.
		txn := t.all.Txn(ctx).If(slices.Repeat([]clientv3.Cmp{compare}, n)...).
			Else(clientv3.OpPut(ballastPrefix, ownValue))
		began := time.Now()
		_, err := txn.Commit()

		switch took := time.Since(began); {
		case err != nil:
			n = max(n/2, 1)
			sleepContext(ctx, wantedLag) // the transaction may still wait for the appliers
		case took < wantedLag:
			n = min(2*n, maxTxnOps-1)
		default:
			n = max(n*3/4, 1)
		}
	}
}

// putBallast puts those keys of lagAppliers that are still missing. It retries until ctx ends.
func (t *testCluster) putBallast(ctx context.Context) {
	for t.ballast < ballastKeys && ctx.Err() == nil {
		puts := make([]clientv3.Op, maxTxnOps)
		for i := range puts {
			puts[i] = clientv3.OpPut(fmt.Sprint(ballastPrefix, t.ballast+i), ownValue)
		}
		if _, err := t.all.Txn(ctx).Then(puts...).Commit(); err != nil {
			sleepContext(ctx, 100*time.Millisecond)
			continue
		}
		t.ballast += len(puts)
	}
}

// endLag ends the transactions of lagAppliers.
func (t *testCluster) endLag() {
	if t.stopLag != nil {
		t.stopLag()
		t.stopLag = nil
	}
}

// breakTable makes the newest table of a member's engine unreadable, if it has a table. The next
// compaction needs that one.
func (t *testCluster) breakTable(i int) {
	newest := ""
	_ = filepath.WalkDir(t.cluster.Members[i].DataDir, func(_ string, file fs.DirEntry, err error) error {
		if err != nil {
			return nil //nolint:nilerr // the member has removed the file meanwhile
		}
		if isTable, _ := filepath.Match(slowdisk.Tables, file.Name()); isTable {
			newest = max(newest, file.Name())
		}
		return nil
	})
	t.journal.mayFailReads.Store(true)
	t.disks.failReads(i, newest)
}

// repairTables undoes breakTable, and restarts the members. A member may have stopped, or may be
// about to stop, because it could not read its data.
func (t *testCluster) repairTables(victims []int) {
	t.endMembers(victims, (*harness.Server).Kill)
	for _, v := range victims {
		t.disks.failReads(v, "")
	}
	t.restartMembers(victims)
}
