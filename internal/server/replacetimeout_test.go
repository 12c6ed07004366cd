package server

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/member/operations"
	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
)

// TestReplacerLogsTimeout: the log says why a lost member is not replaced if the checks time out.
func TestReplacerLogsTimeout(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel()
	f := newSizedFleet(t, 3)
	f.crash((f.leader() + 1) % 3)
	at := f.leader()
	impatient := *f.members[at].serving.operator
	impatient.RequestTimeout = 0

	ctx, cancel := context.WithCancel(t.Context())
	ended := make(chan error)
	replacer := &operations.Replacer{Operator: &impatient, IsCopying: func(uint64) bool { return false }}
	go func() { ended <- replacer.Run(ctx) }()
	defer func() {
		cancel()
		require.NoError(t, <-ended)
	}()
	require.Eventually(t, func() bool {
		return f.lines[at].FilterMessage("cannot replace a lost member at the moment").Len() > 0
	}, fleetPatience, time.Millisecond)
}
