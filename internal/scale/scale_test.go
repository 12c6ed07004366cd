package scale

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

func TestOrder(t *testing.T) {
	early := time.Date(2026, 10, 1, 0, 0, 0, 0, time.UTC)
	late := time.Date(2057, 1, 1, 0, 0, 0, 0, time.UTC)
	usual, high := Of(High-1), Of(High)

	require.IsIncreasing(t, []int64{
		MaxLead, Step, LowestJump, usual.RevisionAt(early), usual.RevisionAt(late), Inexact,
		High, high.RevisionAt(early), high.RevisionAt(late), HighestJump,
	})
}

func TestBumpKeepsTheLastDigits(t *testing.T) {
	require.Equal(t, int64(300_007), 7+Of(7).BumpAbove(7, 200_007))
	require.Equal(t, int64(200_007), 7+Of(7).BumpAbove(7, 200_006))
}
