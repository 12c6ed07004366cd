package plot

import (
	"encoding/xml"
	"errors"
	"io"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/bench/measure"
)

// The plot is well-formed XML, has a bar for each ratio, to the right of 1 if the subject is
// better, and escapes names.
func TestRatios(t *testing.T) {
	r := measure.NewReport("a & b", time.Now(), 1, "etcd", "pebble", "memory")
	for subject, value := range map[string]float64{"etcd": 100, "pebble": 1, "memory": 200} {
		r.Add("reads", subject, measure.Figure{Name: "page <500>", Unit: "us", Value: value})
	}
	r.Add("writes", "etcd", measure.Figure{Name: "load", Unit: "us", Value: 1})
	r.Add("writes", "pebble", measure.Figure{Name: "load", Unit: "us", Value: 1})
	text := DrawRatios(r)
	d := xml.NewDecoder(strings.NewReader(text))
	for {
		_, err := d.Token()
		if errors.Is(err, io.EOF) {
			break
		}
		require.NoError(t, err)
	}
	for _, part := range []string{
		">a &amp; b: how many times better than etcd<", ">page &lt;500&gt;<", ">reads<", ">writes<", ">pebble<",
		// The axis goes from 0.1 to 100, so 1 is a third along, at 503.3.
		`<rect x="503.3" y="90" width="346.7" height="8" fill="#0072b2"/>`, // 100 times better
		`<rect x="451.2" y="99" width="52.2" height="8" fill="#e69f00"/>`,  // half as good
		">100<", ">0.5<", ">1.00<",
	} {
		require.Contains(t, text, part)
	}
	// One rectangle for the background, two for the legend, and three bars.
	require.Equal(t, 6, strings.Count(text, "<rect"))
}

// For groups in Columns, those with ratios have a bar in each row.
func TestBeside(t *testing.T) {
	r := measure.NewReport("requests", time.Now(), 1, "etcd", "dolmen")
	r.Columns = []measure.Column{{Group: "rate", Ratio: true}, {Group: "memory"}, {Group: "p99", Ratio: true}}
	for _, group := range []string{"rate", "memory", "p99"} {
		r.Add(group, "etcd", measure.Figure{Name: "put", Value: 40})
		r.Add(group, "dolmen", measure.Figure{Name: "put", Value: 10})
	}
	r.Add("p99", "etcd", measure.Figure{Name: "get", Value: 1})
	text := DrawRatios(r)
	for _, part := range []string{">rate<", ">p99<", ">dolmen<", ">put<", ">get<"} {
		require.Equal(t, 1, strings.Count(text, part), part)
	}
	require.NotContains(t, text, "memory")
	require.Equal(t, 2, strings.Count(text, ">4.00<"))
	require.Equal(t, 5, strings.Count(text, "<rect"))
}
