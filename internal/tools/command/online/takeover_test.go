package online

import (
	"io"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/client/remote"
	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/tools/command"
)

func TestTakeOverFlags(t *testing.T) {
	withLoss := siteCall{order: protocol.SiteOrder{AcceptsLoss: true}}
	for want, c := range map[string]takeOverCall{
		"needs --cancel":           {siteCall: siteCall{order: protocol.SiteOrder{Receipt: "1"}}},
		"needs --accept-data-loss": {cancels: true, drillWrites: "keep"},
		"write keep or discard":    {siteCall: withLoss, drillWrites: "drop"},
	} {
		require.ErrorContains(t, c.completeOrder(true), want)
	}

	c := takeOverCall{cancels: true}
	require.NoError(t, c.completeOrder(true))
	require.Equal(t, protocol.SiteCancel, c.method)

	// A member of an earlier release would keep the drill's writes if the order accepted a loss.
	c = takeOverCall{siteCall: withLoss, drillWrites: " Discard"}
	require.NoError(t, c.completeOrder(true))
	require.Equal(t, protocol.SiteOrder{DiscardsDrill: true}, c.order)
	require.False(t, c.asksAboutDrill)

	for _, isTerminal := range []bool{false, true} {
		c = takeOverCall{siteCall: withLoss}
		require.NoError(t, c.completeOrder(isTerminal))
		require.Equal(t, isTerminal, c.asksAboutDrill)
	}
}

func TestQuestionAboutDrill(t *testing.T) {
	c := siteCall{Process: &command.Process{Stderr: io.Discard}, in: strings.NewReader("\n"), access: &remote.Access{}}
	require.ErrorIs(t, c.askAboutDrill(t.Context()), errDrillUndecided)

	c.asksAboutDrill = true
	require.ErrorContains(t, c.askAboutDrill(t.Context()), "nothing was changed")

	c.in = strings.NewReader("discard\r\n")
	require.NoError(t, c.askAboutDrill(t.Context()))
	require.True(t, c.order.DiscardsDrill)
}
