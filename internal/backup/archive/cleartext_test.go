package archive

import (
	"context"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// listedObjects is a Target that can only list. It counts the names that it has passed on.
type listedObjects struct {
	Target
	objects []Object
	listed  int
}

func (l *listedObjects) List(_ context.Context, _, after string, fn func(Object) error) error {
	slices.SortFunc(l.objects, func(a, b Object) int { return strings.Compare(a.Name, b.Name) })
	for _, o := range l.objects {
		if o.Name > after {
			l.listed++
			if err := fn(o); err != nil {
				return err
			}
		}
	}
	return nil
}

func TestHasClearText(t *testing.T) {
	const older, newer = "20260101t000000z-00000001", "20260102t000000z-00000002"
	at := func(index uint64) Position { return Position{Index: index, Term: 1, Time: time.Unix(1e9, 0)} }
	for name, test := range map[string]struct {
		clear string
		want  bool
	}{
		"another file":                  {timelinesDir + "README", false},
		"a snapshot":                    {Full{Timeline: older, Position: at(2)}.Name(), true},
		"a segment of a later timeline": {Segment{Timeline: newer, First: 1, Position: at(1)}.Name(), true},
	} {
		t.Run(name, func(t *testing.T) {
			target := &listedObjects{objects: []Object{{Name: test.clear}}}
			for i := range uint64(3 * maxProbedNames) {
				segment := Segment{Timeline: older, First: i + 1, Position: at(i + 1)}
				target.objects = append(target.objects, Object{Name: segment.Name(), IsEncrypted: true})
			}
			found, err := HasClearText(t.Context(), target)
			require.NoError(t, err)
			require.Equal(t, test.want, found)
			require.LessOrEqual(t, target.listed, maxProbedNames+1)
		})
	}
}
