package compat

import (
	"io"
	"math"
	"regexp"
	"strconv"
	"testing"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/metadata"

	"github.com/dolmen-io/dolmen/tests/harness"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// TestTokensOfOtherKinds: in a cluster of etcd and Dolmen, a token from one member is valid at all
// members.
func TestTokensOfOtherKinds(t *testing.T) {
	t.Parallel()
	g := startTarget(t, harness.SubjectKind(), followsEtcd, harness.Options{Args: []string{cheapPasswords}})
	ctx := t.Context()
	first := pb.NewAuthClient(g.conns[0])
	_, err := first.RoleAdd(ctx, &pb.AuthRoleAddRequest{Name: "root"})
	require.NoError(t, err)
	_, err = first.UserAdd(ctx, &pb.AuthUserAddRequest{Name: "root", Password: password("root")})
	require.NoError(t, err)
	_, err = first.UserGrantRole(ctx, &pb.AuthUserGrantRoleRequest{User: "root", Role: "root"})
	require.NoError(t, err)
	_, err = first.AuthEnable(ctx, &pb.AuthEnableRequest{})
	require.NoError(t, err)
	for i, at := range g.conns {
		login, err := pb.NewAuthClient(at).Authenticate(ctx, &pb.AuthenticateRequest{
			Name:     "root",
			Password: password("root"),
		})
		require.NoError(t, err)
		known := metadata.AppendToOutgoingContext(ctx, "token", login.Token)
		for j, c := range g.conns {
			require.Eventually(t, func() bool {
				_, err := pb.NewKVClient(c).Range(known, get("a", ""))
				return err == nil
			}, startDeadline, pollInterval, "%v does not know a token of %v", g.members[j], g.members[i])
		}
	}
}

var clockMetric = regexp.MustCompile(`(?m)^dolmen_peer_clock_difference_seconds\{To="[0-9a-f]+"\} (\S+)$`)

// TestClocks: a member compares its clock with those of members of etcd too. Here all have the
// same.
func TestClocks(t *testing.T) {
	t.Parallel()
	c := harness.StartCluster(t, harness.Etcd, 3,
		harness.ClusterOptions{Kinds: []harness.Kind{harness.Dolmen}, Options: harness.Options{NoFsync: true}})
	var found [][]string
	require.Eventually(t, func() bool {
		res, err := c.Members[0].HTTPClient().Get(c.Members[0].URL() + "/metrics")
		if err != nil {
			return false
		}
		defer res.Body.Close()
		page, err := io.ReadAll(res.Body)
		found = clockMetric.FindAllStringSubmatch(string(page), -1)
		return err == nil && len(found) == 2
	}, startDeadline, pollInterval)
	for _, one := range found {
		difference, err := strconv.ParseFloat(one[1], 64)
		require.NoError(t, err)
		require.Less(t, math.Abs(difference), 1.0)
	}
}
