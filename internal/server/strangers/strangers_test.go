package strangers

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/state/membership"
)

func TestIsStranger(t *testing.T) {
	replica := membership.Member{ID: 9 << 32}.AsReplica().ID
	one, three := []membership.Member{{ID: 1}}, []membership.Member{{ID: 1}, {ID: 2}, {ID: 3}}
	for name, tc := range map[string]struct {
		members []membership.Member
		readErr error
		caller  uint64
		want    bool
	}{
		"a forgotten replica":          {members: three, caller: replica, want: true},
		"a forgotten voter":            {members: three, caller: 4, want: true},
		"a member that was just added": {members: three, caller: 3},
		"without a majority":           {members: three, caller: 4, readErr: errors.New("no leader")},
		"a replica calls a lone voter": {members: one, caller: replica, want: true},
		"a lone voter stops no other":  {members: one, caller: 2},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := &Finder{Members: func() []membership.Member { return tc.members }}
				readIndex := func(context.Context) error { return tc.readErr }
				go func() { assert.NoError(t, f.Run(t.Context(), readIndex)) }()

				require.False(t, f.IsStranger(tc.caller))
				time.Sleep(interval + time.Millisecond)
				require.Equal(t, tc.want, f.IsStranger(tc.caller))
			})
		})
	}
}
