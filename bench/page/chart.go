package main

import (
	"fmt"
	"html"
	"strings"

	"github.com/dolmen-io/dolmen/bench/measure"
)

// chartFiles are the paths of the READMEs' chart in the repository.
var chartFiles = text{"docs/performance/chart.svg", "docs/performance/chart.zh-CN.svg"}

// The layout of the chart, in pixels.
const (
	chartWidth  = 720
	chartMargin = 20
	panelHeight = 76 // a title and two bars
	barLeft     = 84 // after the name of the subject
	barHeight   = 16
	longestBar  = 520 // leaves room for its value
)

// chartStyle paints a background, because a page can be dark while the browser prefers light.
const chartStyle = `<style>
  svg { --ground: #ffffff; --edge: #d1d9e0; --ink: #1f2328; --faint: #59636e; --etcd: #9aa4af; --dolmen: #0969da }
  @media (prefers-color-scheme: dark) {
    svg { --ground: #0d1117; --edge: #3d444d; --ink: #f0f6fc; --faint: #9198a1; --etcd: #656c76; --dolmen: #4493f8 }
  }
  text { font: 13px system-ui, sans-serif; fill: var(--ink) }
  .title { font-weight: 600 }
  .faint { fill: var(--faint) }
  .ground { fill: var(--ground); stroke: var(--edge) }
  .etcd { fill: var(--etcd) }
  .dolmen { fill: var(--dolmen) }
</style>
`

// drawChart returns an SVG image that has a panel for each headline that may be shown.
func (all reports) drawChart(lang language) string {
	var panels strings.Builder
	top := chartMargin
	for _, h := range headlines() {
		if row := all.findHeadline(h); row != nil {
			fmt.Fprintf(&panels, "<g transform=\"translate(0 %d)\">\n%s</g>\n", top, drawPanel(h, row, lang))
			top += panelHeight
		}
	}

	const image = `<svg xmlns="http://www.w3.org/2000/svg" width="%[1]d" height="%[2]d" viewBox="0 0 %[1]d %[2]d">
%[3]s<rect class="ground" x="0.5" y="0.5" width="%[4]d" height="%[5]d" rx="6"/>
%[6]s</svg>
`
	return fmt.Sprintf(image, chartWidth, top, chartStyle, chartWidth-1, top-1, panels.String())
}

// drawPanel returns the title and the bars of a headline. Both bars begin at 0, and the longer
// one fills the panel.
func drawPanel(h headline, row *measure.Row, lang language) string {
	better := text{"less is better", "越小越好"}
	if row.HigherIsBetter {
		better = text{"more is better", "越大越好"}
	}
	var panel strings.Builder
	fmt.Fprintf(&panel, `<text class="title" x="%d" y="11">%s</text>`+"\n",
		chartMargin, html.EscapeString(h.title[lang]))
	fmt.Fprintf(&panel, `<text class="faint" x="%d" y="11" text-anchor="end">%s</text>`+"\n",
		chartWidth-chartMargin, better[lang])

	etcd, _ := row.Median(measure.Reference)
	dolmen, _ := row.Median(ours)
	scale := longestBar / max(etcd, dolmen)
	panel.WriteString(drawBar("etcd", 20, etcd*scale, formatMedian(row, measure.Reference)))
	panel.WriteString(drawBar("Dolmen", 24+barHeight, dolmen*scale, formatMedian(row, ours)))
	return panel.String()
}

// drawBar returns a bar between the name of its subject and its value.
func drawBar(name string, top int, length float64, value string) string {
	const bar = `<text class="faint" x="%d" y="%d">%s</text>
<rect class="%s" x="%d" y="%d" width="%.0f" height="%d" rx="2"/>
<text x="%.0f" y="%d">%s</text>
`
	baseline := top + barHeight - 3
	length = max(length, 1)
	return fmt.Sprintf(bar, chartMargin, baseline, name,
		strings.ToLower(name), barLeft, top, length, barHeight,
		barLeft+length+8, baseline, html.EscapeString(value))
}
