package protocol

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestMergeSamples(t *testing.T) {
	require.Equal(t, []Sample{{10, 1, 1, 1}, {20, 5, 4, 9}},
		MergeSamples([]Sample{{20, 2, 4, 8}}, nil, []Sample{{10, 1, 1, 1}, {20, 3, 2, 9}}))
}
