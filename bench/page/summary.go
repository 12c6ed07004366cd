package main

import (
	"fmt"
	"strings"

	"github.com/dolmen-io/dolmen/bench/measure"
)

// noBetter is the ratio below which the READMEs say that Dolmen is no better. Smaller differences
// are noise.
const noBetter = 1.1

// comparison is a figure that was measured for both etcd and Dolmen.
type comparison struct {
	figure
	title string // needs no heading
	row   *measure.Row
	ratio float64
}

// listComparisons returns all comparisons of the two servers, in the order of the tables.
func (all reports) listComparisons(lang language) (list []comparison) {
	commas := strings.NewReplacer(": ", ", ", "：", "，")
	for _, t := range tables() {
		for _, f := range t.figures {
			row := all.findRow(f)
			if row == nil || f.ofGenerator {
				continue
			}
			if ratio, ok := row.Ratio(f.subject()); ok {
				list = append(list, comparison{f, commas.Replace(t.subject[lang] + f.label[lang]), row, ratio})
			}
		}
	}
	return list
}

// renderSummary returns the figures of a README: the chart, and a line for each comparison in which
// Dolmen is no better than etcd.
func (all reports) renderSummary(lang language) string {
	setup := text{
		"etcd %s and Dolmen did the same work on one machine with %d cores, which also ran the load generator.\n\n" +
			"![Bars that compare Dolmen with etcd](%s)\n",
		"etcd %s 和 Dolmen 在同一台 %d 核机器上执行相同的任务，压测程序也运行在这台机器上。\n\n" +
			"![Dolmen 与 etcd 的对比条形图](%s)\n",
	}
	summary := fmt.Sprintf(setup[lang], all[0].Etcd, all[0].Machine.Cores, chartFiles[lang])

	line := text{"* %s: %s (etcd: %s)\n", "* %s：%s（etcd：%s）\n"}
	var lines string
	for _, c := range all.listComparisons(lang) {
		if c.ratio < noBetter {
			lines += fmt.Sprintf(line[lang], c.title, formatMedian(c.row, c.subject()),
				formatMedian(c.row, measure.Reference))
		}
	}
	if lines == "" {
		return summary
	}
	heading := text{"Dolmen is worse, or about the same, in these measurements:", "在以下测量中，Dolmen 不如 etcd 或与之相当："}
	return summary + "\n" + heading[lang] + "\n\n" + lines
}
