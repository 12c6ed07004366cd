package console

import (
	"context"
	"net/http"
	"net/http/httptest"
	"testing"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/dolmen-io/dolmen/internal/protocol/refusal"
	"github.com/dolmen-io/dolmen/internal/state/site"
)

// movingCluster leaves its first member once that has fallen silent.
type movingCluster struct {
	quietCluster
	isSilent bool
	endpoint string
}

func (c *movingCluster) Endpoints() []string { return []string{c.endpoint} }

func (c *movingCluster) Reach(context.Context) (site.Role, error) {
	if c.isSilent {
		c.endpoint = "second"
	}
	return "", nil
}

// TestCallRepeatsOnlyReads: a member falls silent during a request.
func TestCallRepeatsOnlyReads(t *testing.T) {
	for method, want := range map[string][]string{http.MethodGet: {"first", "second"}, http.MethodPost: {"first"}} {
		c := &movingCluster{endpoint: "first"}
		var asked []string
		do := func(context.Context) error {
			if asked, c.isSilent = append(asked, c.endpoint), true; c.endpoint == "first" {
				return status.Error(codes.DeadlineExceeded, "no answer")
			}
			return nil
		}

		err := (&Server{}).call(httptest.NewRequest(method, "/edit", nil), &session{}, newReader(c, nil, english),
			"edit", do)
		require.Equal(t, want, asked)
		require.Equal(t, method == http.MethodPost, err != nil)
	}
}

// TestExplainRate: a limit that has outlasted the wait is no fault of the cluster.
func TestExplainRate(t *testing.T) {
	for flag, want := range map[string]string{
		"--max-client-requests": "your limit of requests per second", "raise --prefix-limits": "too many; raise",
	} {
		err := refusal.New(refusal.Rate, "too many", flag)
		require.Contains(t, explain(err), want)
		require.Equal(t, http.StatusTooManyRequests, chooseStatus(err))
	}
}
