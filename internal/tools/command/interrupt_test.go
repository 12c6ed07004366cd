package command

import (
	"context"
	"errors"
	"fmt"
	"os"
	"strings"
	"syscall"
	"testing"

	"github.com/spf13/cobra"
	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/status"
)

// TestInterruptionIsExplained: the operator reads what to do instead of "context canceled", and
// still learns of other failures.
func TestInterruptionIsExplained(t *testing.T) {
	const again = "Interrupted. Run the same command again.\n"
	for _, c := range []struct {
		err  error
		want string
	}{
		{fmt.Errorf("b.db: %w", context.Canceled), again},
		{status.FromContextError(context.Canceled).Err(), again},
		{errors.Join(context.Canceled, errors.New("remove a: busy")), again + "remove a: busy\n"},
		{InterruptedHalfway, "Interrupted. Run the same command again to continue.\n"},
		{errors.New("the disk is full"), "Error: the disk is full\n"},
	} {
		signals := make(chan os.Signal, 1)
		signals <- syscall.SIGINT
		var errs strings.Builder
		p := &Process{Stderr: &errs, StopSignals: func() <-chan os.Signal { return signals }}
		root := p.NewRootCommand()
		root.AddCommand(&cobra.Command{Use: "do", RunE: func(*cobra.Command, []string) error {
			return p.RunInterruptible(t.Context(), func(ctx context.Context) error {
				<-ctx.Done()
				return c.err
			})
		}})
		require.Equal(t, Outcome{Status: StatusFailed}, p.Run(root, []string{"do"}))
		require.Equal(t, c.want, errs.String())
	}
}
