package membership

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestShrink(t *testing.T) {
	for name, c := range map[string]struct {
		members, works     string // "+" is a member that works
		size, self, leader uint64 // the members up to size stay
		want               uint64
		wantErr            error
	}{
		"nothing left":         {members: "sss", works: "+--", size: 3, self: 1, wantErr: ErrShrunk},
		"down goes first":      {members: "sss", works: "++-", size: 1, self: 1, want: 3},
		"leader goes late":     {members: "sss", works: "+++", size: 1, self: 1, leader: 2, want: 3},
		"self goes last":       {members: "sss", works: "+++", size: 1, self: 2, leader: 3, want: 3},
		"only self":            {members: "ss", works: "++", size: 1, self: 2, leader: 2, want: 2},
		"learner":              {members: "sl", works: "+-", size: 1, self: 1, want: 2},
		"one that stays down":  {members: "sssss", works: "-++++", size: 3, self: 5, want: 4},
		"two that stay down":   {members: "sssss", works: "--+++", size: 3, self: 5, wantErr: ErrTooFewWork},
		"last one down":        {members: "sss", works: "-++", size: 1, self: 2, wantErr: ErrTooFewWork},
		"only a learner stays": {members: "lss", works: "+++", size: 1, self: 2, wantErr: ErrTooFewWork},
		"no quorum on the way": {members: "sssss", works: "++---", size: 1, self: 2, wantErr: ErrTooFewWork},
	} {
		t.Run(name, func(t *testing.T) {
			shrink := Shrink{
				Leaves: func(m Member) bool { return m.ID > c.size },
				Self:   c.self, Leader: c.leader, Working: map[uint64]bool{},
			}
			for i, sign := range c.works {
				shrink.Working[uint64(i+1)] = sign == '+'
			}

			next, err := shrink.Next(cluster(c.members).Members())
			require.Equal(t, c.wantErr, err)
			if err == nil {
				require.Equal(t, c.want, next.ID)
			}
		})
	}
}
