package integration

import (
	"context"
	"encoding/json"
	"errors"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/tests/harness"
)

// backupStatus is what the test needs of a member's answer at /backup/status.
type backupStatus struct {
	Timeline    string `json:"line"`
	Archived    *struct{ Revision int64 }
	LastFull    *struct{ Revision int64 } `json:"last-full"`
	TestRestore struct {
		Verified         *struct{ Revision int64 }
		Failure, Skipped string
	} `json:"drill"`
}

// callBackup sends a request to a path below /backup/ and decodes the answer.
func callBackup(ctx context.Context, member *harness.Server, method, name string, answer any) error {
	client := member.HTTPClient()
	defer client.CloseIdleConnections()
	req, err := http.NewRequestWithContext(ctx, method, member.URL()+"/backup/"+name, nil)
	if err != nil {
		return err
	}
	resp, err := client.Do(req)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	if resp.StatusCode != http.StatusOK {
		return errors.New(resp.Status)
	}
	return json.NewDecoder(resp.Body).Decode(answer)
}

// awaitStatus returns the status of a member's backup as soon as it is as wanted.
func awaitStatus(t *testing.T, member *harness.Server, isWanted func(*backupStatus) bool) backupStatus {
	t.Helper()
	var status backupStatus
	require.Eventually(t, func() bool {
		status = backupStatus{}
		return callBackup(t.Context(), member, http.MethodGet, "status", &status) == nil && isWanted(&status)
	}, 5*time.Minute, 100*time.Millisecond)
	return status
}

// TestAutomaticTestRestore: one member restores the archive of its cluster by itself, and all
// members know the result.
func TestAutomaticTestRestore(t *testing.T) {
	cluster := harness.StartCluster(t, harness.SubjectKind(), 3, harness.ClusterOptions{Options: harness.Options{
		Args: []string{"--backup-to=" + t.TempDir(), "--backup-verify-every=1m", "--memory-budget=2G"},
	}})
	asked := cluster.Members[0]
	connection := asked.Dial()
	succeed := func(call func() error) { // an election may make a call fail
		t.Helper()
		require.Eventually(t, func() bool { return call() == nil }, testDeadline, 100*time.Millisecond)
	}
	succeed(func() error {
		_, err := pb.NewLeaseClient(connection).LeaseGrant(t.Context(), &pb.LeaseGrantRequest{ID: 7, TTL: 600})
		if errors.Is(rpctypes.Error(err), rpctypes.ErrLeaseExist) { // granted by a call that failed
			return nil
		}
		return err
	})
	// A test restore needs two full snapshots, so the first one must not have the put.
	awaitStatus(t, asked, func(s *backupStatus) bool { return s.LastFull != nil })
	var put *pb.PutResponse
	succeed(func() (err error) {
		put, err = pb.NewKVClient(connection).Put(t.Context(),
			&pb.PutRequest{Key: []byte("k"), Value: []byte("v"), Lease: 7})
		return err
	})
	var full struct{ Revision int64 }
	succeed(func() error { return callBackup(t.Context(), asked, http.MethodPost, "now", &full) })
	require.Equal(t, put.Header.Revision, full.Revision)
	succeed(func() error {
		_, err := pb.NewKVClient(connection).Put(t.Context(), &pb.PutRequest{Key: []byte("l")})
		return err
	})
	testRestores := 0
	for _, m := range cluster.Members {
		status := awaitStatus(t, m, func(s *backupStatus) bool {
			return s.TestRestore.Verified != nil && s.TestRestore.Skipped == ""
		})
		require.Empty(t, status.TestRestore.Failure+status.TestRestore.Skipped)
		require.GreaterOrEqual(t, status.TestRestore.Verified.Revision, full.Revision)
		testRestores += strings.Count(m.Log(), "a test restore of the backup matches")
	}
	require.Equal(t, 1, testRestores)
}
