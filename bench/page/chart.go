package main

import (
	"fmt"
	"html"
	"slices"
	"strings"

	"github.com/dolmen-io/dolmen/bench/goals"
	"github.com/dolmen-io/dolmen/bench/measure"
)

// chartFiles are the paths of the READMEs' chart in the repository.
var chartFiles = text{"docs/performance/chart.svg", "docs/performance/chart.zh-CN.svg"}

// The layout of the chart, in pixels.
const (
	chartColumns = 2
	chartMargin  = 20
	chartWidth   = chartMargin + chartColumns*(panelWidth+chartMargin)
	panelWidth   = 380
	barsTop      = 38 // below the title and the condition
	barLeft      = 92 // after the name of the subject
	barHeight    = 16
	barPitch     = 20
	longestBar   = 208 // leaves room for its value
)

// chartStyle paints a background, because a page can be dark while the browser prefers light.
const chartStyle = `<style>
  text { font-family: system-ui, sans-serif; font-size: 13px; fill: #1f2328 }
  .title { font-weight: 600 }
  .faint { fill: #59636e }
  .ground { fill: #ffffff; stroke: #d1d9e0 }
  .etcd { fill: #9aa4af }
  .dolmen { fill: #0969da }
  .dolmen-backup { fill: #80b8f5 }
  @media (prefers-color-scheme: dark) {
    text { fill: #f0f6fc }
    .faint { fill: #9198a1 }
    .ground { fill: #0d1117; stroke: #3d444d }
    .etcd { fill: #656c76 }
    .dolmen { fill: #4493f8 }
  }
</style>
`

// drawChart returns an SVG image that has a panel for each headline that may be shown.
func (all reports) drawChart(lang language) string {
	var panels strings.Builder
	top := chartMargin
	for line := range slices.Chunk(headlines(), chartColumns) {
		height := 0
		for column, h := range line {
			if row := all.findHeadline(h); row != nil {
				left := chartMargin + column*(panelWidth+chartMargin)
				fmt.Fprintf(&panels, "<g transform=\"translate(%d %d)\">\n%s</g>\n", left, top, drawPanel(h, row, lang))
				height = max(height, barsTop+len(chartSubjects(row))*barPitch+chartMargin)
			}
		}
		top += height
	}

	const image = `<svg xmlns="http://www.w3.org/2000/svg" width="%[1]d" height="%[2]d" viewBox="0 0 %[1]d %[2]d">
%[3]s<rect class="ground" x="0.5" y="0.5" width="%[4]d" height="%[5]d" rx="6"/>
%[6]s</svg>
`
	return fmt.Sprintf(image, chartWidth, top, chartStyle, chartWidth-1, top-1, panels.String())
}

// subjectNames are the labels of the bars.
var subjectNames = map[string]text{
	measure.Reference: {"etcd", "etcd"},
	ours:              {"Dolmen", "Dolmen"},
	goals.WithBackup:  {"with backup", "启用备份"},
}

// chartSubjects returns the subjects of a row that have enough rounds for a bar.
func chartSubjects(row *measure.Row) []string {
	return slices.DeleteFunc([]string{measure.Reference, ours, goals.WithBackup}, func(subject string) bool {
		return !hasEnoughRounds(row, subject)
	})
}

// drawPanel returns the title and the bars of a headline. All bars begin at 0, and the longest
// fills the panel.
func drawPanel(h headline, row *measure.Row, lang language) string {
	title := h.title[lang]
	if row.HigherIsBetter {
		title += text{" (more is better)", "（越大越好）"}[lang]
	}
	var panel strings.Builder
	fmt.Fprintf(&panel, `<text class="title" y="11">%s</text>`+"\n", html.EscapeString(title))
	fmt.Fprintf(&panel, `<text class="faint" y="29">%s</text>`+"\n", html.EscapeString(h.condition[lang]))

	subjects := chartSubjects(row)
	var medians []float64
	for _, subject := range subjects {
		medians = append(medians, measure.Median(row.Values[subject]))
	}
	scale := longestBar / slices.Max(medians)
	for i, subject := range subjects {
		panel.WriteString(drawBar(subject, lang, barsTop+i*barPitch, medians[i]*scale, formatMedian(row, subject)))
	}
	return panel.String()
}

// drawBar returns a bar between the name of its subject and its value.
func drawBar(subject string, lang language, top int, length float64, value string) string {
	const bar = `<text y="%d">%s</text>
<rect class="%s" x="%d" y="%d" width="%.0f" height="%d" rx="2"/>
<text x="%.0f" y="%d">%s</text>
`
	baseline := top + barHeight - 3
	length = max(length, 1)
	return fmt.Sprintf(bar, baseline, subjectNames[subject][lang],
		subject, barLeft, top, length, barHeight,
		barLeft+length+8, baseline, html.EscapeString(value))
}
