package refusal_test

import (
	"net/http"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc/status"

	"github.com/dolmen-io/dolmen/internal/testkit/embedtest"
)

// TestMemberSendsTheReason checks the details that docs/limits.md promises.
func TestMemberSendsTheReason(t *testing.T) {
	for flag, reason := range map[string]string{
		"--max-client-requests=2":   "RATE",
		"--prefix-limits=/a/=1/s":   "RATE",
		"--max-response-bytes=2MiB": "RESPONSE_SIZE",
		"--prefix-limits=/a/=1MiB":  "PREFIX_BYTES",
		"--prefix-limits=/a/=2keys": "PREFIX_KEYS",
	} {
		t.Run(flag, func(t *testing.T) {
			t.Parallel()
			client, err := clientv3.New(clientv3.Config{Endpoints: embedtest.Start(t, flag).Endpoints()})
			require.NoError(t, err)
			t.Cleanup(func() { require.NoError(t, client.Close()) })

			for key := "/a/k"; err == nil; key += "k" {
				require.Less(t, len(key), 100, "the member has refused nothing")
				if _, err = client.Put(t.Context(), key, strings.Repeat("v", 300_000)); err == nil {
					_, err = client.Get(t.Context(), "/a/", clientv3.WithPrefix())
				}
			}

			details := status.Convert(err).Details()
			require.Len(t, details, 1, "%v", err)
			info, ok := details[0].(*errdetails.ErrorInfo)
			require.True(t, ok)
			require.Equal(t, "dolmen", info.GetDomain())
			require.Equal(t, reason, info.GetReason())
		})
	}
}

// TestRetryAfter: a client of JSON learns when to try again, also if a stream is refused.
func TestRetryAfter(t *testing.T) {
	t.Parallel()
	for path, flag := range map[string]string{
		"/v3/kv/put":               "--prefix-limits=/a/=1/s",
		"/v3/maintenance/snapshot": "--max-client-requests=1",
	} {
		url := embedtest.Start(t, flag).Endpoints()[0] + path
		for sent := 0; ; sent++ {
			require.Less(t, sent, 100, "the member has refused nothing at %s", path)
			response, err := http.Post(url, "application/json", strings.NewReader(`{"key": "L2EvYg=="}`))
			require.NoError(t, err)
			require.NoError(t, response.Body.Close())
			if response.StatusCode == http.StatusTooManyRequests {
				require.Equal(t, "1", response.Header.Get("Retry-After"), path)
				break
			}
			require.Empty(t, response.Header.Get("Retry-After"))
		}
	}
}
