package main

import (
	"fmt"

	"github.com/dolmen-io/dolmen/bench/goals"
	"github.com/dolmen-io/dolmen/bench/measure"
)

type language int

const (
	english language = iota
	chinese
)

// text has the same words in each language. Both must have the same numbers.
type text [2]string

// headlineRounds is the least number of rounds behind a figure of the READMEs. The median of fewer
// rounds does not withstand one disturbed round.
const headlineRounds = 3

// headline is a row of a report that the READMEs show.
type headline struct {
	group, name string
	title       text // names the condition and the quantity
}

// headlines returns the figures of the READMEs' chart, beginning with those of an ordinary cluster.
// The latencies under frequent compactions are left out: they show that etcd has saturated a small
// machine, and differ widely between machines.
func headlines() []headline {
	return []headline{
		{goals.Wear, goals.OldMember + goals.Written, text{
			"One member, 5 puts of 2 KB a second: bytes written to disk for a put",
			"单个成员，每秒 5 次 2 KB 的写入：每次写入的磁盘写入量",
		}},
		{goals.OrdinaryLatency, goals.UpdateP99, text{
			"Kubernetes, 30 nodes, 75 updates a second: p99 of an update",
			"Kubernetes，30 个节点，每秒 75 次更新：更新延迟的 p99",
		}},
		{goals.Ordinary, goals.ClusterTotalCPU, text{
			"Kubernetes, 30 nodes, 5 updates a second, no backup: CPU time in a second",
			"Kubernetes，30 个节点，每秒 5 次更新，未启用备份：每秒的 CPU 时间",
		}},
		{goals.Kubernetes500, goals.UpdateTotalCPU, text{
			"Kubernetes, 500 updates a second, compacted every 10 s: CPU time of an update",
			"Kubernetes，每秒 500 次更新，每 10 秒压缩一次：每次更新的 CPU 时间",
		}},
		{"requests", put3.name, text{
			"Three members, full load for a second, no TLS: puts of 256 bytes",
			"三个成员，满负载运行一秒，未启用 TLS：256 字节的写入",
		}},
	}
}

// findHeadline returns the row of a headline, or nil if a server has too few rounds in it.
func (all reports) findHeadline(h headline) *measure.Row {
	row := all.findRow(figure{group: h.group, name: h.name})
	if row == nil || min(len(row.Values[measure.Reference]), len(row.Values[ours])) < headlineRounds {
		return nil
	}
	return row
}

// renderSummary returns the figures of a README: the method in short, and the chart.
func (all reports) renderSummary(lang language) string {
	summary := text{
		"etcd %s and Dolmen did the same work on one machine with %d cores, which also ran the load generator.\n" +
			"Each bar is the median of %d rounds or more.\n\n" +
			"![Bars that compare Dolmen with etcd](%s)\n",
		"etcd %s 和 Dolmen 在同一台 %d 核机器上执行相同的任务，压测程序也运行在这台机器上。\n" +
			"每个数值都是至少 %d 轮测量的中位数。\n\n" +
			"![Dolmen 与 etcd 的对比条形图](%s)\n",
	}
	return fmt.Sprintf(summary[lang], all[0].Etcd, all[0].Machine.Cores, headlineRounds, chartFiles[lang])
}
