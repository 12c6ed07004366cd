// Package plot draws the ratios of a benchmark report as SVG. It has a bar for each scenario and
// subject, on a logarithmic axis. If the report has groups in Columns, there is a bar for each of
// these groups.
package plot

import (
	"fmt"
	"html"
	"math"
	"strings"

	"github.com/dolmen-io/dolmen/bench/measure"
)

// Sizes in pixels.
const (
	labelWidth = 330
	barsWidth  = 520
	valueWidth = 60
	barHeight  = 9
	rowGap     = 7
	headHeight = 64
	groupGap   = 26
)

// colours has the colours of the subjects, which colour-blind readers can distinguish (Okabe and
// Ito's palette).
var colours = [...]string{"#0072b2", "#e69f00", "#009e73", "#cc79a7"}

// line is a scenario with its ratios; 0 means that there is none.
type line struct {
	group, name string
	ratios      []float64
}

// plotLines returns the lines of the plot, and the names of their bars for the legend.
func plotLines(r *measure.Report) (legend []string, all []line) {
	if len(r.Columns) > 0 {
		return columnLines(r)
	}
	for _, row := range r.Rows {
		l := line{group: row.Group, name: row.Name}
		for _, subject := range r.ComparedSubjects() {
			ratio, _ := row.Ratio(subject)
			l.ratios = append(l.ratios, ratio)
		}
		all = append(all, l)
	}
	return r.ComparedSubjects(), all
}

// columnLines is plotLines for a report with Columns. For each compared subject it returns one line
// for each row name. A line has one bar for each column with ratios, and the legend names these
// columns.
func columnLines(r *measure.Report) (legend []string, all []line) {
	for _, column := range r.Columns {
		if column.Ratio {
			legend = append(legend, column.Group)
		}
	}
	for _, subject := range r.ComparedSubjects() {
		for _, name := range r.ColumnRowNames() {
			l := line{group: subject, name: name, ratios: make([]float64, len(legend))}
			for i, group := range legend {
				if row := r.FindRow(group, name); row != nil {
					l.ratios[i], _ = row.Ratio(subject)
				}
			}
			all = append(all, l)
		}
	}
	return legend, all
}

// drawing is a plot that is being drawn.
type drawing struct {
	b      strings.Builder
	legend []string
	// low and high are the ends of the axis, both powers of ten.
	low, high float64
	y         int
}

// DrawRatios returns the plot of a report's ratios as SVG.
func DrawRatios(r *measure.Report) string {
	legend, all := plotLines(r)
	d := &drawing{legend: legend, y: headHeight}
	d.low, d.high = axisEnds(all)
	group := ""
	for _, l := range all {
		if l.group != group {
			group = l.group
			d.y += groupGap
			d.drawText(4, d.y-6, `font-weight="bold"`, group)
		}
		d.drawLine(l)
	}
	bottom := d.y
	var out strings.Builder
	fmt.Fprintf(&out,
		`<svg xmlns="http://www.w3.org/2000/svg" width="%d" height="%d" font-family="sans-serif" font-size="12">`+"\n",
		labelWidth+barsWidth+valueWidth, bottom+12)
	out.WriteString(`<rect width="100%" height="100%" fill="white"/>` + "\n")
	body := d.b.String()
	d.b.Reset()
	d.drawHeader(r.Title, bottom)
	out.WriteString(d.b.String() + body + "</svg>\n")
	return out.String()
}

// axisEnds returns the ends of the axis: powers of ten that enclose all ratios and 1.
func axisEnds(all []line) (low, high float64) {
	low, high = 0.1, 10
	for _, l := range all {
		for _, ratio := range l.ratios {
			if ratio > 0 {
				low = min(low, math.Pow(10, math.Floor(math.Log10(ratio))))
				high = max(high, math.Pow(10, math.Ceil(math.Log10(ratio))))
			}
		}
	}
	return low, high
}

// ratioPosition returns the horizontal position of a ratio.
func (d *drawing) ratioPosition(ratio float64) float64 {
	at := (math.Log10(ratio) - math.Log10(d.low)) / (math.Log10(d.high) - math.Log10(d.low))
	return labelWidth + barsWidth*at
}

// drawHeader draws the title, the legend and the axis.
func (d *drawing) drawHeader(title string, bottom int) {
	d.drawText(4, 18, `font-weight="bold" font-size="14"`, title+": how many times better than "+measure.Reference)
	x := labelWidth
	for i, name := range d.legend {
		fmt.Fprintf(&d.b, `<rect x="%d" y="28" width="12" height="12" fill="%s"/>`+"\n", x, colours[i%len(colours)])
		d.drawText(x+17, 38, "", name)
		x += max(110, 30+7*len(name))
	}
	for at := d.low; at <= d.high*1.001; at *= 10 {
		line := "#ddd"
		if math.Abs(math.Log10(at)) < 0.01 {
			line = "#333"
		}
		fmt.Fprintf(&d.b, `<line x1="%.1f" y1="%d" x2="%.1f" y2="%d" stroke="%s"/>`+"\n", d.ratioPosition(at),
			headHeight, d.ratioPosition(at), bottom, line)
		d.drawText(int(d.ratioPosition(at)), headHeight-6, `text-anchor="middle" fill="#555"`,
			fmt.Sprintf("%g", math.Round(at*1e6)/1e6))
	}
}

func (d *drawing) drawLine(l line) {
	height := barHeight * len(d.legend)
	d.drawText(labelWidth-8, d.y+height/2+4, `text-anchor="end"`, l.name)
	for i, ratio := range l.ratios {
		if ratio <= 0 {
			continue
		}
		from, to := d.ratioPosition(1), d.ratioPosition(ratio)
		y := d.y + barHeight*i
		fmt.Fprintf(&d.b, `<rect x="%.1f" y="%d" width="%.1f" height="%d" fill="%s"/>`+"\n",
			min(from, to), y, max(math.Abs(to-from), 1), barHeight-1, colours[i%len(colours)])
		d.drawText(int(max(from, to))+4, y+barHeight-1, `font-size="9"`, measure.FormatNumber(ratio))
	}
	d.y += height + rowGap
}

func (d *drawing) drawText(x, y int, attributes, text string) {
	if attributes != "" {
		attributes = " " + attributes
	}
	fmt.Fprintf(&d.b, `<text x="%d" y="%d"%s>%s</text>`+"\n", x, y, attributes, html.EscapeString(text))
}
