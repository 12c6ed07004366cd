package main

import (
	"cmp"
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

// overview are the rows of docs/performance.md. Failover, CPU time and memory each have several
// conditions, so that the best one never stands alone. The latencies under frequent compactions are
// left out: they show that etcd has saturated a small machine, and differ widely between machines.
var overview = []figure{
	{killedLeader, pause, "pause of writes when the leader is killed"},
	{frozenLeader, pause, "pause of writes when the leader's machine freezes"},
	{goals.Rented, goals.SlowDiskPut, "median put at a follower whose disk takes 200 ms"},
	{fullLoad, put3, "puts of 256 bytes at full load"},
	{fullLoad, get3, "linearizable gets at full load"},
	{fullLoad, "put, one at a time", "puts at a single member, one at a time"},
	{goals.Ordinary, goals.ClusterTotalCPU, "Kubernetes, 5 updates/s: CPU time per second"},
	{goals.Ordinary, finalMemory, "Kubernetes, 5 updates/s: memory of a member"},
	{goals.OrdinaryLatency, goals.UpdateP99, "Kubernetes, 75 updates/s: p99 of an update"},
	{goals.Uncompacted, goals.UpdateTotalCPU, "Kubernetes, 500 updates/s: CPU time per update"},
	{goals.Uncompacted, goals.SettledPeak, "Kubernetes, 500 updates/s: peak memory of a member"},
	{goals.Resident, pacedPuts, "memory of all members after 100,000 small puts"},
}

// renderOverview returns the table of docs/performance.md, below a sentence about its machine. It
// fails unless all rows were measured on the same processor and kernel.
func (all reports) renderOverview() (string, error) {
	var first *measure.Report
	for _, f := range overview {
		r := all.findReport(f)
		if first = cmp.Or(first, r); r != nil && describePlatform(r) != describePlatform(first) {
			return "", fmt.Errorf("the parts %s and %s are from different machines: measure both again",
				first.Title, r.Title)
		}
	}
	if first == nil {
		return notMeasured, nil
	}

	const setup = "The table compares Dolmen with etcd %s, on one machine with %d cores (%s).\n" +
		"Each cluster has three members, unless the row says otherwise.\n\n"
	return fmt.Sprintf(setup, first.Etcd, first.Machine.Cores, describePlatform(first)) +
		all.renderRows(overview, plainHeader, ours), nil
}

// reasonRounds is the least number of rounds behind a figure of the READMEs. The median of fewer
// rounds does not withstand one disturbed round.
const reasonRounds = 3

// hasEnoughRounds reports whether the READMEs may show a row. The put on a slow disk needs only one
// round: it is already a median, and shows whether a put waits for an imposed delay. So do the 50
// lists at kube-apiserver.
func hasEnoughRounds(row *measure.Row) bool {
	rounds := min(len(row.Values[ours]), len(row.Values[measure.Reference]))
	return rounds >= reasonRounds || (rounds > 0 && (row.Name == goals.SlowDiskPut || row.Name == createAndList))
}

// reason is a row of docs/performance.md with which the READMEs begin. Its text has places for
// Dolmen's value and for etcd's, and may have versionPlace.
type reason struct {
	figure
	words text
}

// versionPlace stands for the version of Kubernetes that was measured.
const versionPlace = "{version}"

// reasons returns the reasons, the strongest first.
func reasons() []reason {
	return []reason{
		{figure{group: killedLeader, name: pause}, text{
			"**Fast failover.** When the leader's process dies, writes pause for %s instead of %s. If the leader's\n" +
				"  whole machine fails, writes still pause for the election timeout.",
			"**快速故障切换。** 领导者进程终止时，写入只暂停 %s，而 etcd 为 %s。领导者所在的整台机器失效时，仍需等待选举超时。",
		}},
		{figure{group: apiServer, name: createAndList}, text{
			"**Kubernetes waits less for consistent reads.** Through kube-apiserver {version}, creating a ConfigMap and then\n" +
				"  listing the pods, 50 times, takes %s instead of %s. [Many other jobs](docs/performance.md#kubernetes) take as long as on etcd.",
			"**Kubernetes 的一致性读取等待更少。** 通过 kube-apiserver {version} 创建一个 ConfigMap 后列出 Pod，重复 50 次只需 %s，" +
				"而 etcd 为 %s。[许多其他操作](docs/performance.md#kubernetes)的耗时与 etcd 相同。",
		}},
		{figure{group: goals.Rented, name: goals.SlowDiskPut}, text{
			"**A follower's slow disk does not stall its clients.** At a follower whose disk needs 200 ms per operation,\n" +
				"  the median put takes %s instead of %s, provided that the other two members have sound disks.",
			"**跟随者的慢磁盘不会拖住它的客户端。** 某个跟随者的磁盘每次操作需要 200 ms 时，只要另外两个成员的磁盘正常，" +
				"经它写入的延迟中位数就只有 %s，而 etcd 为 %s。",
		}},
		{figure{group: fullLoad, name: put3}, text{
			"**More throughput from the same machines.** With many concurrent clients, three members handle small puts\n" +
				"  at a peak rate of %s instead of %s.",
			"**同样的机器，更高的吞吐。** 在大量客户端并发写入小值时，三个成员的峰值速率为 %s，而 etcd 为 %s。",
		}},
	}
}

// renderReasons returns the list of the reasons that were measured.
func (all reports) renderReasons(lang language) string {
	var items []string
	for _, r := range reasons() {
		if row := all.findRow(r.figure); row != nil && hasEnoughRounds(row) {
			dolmen, etcd := formatMedian(row, ours), formatMedian(row, measure.Reference)
			words := strings.ReplaceAll(r.words[lang], versionPlace, all.findReport(r.figure).Kubernetes)
			items = append(items, fmt.Sprintf("* "+words+"\n", dolmen, etcd))
		}
	}
	return strings.Join(items, "")
}
