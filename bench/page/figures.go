package main

import (
	"fmt"
	"slices"

	"github.com/dolmen-io/dolmen/bench/goals"
)

type language int

const (
	english language = iota
	chinese
)

// text has the same words in each language. Both must have the same numbers.
type text [2]string

// figure is a row of a report that is published.
type figure struct {
	group, name string // in the report
	label       text
	// ofGenerator is set if the figure describes the load generator or the machine.
	ofGenerator bool
	// withBackup is set if Dolmen's value is that with a continuous backup.
	withBackup bool
}

// table is a table of docs/performance.md.
type table struct {
	name string // in its mark
	// subject precedes the labels in the READMEs, which lack the page's headings.
	subject text
	figures []figure
}

// tables returns what the pages show, in the order of the READMEs.
func tables() []table {
	kubernetes := text{"Kubernetes, ", "Kubernetes，"}
	return []table{
		{"kubernetes", kubernetes, slices.Concat(updateFigures("500"), updateFigures("1,500"))},
		{"steady", text{"Kubernetes, 500 updates/s, ", "Kubernetes，每秒 500 次更新，"}, steadyFigures()},
		{"burst", text{"Kubernetes, a burst: ", "Kubernetes，突发写入："}, burstFigures()},
		{"ordinary", text{"Kubernetes, 30 nodes: ", "Kubernetes，30 个节点："}, ordinaryFigures()},
		{"ordinary-latency", text{"Kubernetes, 30 nodes: ", "Kubernetes，30 个节点："}, ordinaryLatencyFigures()},
		{"wear", text{"Wear of the disk, ", "磁盘磨损，"}, wearFigures()},
		{"variants", kubernetes, variantFigures()},
		{"ladder", kubernetes, ladderFigures()},
		{"waiting", text{"Three members: ", "三个成员："}, waitingFigures()},
		{"large", text{"6 GB of objects: ", "6 GB 对象："}, largeFigures()},
		{"throughput", text{"Full load: ", "满负载："}, throughputFigures()},
		{"cost", text{"Full load: ", "满负载："}, costFigures()},
		{"memory", text{"Full load: ", "满负载："}, memoryFigures()},
	}
}

// quantity is the name of a row, with its label.
type quantity struct {
	name  string
	label text
}

var (
	updateCPU = quantity{"CPU time of all members for an update", text{"CPU time of an update", "每次更新的 CPU 时间"}}
	updateP50 = quantity{"p50 of an update", text{"p50 of an update", "更新延迟的 p50"}}
	updateP99 = quantity{"p99 of an update", text{"p99 of an update", "更新延迟的 p99"}}
	eventP99  = quantity{"p99 of an event's delay", text{"p99 of an event", "事件延迟的 p99"}}
	peak      = quantity{"peak memory of a member", text{"peak memory of a member", "单个成员的内存峰值"}}
)

// groupFigures returns figures of one group. Their labels begin with a prefix.
func groupFigures(group string, prefix text, quantities ...quantity) (all []figure) {
	for _, q := range quantities {
		all = append(all, figure{
			group: group, name: q.name,
			label: text{prefix[english] + q.label[english], prefix[chinese] + q.label[chinese]},
		})
	}
	return all
}

func updateFigures(rate string) []figure {
	group := "Kubernetes, " + rate + " updates a second"
	prefix := text{rate + " updates/s: ", "每秒 " + rate + " 次更新："}
	all := append(groupFigures(group, prefix, updateCPU, updateP50, updateP99, eventP99, peak), figure{
		group: group, name: "CPU time of the load generator for an update", ofGenerator: true,
		label: text{prefix[english] + "the load generator's CPU time for an update"},
	})
	return append(all, controlFigures(group, prefix[english])...)
}

// controlFigures returns the controls of a group's latencies.
func controlFigures(group, prefix string) (all []figure) {
	for _, name := range []string{goals.NullP99, goals.Lateness, goals.Stolen} {
		all = append(all, figure{group: group, name: name, label: text{prefix + name}, ofGenerator: true})
	}
	return all
}

func variantFigures() []figure {
	const group = "Kubernetes, 500 updates a second, "
	return slices.Concat(
		groupFigures(group+"no compactions", text{"no compactions: ", "不压缩历史版本："},
			updateCPU, updateP99, eventP99, peak),
		controlFigures(group+"no compactions", "no compactions: "),
		groupFigures(group+"lists and progress requests", text{"with reads: ", "同时读取："}, updateP99,
			quantity{name: "p99 of a progress answer", label: text{"p99 of a progress answer", "进度响应延迟的 p99"}},
			quantity{name: "median of a list", label: text{"p50 of a list", "列表耗时的 p50"}}),
		controlFigures(group+"lists and progress requests", "with reads: "))
}

func steadyFigures() []figure {
	const group = "Kubernetes, 500 updates a second, steady state"
	prefix := text{"steady state: ", "稳态："}
	return append(groupFigures(group, prefix, updateCPU, updateP50, updateP99, eventP99, peak),
		controlFigures(group, prefix[english])...)
}

func burstFigures() []figure {
	const group = "Kubernetes, a burst"
	all := groupFigures(group, text{},
		quantity{"writes", text{"updates", "更新"}},
		quantity{"failed writes", text{"failed updates", "失败的更新"}},
		quantity{"p50 of an event's delay", text{"p50 of an event", "事件延迟的 p50"}},
		eventP99,
		quantity{"canceled watches of prompt readers", text{"canceled watches, of 6", "被取消的监听（共 6 个）"}},
		peak,
		quantity{"p99 of a serializable get", text{"p99 of a serializable get", "串行化读延迟的 p99"}},
		quantity{"p99 of a linearizable get", text{"p99 of a linearizable get", "线性一致性读延迟的 p99"}},
		quantity{"p99 of a lease's renewal", text{"p99 of a lease's renewal", "租约续期延迟的 p99"}},
		quantity{"failed gets, renewals and compactions", text{"other failed requests", "其他失败的请求"}})
	return append(all, controlFigures(group, "")...)
}

// backupFigures returns figures of one group, with the values of Dolmen with a backup.
func backupFigures(group string, quantities ...quantity) []figure {
	all := groupFigures(group, text{"Dolmen with a backup: ", "Dolmen 启用备份："}, quantities...)
	for i := range all {
		all[i].withBackup = true
	}
	return all
}

func ordinaryFigures() []figure {
	cpu := quantity{goals.ClusterCPU, text{"CPU time in a second", "每秒的 CPU 时间"}}
	wakeUps := quantity{goals.WakeUps, text{"wake-ups of a member's threads", "单个成员的线程唤醒次数"}}
	memory := quantity{"memory of a member at the end", text{"memory of a member", "单个成员的内存"}}
	anonymous := quantity{goals.Anonymous, text{"anonymous memory of a member", "单个成员的匿名内存"}}
	pages := quantity{goals.FilePages, text{"pages of the program and other files", "程序及其他文件的内存页"}}
	return slices.Concat(
		groupFigures(goals.Ordinary, text{}, cpu, wakeUps, memory, anonymous, pages),
		backupFigures(goals.Ordinary, cpu, memory, anonymous),
		groupFigures(goals.Idle, text{"no clients: ", "无客户端："}, cpu, wakeUps, anonymous))
}

func ordinaryLatencyFigures() []figure {
	getP50 := quantity{"p50 of a linearizable get", text{"p50 of a get", "读延迟的 p50"}}
	return slices.Concat(
		groupFigures(goals.OrdinaryLatency, text{}, updateP50, updateP99, getP50),
		backupFigures(goals.OrdinaryLatency, updateP50, updateP99),
		controlFigures(goals.OrdinaryLatency, ""))
}

func wearFigures() []figure {
	var all []quantity
	for _, age := range []text{{goals.NewMember, "新成员："}, {goals.OldMember, "写满多个日志段后："}} {
		for _, what := range []text{{goals.Written, "每次写入的磁盘写入量"}, {goals.Flushes, "每次写入的刷盘次数"}} {
			name := age[english] + what[english]
			all = append(all, quantity{name, text{name, age[chinese] + what[chinese]}})
		}
	}
	return append(groupFigures(goals.Wear, text{}, all...), backupFigures(goals.Wear, all...)...)
}

func waitingFigures() []figure {
	var puts []quantity
	for _, clients := range []string{"1", "2", "4", "16"} {
		name := "puts, " + clients + " in flight"
		puts = append(puts, quantity{name: name, label: text{name, "写入（并发数 " + clients + "）"}})
	}
	beside := text{"beside 500 updates/s: ", "同时每秒 500 次更新："}
	return slices.Concat(groupFigures("waiting clients", text{}, puts...),
		groupFigures("waiting clients beside 500 updates a second", beside, puts...))
}

func ladderFigures() (all []figure) {
	const group = "Kubernetes, rising rates"
	for _, rate := range []float64{1000, 2000, 4000, 6000, 8000, 12_000, 16_000} {
		number := formatDigits(rate, 3)
		all = append(all, figure{
			group: group, name: fmt.Sprintf("p99 at %.0f updates a second", rate),
			label: text{"p99 at " + number + " updates/s", "每秒 " + number + " 次更新时延迟的 p99"},
		})
	}
	return append(all,
		figure{group: group, name: "highest rate", label: text{"highest sustained rate", "可持续的最高更新速率"}},
		figure{
			group: group, name: "load generator's share of the CPUs", ofGenerator: true,
			label: text{"the load generator's share of the CPUs at the last rate"},
		})
}

func largeFigures() []figure {
	return groupFigures("6 GB that no client reads", text{},
		quantity{"puts", text{"puts", "写入"}},
		quantity{"peak anonymous memory", text{"peak anonymous memory", "匿名内存峰值"}},
		quantity{"peak disk space", text{"peak disk space", "磁盘占用峰值"}},
		quantity{"start after a kill", text{"start after a kill", "强制终止后的启动耗时"}})
}

var (
	put   = quantity{"put", text{"puts", "写入"}}
	get   = quantity{"linearizable get", text{"linearizable gets", "线性一致性读"}}
	txn   = quantity{"txn that updates a key", text{"transactions that update a key", "更新单个键的事务"}}
	page  = quantity{"page of 500 of all keys", text{"pages of 500 keys", "分页读取（每页 500 个键）"}}
	put3  = quantity{"put, three members", text{"puts, three members", "写入（三个成员）"}}
	get3  = quantity{"get, three members", text{"linearizable gets, three members", "线性一致性读（三个成员）"}}
	watch = quantity{"put to 1,000 watchers", text{"puts to 1,000 watchers", "写入并通知 1,000 个监听者"}}
)

func throughputFigures() []figure {
	return groupFigures("requests", text{}, put, get, txn, page, watch, put3, get3,
		quantity{"put, one at a time", text{"puts, one at a time", "逐个写入"}},
		quantity{"put, syncs of 5ms", text{"puts, if a sync takes 5 ms", "写入（每次同步耗时 5 ms）"}})
}

func costFigures() []figure {
	return groupFigures("server's CPU", text{"CPU time of ", "CPU 时间，"}, put, get, txn, page, put3, get3)
}

func memoryFigures() []figure {
	return groupFigures("resident memory", text{"memory after 100,000 puts", "100,000 次写入后的内存"},
		quantity{name: "after 100000 puts"},
		quantity{name: "after 100000 puts, 3 members", label: text{", three members", "（三个成员）"}})
}
