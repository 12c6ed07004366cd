package chans

import (
	"sync"
	"testing"

	"github.com/stretchr/testify/require"
)

// No call of the test returns before all have begun.
func TestGather(t *testing.T) {
	var begun sync.WaitGroup
	begun.Add(3)
	results := Gather([]int{3, 1, 2}, func(n int) int {
		begun.Done()
		begun.Wait()
		return 10 * n
	})
	require.Equal(t, []int{30, 10, 20}, results)
}
