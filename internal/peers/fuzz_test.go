package peers

import (
	"bytes"
	"context"
	"net/http"
	"net/http/httptest"
	"testing"

	"github.com/stretchr/testify/require"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/consensus"
	"github.com/dolmen-io/dolmen/internal/member/forwarding"
	"github.com/dolmen-io/dolmen/internal/request"
)

// FuzzRenewals: a leader refuses a body, or answers with one number for each of its IDs.
func FuzzRenewals(f *testing.F) {
	f.Add(encodeNumbers([]int64{1, -1, 1 << 62}))
	f.Add([]byte("seven b"))
	h := handler{HandlerConfig{
		Renew:          func(_ context.Context, ids []int64, _ consensus.Witness) ([]int64, error) { return ids, nil },
		AwaitCommitted: func(context.Context) error { return nil },
		Logger:         zap.NewNop(),
	}}

	f.Fuzz(func(t *testing.T, body []byte) {
		w := httptest.NewRecorder()
		h.renewAll(w, httptest.NewRequest(http.MethodPost, renewAllPath, bytes.NewReader(body)))
		if len(body)%numberSize != 0 || len(body) > MaxRenewals*numberSize {
			require.Equal(t, http.StatusBadRequest, w.Code)
			return
		}
		require.Equal(t, string(body), w.Body.String())
	})
}

// FuzzForwardedCall: an accepted call has the beginning of the body as its message, within the
// limit, and its header survives another hop.
func FuzzForwardedCall(f *testing.F) {
	const limit = 100
	valid := http.Header{}
	setCallHeader(valid, request.ForwardedCall{Method: "/etcdserverpb.KV/Put", Token: []byte("token")})
	for _, length := range []string{"", "3", "-1", "99999999999999999999"} {
		f.Add(valid.Get(callHeader), length, []byte("message"))
	}
	f.Add("bnVsbA==", "", make([]byte, limit+1))
	c := ForwardingConfig{
		ClusterID: 7, MaxMessageBytes: func() int { return limit },
		Progress: func(bool) forwarding.Progress { return forwarding.Progress{CanServe: true} },
	}

	f.Fuzz(func(t *testing.T, fields, length string, body []byte) {
		r := httptest.NewRequest(http.MethodPost, forwardPath, bytes.NewReader(body))
		r.Header.Set(ClusterHeader, "7")
		r.Header.Set(callHeader, fields)
		r.Header.Set(lengthHeader, length)
		call, err := c.readCall(httptest.NewRecorder(), r)
		if err != nil {
			return
		}
		require.LessOrEqual(t, len(call.Message), limit)
		require.True(t, bytes.HasPrefix(body, call.Message))

		var again request.ForwardedCall
		setCallHeader(r.Header, call)
		require.NoError(t, readCallHeader(r.Header, &again))
		require.Equal(t, call.Method, again.Method)
		require.Equal(t, string(call.Token), string(again.Token))
	})
}
