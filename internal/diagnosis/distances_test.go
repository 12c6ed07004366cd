package diagnosis

import (
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/internal/state/membership"
)

func TestDistances(t *testing.T) {
	const near, far = 0.0004, 0.08
	for name, test := range map[string]struct {
		ab, ac, bc float64 // a leads
		change     func(a []Answer)
		column     []string
		moveTo     string
	}{
		"one network":      {near, 0.003, near, nil, []string{"0.4 ms", "0.4 ms", "3.0 ms"}, ""},
		"a far follower":   {near, far, far, nil, []string{"0.4 ms", "0.4 ms", "80.0 ms"}, ""},
		"three regions":    {far, far, 0.05, nil, []string{"80.0 ms", "80.0 ms", "80.0 ms"}, ""},
		"a far leader":     {far, far, near, nil, []string{"80.0 ms", "80.0 ms", "80.0 ms"}, "2"},
		"not measured yet": {0, far, near, nil, []string{"-", "-", "80.0 ms"}, ""},
		"the first is unfit": {
			far, far, near, func(a []Answer) { a[1].Page.Faults = membership.Stopping },
			[]string{"80.0 ms", "80.0 ms", "80.0 ms"}, "3",
		},
		"a near one is down": {
			far, far, near, func(a []Answer) { a[2] = Answer{Address: a[2].Address, Error: NoResponse} },
			[]string{"80.0 ms", "80.0 ms", "-"}, "",
		},
	} {
		t.Run(name, func(t *testing.T) {
			c := linkedCluster("", func(a []Answer, _ []*pb.Member) {
				a[1].Page.RoundTrips = map[string]float64{"1": test.ab, "3": test.bc}
				a[2].Page.RoundTrips = map[string]float64{"1": test.ac, "2": 10 * test.bc}
				if test.change != nil {
					test.change(a)
				}
			})
			var column []string
			for _, row := range Tabulate(c.Members)[1:] {
				column = append(column, row[len(row)-1])
			}
			require.Equal(t, test.column, column)

			var notes []string
			for _, p := range (&Caller{}).Report(c).Problems {
				if p.Problem == "far-leader" {
					require.Equal(t, Note, p.Severity)
					notes = append(notes, p.Command)
				}
			}
			if test.moveTo == "" {
				require.Empty(t, notes)
				return
			}
			require.Equal(t, []string{"dolmen ctl --endpoints=" + c.Members[0].Address + " move-leader " + test.moveTo},
				notes)
		})
	}
}
