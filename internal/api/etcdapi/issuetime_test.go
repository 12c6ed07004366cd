package etcdapi

import (
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/internal/request"
)

// TestForwardedCallHasTimeOfIssue: the executing member needs it for its own revocations.
func TestForwardedCallHasTimeOfIssue(t *testing.T) {
	s := &Services{credentials: Credentials{CertificateNames: true}}
	client := &request.ForwardedCall{Certificate: "app", CertificateIsUser: true, CertificateIssued: 42}
	call, err := s.describeCall(clientContext(t.Context(), client, true), pb.KV_Put_FullMethodName, &pb.PutRequest{})
	require.NoError(t, err)
	require.True(t, call.CertificateIsUser)
	require.EqualValues(t, 42, call.CertificateIssued)
}
