// Package goals judges measurements against Dolmen's goals for latency and for costs. The
// benchmarks print its table.
package goals

import (
	"fmt"
	"math"
	"slices"
	"strings"

	"github.com/dolmen-io/dolmen/bench/measure"
)

// The subjects besides measure.Reference.
const (
	Dolmen     = "dolmen"
	WithBackup = "dolmen-backup"
	Null       = "null"
	// Uncollected is Dolmen with GOGC=off.
	Uncollected = "dolmen-nogc"
	// OnMemory and OnRocksDB are Dolmen with the other storage engines.
	OnMemory  = "dolmen-memory"
	OnRocksDB = "dolmen-rocksdb"
)

// The groups of a report that have goals.
const (
	PutsOnTmpfs     = "15,000 puts a second, tmpfs"
	PutsOnDisk      = "15,000 puts a second"
	Gets            = "80,000 gets a second"
	Ordinary        = "Kubernetes, an ordinary cluster"
	OrdinaryLatency = "Kubernetes, latencies of an ordinary cluster"
	Idle            = "Kubernetes, no clients"
	Wear            = "wear of the disk by an aged store"
	Aging           = "costs of size and age"
	Restarts        = "three members with 2 GB"
	Kubernetes500   = "Kubernetes, 500 updates a second"
	Uncompacted     = "Kubernetes, 500 updates a second, no compactions"
	SmallHeap       = "a heap of 100,000 keys"
	LargeHeap       = "a heap of a million keys"
	// Resident has the memory after a number of puts that is the same for all subjects. Elsewhere a
	// faster one has made more.
	Resident = "resident memory"
	// ToNewKeys follows the number of puts in the names of its rows whose store was empty before.
	ToNewKeys = " to new keys"
	// WithoutFiles ends the names of its rows that count only anonymous memory.
	WithoutFiles = ", without mapped files"
)

// The names of figures.
const (
	P99        = "p99"
	UpdateP50  = "p50 of an update"
	UpdateP99  = "p99 of an update"
	EventP50   = "p50 of an event's delay"
	EventP99   = "p99 of an event's delay"
	UpdateCPU  = "CPU time of all members for an update"
	ClusterCPU = "CPU time of all members in a second"
	WakeUps    = "wake-ups of a member's threads"

	// The CPU time of the members and of the kernel's threads together.
	UpdateTotalCPU  = "CPU time with the kernel's threads for an update"
	ClusterTotalCPU = "CPU time with the kernel's threads in a second"

	// These names contain their conditions, so a shortened run has no row among the goals.
	SettledPeak = "peak memory of a member from 60 s after the fill"
	AfterPuts   = "after 100000 puts"

	Anonymous       = "anonymous memory of a member"
	AnonymousAtRest = "anonymous memory at rest"
	FilePages       = "pages of the program and other files"

	CollectionCPU   = "CPU time of a collection"
	MemoryAtRest    = "memory at rest"
	MemoryUnderPuts = "peak memory at 1,000 puts a second"

	// The controls of a latency.
	Lateness = "p99 of the load generator's lateness"
	Stolen   = "stolen time in a second"
	NullP99  = "p99 of the null server meanwhile"
	Requests = "requests in a run"
	Duration = "duration of a run"

	// A figure of Wear is the store, followed by the quantity.
	SmallStore   = "16 MB, 5 updates/s: "
	LargeStore   = "1 GB, 10 updates/s: "
	Written      = "written in a day"
	Flushes      = "flushes per update"
	AgingWritten = "written in a cycle at full speed"

	// The figures of Aging. Those of a cycle begin with its load.
	Scattered    = "beside 2 GB: "
	FewOld       = "five old objects beside 240 MB: "
	CycleWritten = "written in a cycle"
	AllWritten   = "written in a cycle, from the first on"
	EngineSpace  = "peak size of the engine"
	Replay       = "CPU time to replay 80,000 versions"
	Compaction   = "CPU time to compact half of 80,000 versions"
	BackupMemory = "peak memory of a full backup"
	VerifyMemory = "peak memory of backup verify"

	// The figures of Restarts.
	StartAfterStop = "a follower's start after a stop"
	StartAfterKill = "a follower's start after a kill"
	CatchUpBytes   = "sent to a member that was away"
	CatchUpRatio   = "sent to a member that was away, per byte of its updates"
	CatchUpTime    = "start of a member that was away"
	ResumeCPU      = "CPU time to resume quiet watches"
)

// A latency needs this many runs, each with this many seconds and requests.
const leastRuns, leastSeconds, leastRequests = 5, 15, 1000

// leastRunsWithBefore replaces leastRuns in a comparison with the earlier build, whose runs also
// wait a minute for the memory.
const leastRunsWithBefore = 3

// controlLimit is the p99 in milliseconds that a control must not exceed.
const controlLimit = 2

// The machine has slow hours. If Uncollected has a p99 above slowControl milliseconds, the limit is
// slowFactor times that. Above voidControl, a run shows nothing.
const slowControl, slowFactor, voidControl = 4.5, 1.5, 8

// kind says what the limits of a goal apply to.
type kind int

const (
	betterThanEtcd kind = iota // etcd's value divided by Dolmen's, at least
	nearNull                   // Dolmen's value divided by the null server's, at most
	nearBefore                 // Dolmen's value divided by the earlier build's, at most; an aim of 1 means below 1
	latencyLimit               // Dolmen's value, at most; the null server's stands beside it
	collectorLimit             // Dolmen's value, at most; that of Uncollected can raise the limit
	memoryLimit                // Dolmen's value, at most; etcd's stands beside it
	ownLimit                   // Dolmen's value, at most; nothing stands beside it
)

// reference returns the subject whose value stands beside Dolmen's.
func (k kind) reference() string {
	switch k {
	case nearNull, latencyLimit:
		return Null
	case collectorLimit:
		return Uncollected
	case nearBefore:
		return measure.Before
	case betterThanEtcd, memoryLimit, ownLimit:
	}
	return measure.Reference
}

// goal is a row of the table.
type goal struct {
	label, group, name, subject string
	kind                        kind
	wanted, aim                 float64
	// control, unless it is empty, is a figure of the group that must stay within controlLimit.
	control string
}

// listUserGoals returns the goals that users have set. The others are the project's own.
func listUserGoals() []goal {
	return []goal{
		{"p99 at 15,000 puts/s on tmpfs", PutsOnTmpfs, P99, Dolmen, collectorLimit, 7, 3, ""},
		{"p99 at 15,000 puts/s on the disk", PutsOnDisk, P99, Dolmen, nearNull, 1.5, 1.2, ""},
		{"p99 at 80,000 gets/s", Gets, P99, Dolmen, latencyLimit, 7, 3, Lateness},
	}
}

func listGoals() []goal {
	const labelWithBackup = "the same with a backup"
	all := listUserGoals()
	add := func(label, group, name string, wanted, aim float64) {
		all = append(all, goal{label: label, group: group, name: name, subject: Dolmen, wanted: wanted, aim: aim})
	}
	addWithBackup := func(label, group, name string, wanted, aim float64) {
		add(label, group, name, wanted, aim)
		add(labelWithBackup, group, name, wanted, aim)
		all[len(all)-1].subject = WithBackup
	}

	add("ordinary cluster: CPU time in a second", Ordinary, ClusterTotalCPU, 2, 3)
	all = append(all, goal{labelWithBackup, Ordinary, ClusterTotalCPU, WithBackup, betterThanEtcd, 1.5, 2.5, ""})
	add("no clients: the members' CPU time in a second", Idle, ClusterCPU, 1.5, 3)
	addWithBackup("ordinary cluster: p50 of an update", OrdinaryLatency, UpdateP50, 1, 1.5)
	addWithBackup("ordinary cluster: p99 of an update", OrdinaryLatency, UpdateP99, 1, 1.5)
	addWithBackup("ordinary cluster: anonymous memory", Ordinary, Anonymous, 1, 1.5)
	addWithBackup(SmallStore+Written, Wear, SmallStore+Written, 3, 6)
	addWithBackup(SmallStore+Flushes, Wear, SmallStore+Flushes, 2, 4)
	add("Kubernetes, 500 updates/s: CPU time of an update", Kubernetes500, UpdateTotalCPU, 1.6, 2.5)
	all = append(all, []goal{
		{"the same: p50 of an update", Kubernetes500, UpdateP50, Dolmen, nearBefore, 1, 1, ""},
		{"the same: p99 of an update", Kubernetes500, UpdateP99, Dolmen, nearBefore, 1.5, 1, ""},
		{"the same: p50 of an event", Kubernetes500, EventP50, Dolmen, nearBefore, 1, 1, ""},
		{"the same: p99 of an event", Kubernetes500, EventP99, Dolmen, nearBefore, 1.5, 1, ""},
	}...)
	add("the same: peak memory from a minute after the fill", Kubernetes500, SettledPeak, 1.7, 2.5)
	add("the same without compactions: peak memory", Uncompacted, SettledPeak, 1, 1.5)
	all = append(all,
		goal{"memory after 100,000 small puts", Resident, AfterPuts, Dolmen, memoryLimit, 145, 110, ""},
		goal{"CPU time of a collection, 100,000 keys", SmallHeap, CollectionCPU, Dolmen, nearBefore, 0.4, 0.2, ""},
		goal{"the same with a million keys", LargeHeap, CollectionCPU, Dolmen, nearBefore, 0.2, 0.1, ""},
		goal{"memory with a million keys, at rest", LargeHeap, MemoryAtRest, Dolmen, nearBefore, 1, 0.67, ""},
		goal{"the same at 1,000 puts/s", LargeHeap, MemoryUnderPuts, Dolmen, nearBefore, 1, 0.67, ""})
	return append(all, listGrowthGoals()...)
}

// listGrowthGoals returns the goals for large and old stores.
func listGrowthGoals() []goal {
	return []goal{
		{"written in a cycle beside 2 GB", Aging, Scattered + CycleWritten, Dolmen, ownLimit, 70, 30, ""},
		{"the same with five old objects, beside 240 MB", Aging, FewOld + CycleWritten, Dolmen, ownLimit, 25, 15, ""},
		{"CPU time of a replay: one key against 2,000", Aging, Replay, Dolmen, ownLimit, 3, 1, ""},
		{"the same of a compaction", Aging, Compaction, Dolmen, ownLimit, 3, 1, ""},
		{"memory of a full backup: old against young archive", Aging, BackupMemory, Dolmen, ownLimit, 1.5, 1, ""},
		{"the same of `backup verify`", Aging, VerifyMemory, Dolmen, ownLimit, 1.5, 1, ""},
		{"2 GB: a follower's start after a stop", Restarts, StartAfterStop, Dolmen, ownLimit, 3, 1, ""},
		{"the same after a kill", Restarts, StartAfterKill, Dolmen, ownLimit, 3, 1, ""},
		{"2 GB: bytes sent against bytes missed", Restarts, CatchUpRatio, Dolmen, ownLimit, 1.5, 1.1, ""},
		{"2 GB: CPU time to resume 1,000 quiet watches", Restarts, ResumeCPU, Dolmen, betterThanEtcd, 1, 5, ""},
	}
}

// Finder returns a row of a report, nil if there is none.
type Finder func(group, name string) *measure.Row

// median returns the median of a subject in a row, if it was measured.
func (find Finder) median(group, name, subject string) (float64, bool) {
	if row := find(group, name); row != nil {
		return row.Median(subject)
	}
	return 0, false
}

// Render returns the table of the goals in Markdown. It omits those that were not measured.
func Render(find Finder) string { return render(listGoals(), find) }

// RenderUserGoals is Render for only the goals that users have set.
func RenderUserGoals(find Finder) string { return render(listUserGoals(), find) }

func render(all []goal, find Finder) string {
	var table strings.Builder
	table.WriteString("| | Dolmen | reference | result | wanted | aim | |\n|---|--:|--:|--:|--:|--:|---|\n")
	for _, g := range all {
		_, measured := find.median(g.group, g.name, g.subject)
		_, hasBefore := find.median(g.group, g.name, measure.Before)
		if measured && (hasBefore || g.kind != nearBefore) {
			fmt.Fprintf(&table, "| %s |\n", strings.Join(g.formatCells(find), " | "))
		}
	}
	return table.String()
}

// formatCells returns the cells of a goal whose subject was measured.
func (g goal) formatCells(find Finder) []string {
	row := find(g.group, g.name)
	format := func(v float64) string { return strings.TrimSpace(measure.FormatNumber(v) + " " + row.Unit) }
	value, _ := row.Median(g.subject)
	reference := g.kind.reference()
	other, compared := row.Median(reference)

	result, unit := value, " "+row.Unit
	switch g.kind {
	case betterThanEtcd:
		result, unit = other/value, " times better"
	case nearNull, nearBefore:
		result, unit = value/other, " times"
	case collectorLimit:
		if other > slowControl {
			g.wanted = math.Round(100*slowFactor*other) / 100
		}
	case latencyLimit, memoryLimit, ownLimit:
	}
	limits := []string{fmt.Sprint(g.wanted, unit), fmt.Sprint(g.aim, unit)}
	if (g.kind == betterThanEtcd || g.kind == nearBefore) && g.wanted == 1 {
		limits[0] = "no worse"
	}
	if g.kind == nearBefore && g.aim == 1 {
		limits[1] = "better"
	}
	if g.kind == ownLimit {
		return slices.Concat([]string{g.label, format(value), "-", format(value)}, limits, []string{g.judge(value)})
	}
	if !compared {
		return slices.Concat([]string{g.label, format(value), "-", "-"}, limits, []string{"no reference"})
	}
	cells := []string{g.label, format(value), reference + ": " + format(other), measure.FormatNumber(result) + unit}
	if g.kind == collectorLimit && other > voidControl {
		return slices.Concat(cells, limits, []string{"**void**: the control is too slow"})
	}
	return slices.Concat(cells, limits, []string{g.judge(result) + g.describeDoubts(find)})
}

// judge returns whether a result meets the goal.
func (g goal) judge(result float64) string {
	meets := func(limit float64) bool { return result == limit || (result > limit) == (g.kind == betterThanEtcd) }
	switch {
	case meets(g.aim) && (g.kind != nearBefore || result < g.aim):
		return "aim met"
	case meets(g.wanted):
		return "met"
	}
	return "**not met**"
}

// describeDoubts returns the conditions of a latency that its runs have not met, or "".
func (g goal) describeDoubts(find Finder) (doubts string) {
	if control, ok := find.median(g.group, g.control, g.subject); ok && control > controlLimit {
		doubts += "; void: the control has " + measure.FormatNumber(control) + " ms"
	}
	if !slices.Contains([]string{P99, UpdateP50, UpdateP99, EventP50, EventP99}, g.name) {
		return doubts
	}

	runs := leastRuns
	if g.kind == nearBefore {
		runs = leastRunsWithBefore
	}
	seconds, _ := find.median(g.group, Duration, g.subject)
	requests, _ := find.median(g.group, Requests, g.subject)
	if len(find(g.group, g.name).Values[g.subject]) < runs || seconds < leastSeconds || requests < leastRequests {
		doubts += "; too few or too short runs"
	}
	return doubts
}
