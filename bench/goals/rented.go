package goals

import (
	"fmt"
	"strings"

	"github.com/dolmen-io/dolmen/bench/measure"
)

// Rented is the group of the rows of bench/rented.
const Rented = "rented machines"

// Baseline is the subject with which the CPU time of a snapshot is compared: Dolmen 1.3.
const Baseline = "baseline"

// The rows of that group that have a goal.
const (
	SlowDiskPut      = "slow disk: median put"
	SlowDiskEvent    = "slow disk: p99 of a watch event"
	SendThrottled    = "send: the leader's throttled periods"
	RestartThrottled = "restart: the leader's throttled periods"
	TransferCPU      = "snapshot: CPU time of sender and receiver"
	TransferWritten  = "snapshot: written by the receiver"
	FillWritten      = "fill: written"
	ColdList         = "reboot: start and list"
	TrafficP99       = "traffic: " + UpdateP99
)

// rentedGoal is the most that Dolmen may have in a row.
type rentedGoal struct {
	name string
	most float64
	of   string // the subject whose value most multiplies; empty if most is in the row's unit
}

var rentedGoals = []rentedGoal{
	{SlowDiskPut, 20, ""},
	{SlowDiskEvent, 50, ""},
	{SendThrottled, 15, ""},
	{RestartThrottled, 20, ""},
	{TransferCPU, 0.75, Baseline},
	{TransferWritten, 1, measure.Reference},
	{FillWritten, 1.1, measure.Reference},
	{ColdList, 1.2, measure.Reference},
	{TrafficP99, 50, ""},
}

// JudgeRented returns a line for each goal of Rented that was measured, and the names of the rows
// that miss their goal.
func JudgeRented(find Finder) (text string, missed []string) {
	var lines strings.Builder
	for _, g := range rentedGoals {
		value, ok := find.median(Rented, g.name, Dolmen)
		if !ok {
			continue
		}

		most := g.most
		if g.of != "" {
			other, ok := find.median(Rented, g.name, g.of)
			if !ok {
				fmt.Fprintf(&lines, "not judged  %s: %s was not measured\n", g.name, g.of)
				continue
			}
			most *= other
		}

		verdict := "met"
		if value > most {
			verdict, missed = "MISSED", append(missed, g.name)
		}
		fmt.Fprintf(&lines, "%-10s  %s: %s, wanted at most %s\n", verdict, g.name, measure.FormatNumber(value),
			strings.TrimSpace(measure.FormatNumber(most)+" "+find(Rented, g.name).Unit))
	}
	return lines.String(), missed
}
