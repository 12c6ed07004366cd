package config

import (
	"testing"

	"github.com/stretchr/testify/require"
)

// TestCommentInVariable: free text keeps what looks like a comment. There is always a warning.
func TestCommentInVariable(t *testing.T) {
	for _, tc := range []struct {
		variable, value string
		isCut           bool
	}{
		{"ETCD_NAME", "node", false},
		{"ETCD_PEER_CERT_ALLOWED_CN", "Prod Cluster", false},
		{"ETCD_INITIAL_CLUSTER", "a=http://a:2380,node", false},
		{"ETCD_INITIAL_CLUSTER_TOKEN", "prod", false},
		{"DOLMEN_AUDIT_RULES", "/a", false},
		{"DOLMEN_BACKUP_TO", "/mnt/disk", false},
		{"DOLMEN_DATA_DIR", "data", true},
		{"DOLMEN_EXPECT", "3", true},
		{"DOLMEN_JOIN", "a,b", true},
		{"DOLMEN_INSECURE", "true", true},
		{"ETCD_INITIAL_CLUSTER_STATE", "new", true},
		{"ETCD_LISTEN_PEER_URLS", "http://a:2380", true},
	} {
		var env environment
		want, warning := tc.value+" #2", "used as a part of its value"
		got := env.cutComment(tc.variable, want)
		if tc.isCut {
			want, warning = tc.value, "is dropped"
		}
		require.Equal(t, want, got, tc.variable)
		require.Len(t, env.notices, 1)
		require.Contains(t, env.notices[0].Message, warning)
	}
}
