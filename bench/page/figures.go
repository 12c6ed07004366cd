package main

import (
	"fmt"
	"slices"

	"github.com/dolmen-io/dolmen/bench/goals"
)

// figure is a row of a report that is published.
type figure struct {
	group, name string // in the report
	label       string
	// ofGenerator is set if the figure describes the load generator or the machine.
	ofGenerator bool
	// withBackup is set if Dolmen's value is that with a continuous backup.
	withBackup bool
}

// table is a table of docs/performance.md.
type table struct {
	name    string // in its mark
	figures []figure
}

// tables returns the tables of docs/performance.md.
func tables() []table {
	return []table{
		{"kubernetes", slices.Concat(updateFigures("500"), updateFigures("1,500"))},
		{"steady", steadyFigures()},
		{"burst", burstFigures()},
		{"ordinary", ordinaryFigures()},
		{"ordinary-latency", ordinaryLatencyFigures()},
		{"wear", wearFigures()},
		{"variants", variantFigures()},
		{"ladder", ladderFigures()},
		{"waiting", waitingFigures()},
		{"large", largeFigures()},
		{"throughput", throughputFigures()},
		{"cost", costFigures()},
		{"memory", memoryFigures()},
	}
}

// quantity is the name of a row, with its label.
type quantity struct {
	name  string
	label string
}

var (
	totalCPU    = quantity{goals.UpdateTotalCPU, "CPU time of an update"}
	updateCPU   = quantity{goals.UpdateCPU, "the members' CPU time for an update"}
	updateP50   = quantity{"p50 of an update", "p50 of an update"}
	updateP99   = quantity{"p99 of an update", "p99 of an update"}
	eventP99    = quantity{"p99 of an event's delay", "p99 of an event"}
	peak        = quantity{"peak memory of a member", "peak memory of a member"}
	settledPeak = quantity{goals.SettledPeak, "peak memory from a minute after the fill"}
)

// groupFigures returns figures of one group. Their labels begin with a prefix.
func groupFigures(group, prefix string, quantities ...quantity) (all []figure) {
	for _, q := range quantities {
		all = append(all, figure{group: group, name: q.name, label: prefix + q.label})
	}
	return all
}

func updateFigures(rate string) []figure {
	group := "Kubernetes, " + rate + " updates a second"
	prefix := rate + " updates/s: "
	all := groupFigures(group, prefix, totalCPU, updateCPU, updateP50, updateP99, eventP99, peak, settledPeak)
	all = append(all, figure{
		group: group, name: "CPU time of the load generator for an update", ofGenerator: true,
		label: prefix + "the load generator's CPU time for an update",
	})
	return append(all, controlFigures(group, prefix)...)
}

// controlFigures returns the controls of a group's latencies.
func controlFigures(group, prefix string) (all []figure) {
	for _, name := range []string{goals.NullP99, goals.Lateness, goals.Stolen} {
		all = append(all, figure{group: group, name: name, label: prefix + name, ofGenerator: true})
	}
	return all
}

func variantFigures() []figure {
	const group = "Kubernetes, 500 updates a second, "
	return slices.Concat(
		groupFigures(goals.Uncompacted, "no compactions: ",
			totalCPU, updateCPU, updateP99, eventP99, peak, settledPeak),
		controlFigures(goals.Uncompacted, "no compactions: "),
		groupFigures(group+"lists and progress requests", "with reads: ", updateP99,
			quantity{name: "p99 of a progress answer", label: "p99 of a progress answer"},
			quantity{name: "median of a list", label: "p50 of a list"}),
		controlFigures(group+"lists and progress requests", "with reads: "))
}

func steadyFigures() []figure {
	const group = "Kubernetes, 500 updates a second, steady state"
	prefix := "steady state: "
	return append(groupFigures(group, prefix, totalCPU, updateCPU, updateP50, updateP99, eventP99, peak),
		controlFigures(group, prefix)...)
}

func burstFigures() []figure {
	const group = "Kubernetes, a burst"
	all := groupFigures(group, "",
		quantity{"writes", "updates"},
		quantity{"failed writes", "failed updates"},
		quantity{"p50 of an event's delay", "p50 of an event"},
		eventP99,
		quantity{"canceled watches of prompt readers", "canceled watches, of 6"},
		peak,
		quantity{"p99 of a serializable get", "p99 of a serializable get"},
		quantity{"p99 of a linearizable get", "p99 of a linearizable get"},
		quantity{"p99 of a lease's renewal", "p99 of a lease's renewal"},
		quantity{"failed gets, renewals and compactions", "other failed requests"})
	return append(all, controlFigures(group, "")...)
}

// backupFigures returns figures of one group, with the values of Dolmen with a backup.
func backupFigures(group string, quantities ...quantity) []figure {
	all := groupFigures(group, "Dolmen with a backup: ", quantities...)
	for i := range all {
		all[i].withBackup = true
	}
	return all
}

func ordinaryFigures() []figure {
	total := quantity{goals.ClusterTotalCPU, "CPU time in a second"}
	cpu := quantity{goals.ClusterCPU, "the members' CPU time in a second"}
	wakeUps := quantity{goals.WakeUps, "wake-ups of a member's threads"}
	memory := quantity{"memory of a member at the end", "memory of a member"}
	anonymous := quantity{goals.Anonymous, "anonymous memory of a member"}
	pages := quantity{goals.FilePages, "pages of the program and other files"}
	return slices.Concat(
		groupFigures(goals.Ordinary, "", total, cpu, wakeUps, memory, anonymous, pages),
		backupFigures(goals.Ordinary, total, cpu, memory, anonymous),
		groupFigures(goals.Idle, "no clients: ", cpu, wakeUps, anonymous))
}

func ordinaryLatencyFigures() []figure {
	getP50 := quantity{"p50 of a linearizable get", "p50 of a get"}
	return slices.Concat(
		groupFigures(goals.OrdinaryLatency, "", updateP50, updateP99, getP50),
		backupFigures(goals.OrdinaryLatency, updateP50, updateP99),
		controlFigures(goals.OrdinaryLatency, ""))
}

func wearFigures() []figure {
	var all []quantity
	for _, age := range []string{goals.NewMember, goals.OldMember} {
		for _, what := range []string{goals.Written, goals.Flushes} {
			all = append(all, quantity{age + what, age + what})
		}
	}
	return append(groupFigures(goals.Wear, "", all...), backupFigures(goals.Wear, all...)...)
}

func waitingFigures() []figure {
	var puts []quantity
	for _, clients := range []string{"1", "2", "4", "16"} {
		name := "puts, " + clients + " in flight"
		puts = append(puts, quantity{name: name, label: name})
	}
	beside := "beside 500 updates/s: "
	return slices.Concat(groupFigures("waiting clients", "", puts...),
		groupFigures("waiting clients beside 500 updates a second", beside, puts...))
}

func ladderFigures() (all []figure) {
	const group = "Kubernetes, rising rates"
	for _, rate := range []float64{1000, 2000, 4000, 6000, 8000, 12_000, 16_000} {
		number := formatDigits(rate, 3)
		all = append(all, figure{
			group: group, name: fmt.Sprintf("p99 at %.0f updates a second", rate),
			label: "p99 at " + number + " updates/s",
		})
	}
	return append(all,
		figure{group: group, name: "highest rate", label: "highest rate that lasted 2 seconds"},
		figure{
			group: group, name: "load generator's share of the CPUs", ofGenerator: true,
			label: "the load generator's share of the CPUs at the last rate",
		})
}

func largeFigures() []figure {
	return groupFigures("6 GB that no client reads", "",
		quantity{"puts", "puts"},
		quantity{"peak anonymous memory", "peak anonymous memory"},
		quantity{"peak disk space", "peak disk space"},
		quantity{"start after a kill", "start after a kill"})
}

var (
	put   = quantity{"put", "puts"}
	get   = quantity{"linearizable get", "linearizable gets"}
	txn   = quantity{"txn that updates a key", "transactions that update a key"}
	page  = quantity{"page of 500 of all keys", "pages of 500 keys"}
	put3  = quantity{"put, three members", "puts, three members"}
	get3  = quantity{"get, three members", "linearizable gets, three members"}
	watch = quantity{"put to 1,000 watchers", "puts to 1,000 watchers"}
)

func throughputFigures() []figure {
	return groupFigures("requests", "", put, get, txn, page, watch, put3, get3,
		quantity{"put, one at a time", "puts, one at a time"},
		quantity{"put, syncs of 5ms", "puts, if a sync takes 5 ms"})
}

func costFigures() []figure {
	return groupFigures("server's CPU", "CPU time of ", put, get, txn, page, put3, get3)
}

func memoryFigures() []figure {
	return groupFigures(goals.Resident, "memory after 100,000 puts",
		quantity{name: goals.AfterPuts},
		quantity{name: "after 100000 puts, 3 members", label: ", three members"})
}
