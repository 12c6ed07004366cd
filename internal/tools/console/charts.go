package console

import (
	"fmt"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/dustin/go-humanize"

	"github.com/dolmen-io/dolmen/internal/base/units"
	"github.com/dolmen-io/dolmen/internal/protocol"
)

// chart is a value over time, as paths of SVG.
type chart struct {
	Title      string
	Last, Top  string // the newest value, and the value at the upper edge
	Line, Area string
}

// chartWidth and chartHeight are the size of the viewBox in overview.html.
const chartWidth, chartHeight = 360, 100

// drawCharts returns the charts of a cluster's samples, and how many minutes they cover. The
// samples must be sorted oldest first. The charts end at the newest one. drawCharts drops the
// samples before the start of the charts in place, so the caller must not use the slice afterwards.
func (r *reader) drawCharts(samples []protocol.Sample) (charts []chart, minutes int) {
	if len(samples) == 0 {
		return nil, 0
	}
	end := samples[len(samples)-1].Time
	minutes = chooseSpan(end - samples[0].Time)
	begin := end - int64(60*minutes)
	samples = slices.DeleteFunc(samples, func(s protocol.Sample) bool { return s.Time < begin })

	draw := func(
		title string, value func(protocol.Sample) float64,
		chooseTop func(float64) float64, format func(float64) string,
	) chart {
		highest := 0.0
		for _, s := range samples {
			highest = max(highest, value(s))
		}
		top := chooseTop(highest)
		c := chart{Title: title, Last: format(value(samples[len(samples)-1])), Top: format(top)}
		// In SVG, y grows downwards. So the value top is at y = 0, and the value 0 at chartHeight.
		c.Line, c.Area = drawPaths(samples, func(s protocol.Sample) (x, y float64) {
			return chartWidth * float64(s.Time-begin) / float64(end-begin), chartHeight * (1 - value(s)/top)
		})
		return c
	}

	requests := func(s protocol.Sample) float64 { return float64(s.Requests) }
	latencyMillis := func(s protocol.Sample) float64 { return 1000 * float64(s.Latency) }
	size := func(s protocol.Sample) float64 { return float64(s.Bytes) }
	formatBytes := func(bytes float64) string { return units.FormatBytes(int64(bytes)) }
	return []chart{
		draw(r.say("Requests per second"), requests, roundUp, formatAmount),
		draw(r.say("Latency, 99th percentile"), latencyMillis, roundUp, formatLatency),
		draw(r.say("Size of the data"), size, roundUpBytes, formatBytes),
	}, minutes
}

// chooseSpan returns how many minutes a chart covers if its samples are spread over this many
// seconds. That is the shortest span that has all samples, or else the longest span.
func chooseSpan(seconds int64) (minutes int) {
	for _, span := range []int{2, 5, 15, 30} {
		if seconds <= int64(60*span) {
			return span
		}
	}
	return int(protocol.SampleAge.Minutes())
}

// drawPaths returns the line through samples, and the area below it, as paths of SVG. Both have a
// gap where samples are missing. place returns the coordinates of a sample.
func drawPaths(samples []protocol.Sample, place func(protocol.Sample) (x, y float64)) (line, area string) {
	const interval = int64(protocol.SampleInterval / time.Second)
	for len(samples) > 0 {
		n := 1 // the number of samples before the next gap
		for n < len(samples) && samples[n].Time-samples[n-1].Time <= interval {
			n++
		}

		var points strings.Builder
		for _, s := range samples[:n] {
			x, y := place(s)
			fmt.Fprintf(&points, " %.1f,%.1f", x, y)
		}
		// M starts a line through the points that follow it. h0 adds a step of length 0, so that a
		// single sample is drawn as a dot.
		line += "M" + points.String() + " h0"

		// The area starts at the bottom edge below the first point, follows the points, drops to
		// the bottom edge again (V), and is closed (z).
		left, _ := place(samples[0])
		area += fmt.Sprintf("M %.1f,%d%s V%[2]d z", left, chartHeight, points.String())
		samples = samples[n:]
	}
	return line, area
}

// roundUp returns a round number above a value, and at least 1.
func roundUp(value float64) float64 {
	unit := math.Pow(10, math.Floor(math.Log10(max(value, 1))))
	for _, factor := range []float64{1, 1.5, 2, 3, 5, 8} {
		if factor*unit > value {
			return factor * unit
		}
	}
	return 10 * unit
}

// roundUpBytes is roundUp for a size, which is round in the unit in which it is shown.
func roundUpBytes(bytes float64) float64 {
	unit := 1.0
	for bytes >= 1024*unit {
		unit *= 1024
	}
	return min(roundUp(bytes/unit), 1024) * unit
}

// formatLatency returns milliseconds with a unit.
func formatLatency(ms float64) string {
	if ms >= 1000 {
		return formatAmount(ms/1000) + " s"
	}
	return formatAmount(ms) + " ms"
}

// formatAmount returns a number with one decimal if it is below 10, and otherwise with none.
func formatAmount(n float64) string {
	if n < 10 {
		return humanize.Ftoa(math.Round(10*n) / 10)
	}
	return humanize.Comma(int64(math.Round(n)))
}
