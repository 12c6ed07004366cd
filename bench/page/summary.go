package main

import (
	"fmt"
	"strings"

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

// hasEnoughRounds reports whether the READMEs may show a subject's figure in a row. Two kinds of
// row need only one round. Wear is a count over 100 minutes, which other programs do not disturb.
// The put on a slow disk is already a median, and shows whether a put waits for an imposed delay.
func hasEnoughRounds(row *measure.Row, subject string) bool {
	rounds := len(row.Values[subject])
	return rounds >= headlineRounds || rounds > 0 && (row.Group == goals.Wear || row.Name == goals.SlowDiskPut)
}

// headline is a row of a report that the READMEs show.
type headline struct {
	group, name string
	title       text // the quantity
	condition   text
}

// headlines returns the figures of the READMEs' chart, two for each of its lines. Failover, CPU
// time, memory and disk writes each have two conditions, so that the better one never stands alone.
// The latencies under frequent compactions are left out: they show that etcd has saturated a small
// machine, and differ widely between machines.
func headlines() []headline {
	failover := text{"Failover: pause of writes", "故障切换：写入暂停时间"}
	written := text{"Disk writes of a member in a day", "单个成员每天的磁盘写入量"}
	return []headline{
		{
			killedLeader, pause,
			failover,
			text{"The leader's process is killed", "领导者进程被强制终止"},
		},
		{
			frozenLeader, pause,
			failover,
			text{"The leader freezes, like a lost machine", "领导者冻结，相当于整台机器失效"},
		},
		{
			goals.Ordinary, goals.ClusterTotalCPU,
			text{"CPU time per second", "每秒的 CPU 时间"},
			text{"3 members, 5 updates/s", "3 个成员，每秒 5 次更新"},
		},
		{
			goals.Kubernetes500, goals.UpdateTotalCPU,
			text{"CPU time per update", "每次更新的 CPU 时间"},
			text{"3 members, 500 updates/s, compacted every 10 s", "3 个成员，每秒 500 次更新，每 10 秒压缩"},
		},
		{
			goals.Ordinary, finalMemory,
			text{"Memory of a member", "单个成员的内存"},
			text{"3 members, 5 updates/s", "3 个成员，每秒 5 次更新"},
		},
		{
			goals.Kubernetes500, goals.SettledPeak,
			text{"Peak memory of a member", "单个成员的内存峰值"},
			text{"3 members, 500 updates/s, compacted every 10 s", "3 个成员，每秒 500 次更新，每 10 秒压缩"},
		},
		{
			goals.Wear, goals.SmallStore + goals.Written,
			written,
			text{"An aged store of 16 MB, 5 updates/s", "长期运行的 16 MB 存储，每秒 5 次更新"},
		},
		{
			goals.Wear, goals.LargeStore + goals.Written,
			written,
			text{"An aged store of 1 GB, 10 updates/s", "长期运行的 1 GB 存储，每秒 10 次更新"},
		},
		{
			goals.OrdinaryLatency, goals.UpdateP99,
			text{"Latency of an update, p99", "更新延迟的 p99"},
			text{"3 members, 75 updates/s", "3 个成员，每秒 75 次更新"},
		},
		{
			fullLoad, put3,
			text{"Puts of 256 bytes", "256 字节的写入"},
			text{"3 members, full load for 1 s, no TLS", "3 个成员，满负载 1 秒，未启用 TLS"},
		},
	}
}

// findHeadline returns the row of a headline, or nil if a server has too few rounds in it.
func (all reports) findHeadline(h headline) *measure.Row {
	row := all.findRow(figure{group: h.group, name: h.name})
	if row == nil || !hasEnoughRounds(row, measure.Reference) || !hasEnoughRounds(row, ours) {
		return nil
	}
	return row
}

// renderSummary returns the figures of a README: the method in short, and the chart.
func (all reports) renderSummary(lang language) string {
	summary := text{
		"In each comparison, etcd %s and Dolmen did the same work on the same machine, which had %d cores\n" +
			"and also ran the load generator. The processor differs between comparisons.\n" +
			"In the chart below, disk writes were counted for 100 minutes at a single member, after many updates\n" +
			"and compactions. Every other bar shows three members with a new store, and is the\n" +
			"median of %d rounds or more.\n\n" +
			"![Bars that compare Dolmen with etcd](%s)\n",
		"在每项对比中，etcd %s 和 Dolmen 都在同一台 %d 核机器上执行相同的任务，压测程序也运行在这台机器上。\n" +
			"不同对比所用的处理器不尽相同。\n" +
			"磁盘写入量来自存储已长期运行的单个成员，统计时长为 100 分钟。\n" +
			"其余每个数值都来自使用新存储的三个成员，是至少 %d 轮测量的中位数。\n\n" +
			"![Dolmen 与 etcd 的对比条形图](%s)\n",
	}
	return fmt.Sprintf(summary[lang], all[0].Etcd, all[0].Machine.Cores, headlineRounds, chartFiles[lang])
}

// reason is a figure with which the READMEs begin. Its text has places for Dolmen's value and for
// etcd's.
type reason struct {
	headline
	words text
}

// shownReasons is the number of reasons in a README.
const shownReasons = 3

// reasons returns the candidates, the strongest first.
func reasons() []reason {
	return []reason{
		{headline{group: killedLeader, name: pause}, text{
			"**Fast failover.** When the leader's process dies, writes pause for %s instead of %s. If the leader's\n" +
				"  whole machine fails, writes still pause for the election timeout.",
			"**快速故障切换。** 领导者进程终止时，写入只暂停 %s，而 etcd 为 %s。领导者所在的整台机器失效时，仍需等待选举超时。",
		}},
		{headline{group: goals.Rented, name: goals.SlowDiskPut}, text{
			"**A follower's slow disk does not stall its clients.** At a follower whose disk needs 200 ms per operation,\n" +
				"  the median put takes %s instead of %s, provided that the other two members have sound disks.",
			"**跟随者的慢磁盘不会拖住它的客户端。** 某个跟随者的磁盘每次操作需要 200 ms 时，只要另外两个成员的磁盘正常，" +
				"经它写入的延迟中位数就只有 %s，而 etcd 为 %s。",
		}},
		{headline{group: fullLoad, name: put3}, text{
			"**More throughput from the same machines.** With many concurrent clients, three members handle small puts\n" +
				"  at a peak rate of %s instead of %s.",
			"**同样的机器，更高的吞吐。** 在大量客户端并发写入小值时，三个成员的峰值速率为 %s，而 etcd 为 %s。",
		}},
		{headline{group: goals.Wear, name: goals.SmallStore + goals.Written}, text{
			"**Less disk wear.** At 5 updates a second and without a backup, a member writes %s a day\n" +
				"  instead of %s.",
			"**磁盘磨损更少。** 每秒 5 次更新且未启用备份时，一个成员每天写入 %s，而 etcd 为 %s。",
		}},
	}
}

// renderReasons returns the list of the strongest reasons that were measured.
func (all reports) renderReasons(lang language) string {
	var items []string
	for _, r := range reasons() {
		if row := all.findHeadline(r.headline); row != nil && len(items) < shownReasons {
			dolmen, etcd := formatMedian(row, ours), formatMedian(row, measure.Reference)
			items = append(items, fmt.Sprintf("* "+r.words[lang]+"\n", dolmen, etcd))
		}
	}
	return strings.Join(items, "")
}
