package main

import (
	"slices"

	"github.com/dolmen-io/dolmen/bench/goals"
)

// figure is a row of a report that is published.
type figure struct {
	group, name string // in the report
	label       string
}

// table is a table of REPORT.md.
type table struct {
	name    string // in its mark
	figures []figure
}

// The groups and names of rows that package goals does not have.
const (
	killedLeader   = "kill -9"
	frozenLeader   = "frozen leader"
	kubernetes1500 = "Kubernetes, 1,500 updates a second"
	steadyState    = goals.Kubernetes500 + ", steady state"
	burst          = "Kubernetes, a burst"
	fullLoad       = "requests"
	serverCPU      = "server's CPU"

	pause       = "pause"
	peakMemory  = "peak memory of a member"
	finalMemory = "memory of a member at the end"
	put3        = "put, three members"
	get3        = "get, three members"
	pacedPuts   = goals.AfterPuts + ", 3 members, 5000 a second"
	millionKeys = "after 1000000 puts" + goals.ToNewKeys
)

// tables returns the tables of REPORT.md.
func tables() []table {
	return slices.Concat(failoverTables(), distanceTables(), rentedTables(), lightTables(), heavyTables(),
		limitTables(), scaleTables(), []table{apiServerWaits})
}

func failoverTables() []table {
	return []table{{"failover", []figure{
		{killedLeader, pause, "leader killed: pause"},
		{killedLeader, "failed puts", "leader killed: failed puts"},
		{killedLeader, "slowest get", "leader killed: slowest get"},
		{killedLeader, "slowest renewal", "leader killed: slowest lease renewal"},
		{frozenLeader, pause, "leader frozen: pause"},
		{"restart of all members", "first write", "all killed: restart to first write"},
	}}}
}

func distanceTables() []table {
	// rows returns the figures of a round trip, whose labels are their names.
	rows := func(roundTrip string, more ...string) (all []figure) {
		for _, name := range append([]string{
			"put at the leader", "put at a follower", "get at the leader", "get at a follower",
			"get at a follower, 50 clients", "renewal at the leader", "renewal at a follower",
			"renewal at a follower, 50 clients", "watch event at the leader", "watch event at a follower",
			"put of 100 KB from a distant client",
		}, more...) {
			all = append(all, figure{"round trip of " + roundTrip, name, name})
		}
		return all
	}
	saturated := figure{
		"round trip of 40ms", "get at a follower while puts fill the lines",
		"get at a follower while puts saturate the links",
	}
	return []table{
		{"zones", rows("2ms")},
		{"regions", append(rows("40ms", "put after two near members have restarted"), saturated)},
	}
}

func rentedTables() []table {
	row := func(name, label string) figure { return figure{goals.Rented, name, label} }
	return []table{{"rented", []figure{
		row(goals.SlowDiskPut, "at a follower whose volume takes 200 ms, beside two members on `gp3`: median put"),
		row(goals.SlowDiskEvent, "the same: p99 of Kubernetes' watch events"),
		row(goals.SendThrottled, "a leader with 0.2 cores sends 160 MB of pods: throttled periods out of 150"),
		row(goals.RestartThrottled,
			"a follower restarts, with 0.1 cores per member: the leader's throttled periods out of 160"),
		row(goals.TransferCPU, "snapshot of 160 MB of pods on `gp3`: CPU time of sender and receiver"),
		row(goals.TransferWritten, "the same: written by the receiver"),
		row(goals.FillWritten, "98 MB of new pods at full speed on `gp3`: written"),
		row(goals.ColdList, "one member on `p10` after a reboot: start, and list 20,000 pods in pages of 500"),
		row(goals.TrafficP99, "150 Kubernetes updates a second, three members on `small`: p99"),
	}}}
}

func lightTables() []table {
	return []table{
		{"ordinary", []figure{
			{goals.Ordinary, goals.ClusterTotalCPU, "CPU time per second"},
			{goals.Ordinary, finalMemory, "memory"},
			{goals.Ordinary, goals.Anonymous, "memory without mapped files"},
			{goals.OrdinaryLatency, goals.UpdateP50, "update p50"},
			{goals.OrdinaryLatency, goals.UpdateP99, "update p99"},
		}},
		{"wear", []figure{
			{goals.Wear, goals.SmallStore + goals.Written, "16 MB, 5 updates/s: written in a day"},
			{goals.Wear, goals.SmallStore + goals.Flushes, "the same: flushes per update"},
			{goals.Wear, goals.LargeStore + goals.Written, "1 GB, 10 updates/s: written in a day"},
			{goals.Wear, goals.LargeStore + goals.Flushes, "the same: flushes per update"},
		}},
	}
}

func heavyTables() []table {
	return []table{
		{"kubernetes", []figure{
			{goals.Uncompacted, goals.UpdateTotalCPU, "500/s: CPU time per update"},
			{goals.Uncompacted, goals.SettledPeak, "500/s: peak memory"},
			{goals.Uncompacted, goals.UpdateP99, "500/s: update p99"},
			{goals.Kubernetes500, goals.UpdateTotalCPU, "500/s, compacted: CPU time per update"},
			{goals.Kubernetes500, goals.SettledPeak, "500/s, compacted: peak memory"},
			{goals.Kubernetes500, goals.UpdateP99, "500/s, compacted: update p99"},
			{kubernetes1500, goals.UpdateCPU, "1,500/s, compacted: members' CPU time per update"},
			{kubernetes1500, peakMemory, "1,500/s, compacted: peak memory"},
			{kubernetes1500, goals.UpdateP99, "1,500/s, compacted: update p99"},
		}},
		{"steady", []figure{
			{steadyState, goals.UpdateCPU, "members' CPU time per update"},
			{steadyState, peakMemory, "peak memory"},
			{steadyState, goals.UpdateP99, "update p99"},
		}},
		{"burst", []figure{
			{burst, "writes", "completed updates"},
			{burst, "failed writes", "failed updates"},
			{burst, "p99 of a linearizable get", "linearizable get p99"},
			{burst, "p99 of a lease's renewal", "lease renewal p99"},
			{burst, peakMemory, "peak memory"},
		}},
	}
}

func limitTables() []table {
	const large = "6 GB that no client reads"
	return []table{
		{"throughput", []figure{
			{fullLoad, "put", "puts"},
			{fullLoad, "put, one at a time", "puts, one at a time"},
			{fullLoad, "put, syncs of 5ms", "puts, if a sync takes 5 ms"},
			{fullLoad, "put to 1,000 watchers", "puts delivered to 1,000 watchers"},
			{fullLoad, "txn that updates a key", "transactions that update a key"},
			{fullLoad, "linearizable get", "gets"},
			{fullLoad, "page of 500 of all keys", "pages of 500 keys"},
			{fullLoad, put3, "three members: puts"},
			{fullLoad, get3, "three members: gets"},
			{serverCPU, put3, "three members' CPU time per put"},
			{serverCPU, get3, "three members' CPU time per get"},
		}},
		{"memory", []figure{
			{goals.Resident, goals.AfterPuts, "one member, at full speed"},
			{goals.Resident, goals.AfterPuts + ", 3 members", "three members together, at full speed"},
			{goals.Resident, pacedPuts, "three members together, at 5,000 puts a second"},
			{goals.Resident, pacedPuts + goals.WithoutFiles, "the same, without mapped files"},
		}},
		{"new-keys", []figure{
			{goals.Resident, millionKeys, "one member"},
			{goals.Resident, millionKeys + goals.WithoutFiles, "the same, without mapped files"},
		}},
		{"large", []figure{
			{large, "puts", "puts"},
			{large, "peak anonymous memory", "peak memory without mapped files"},
			{large, "peak disk space", "peak disk space"},
		}},
		{"restarts", []figure{
			{goals.Restarts, goals.StartAfterStop, "a follower's start after a clean stop"},
			{goals.Restarts, goals.StartAfterKill, "a follower's start after a kill"},
			{goals.Restarts, goals.CatchUpBytes, "sent to a member that missed 60,000 updates"},
			{goals.Restarts, goals.CatchUpTime, "that member's start"},
			{goals.Restarts, goals.ResumeCPU, "CPU time to resume 1,000 quiet watches"},
		}},
	}
}

func scaleTables() []table {
	row := func(name, label string) figure { return figure{goals.Scale, name, label} }

	// compare returns the rows of a cost at a small and a large size, and that of their ratio.
	compare := func(name, label, small, large string) []figure {
		return []figure{
			row(name+small, label+small), row(name+large, label+large), row(name, "growth"),
		}
	}
	replicas := table{"replicas", []figure{
		row(goals.WatchedPutCPU+goals.AtVoters, "voters' CPU time for a put that 5,000 clients watch at the voters"),
		row(goals.WatchedPutCPU+goals.AtReplicas, "the same, if they watch at two replicas"),
		row(goals.WatchedPutCPU, "share"),
		row(goals.WatchedPutBytes+goals.AtVoters, "bytes that the voters send for that put"),
		row(goals.WatchedPutBytes+goals.AtReplicas, "the same, if the clients watch at two replicas"),
		row(goals.LeaderGetCPU+goals.AtVoters, "leader's CPU time for a linearizable get at the leader"),
		row(goals.LeaderGetCPU+goals.AtReplicas, "the same for a get at a replica"),
		row(goals.LeaderGetCPU, "share"),
		row(goals.DistantGet, goals.DistantGet),
		row(goals.DistantPut, goals.DistantPut),
	}}
	return []table{replicas, {"scale", slices.Concat(
		[]figure{
			row(goals.RestSockets, "three voters and six learners at rest: sockets"),
			row(goals.RestPackets, "the same: packets"),
			row(goals.RestCPU, "the same: CPU time per second"),
		},
		compare(goals.LearnerSockets, "sockets for one learner", goals.FewLearners, goals.ManyLearners),
		compare(goals.LearnerPackets, "packets for one learner", goals.FewLearners, goals.ManyLearners),
		compare(goals.LearnerCPU, "CPU time per second for one learner", goals.FewLearners, goals.ManyLearners),
		[]figure{row(goals.SerialShare, "full load of gets: the serial share of the leader's CPU time")},
		compare(goals.RemainingTime, goals.RemainingTime, goals.OneKey, goals.ManyKeys),
		compare(goals.LeasePut, goals.LeasePut, goals.OneKey, goals.ManyKeys),
		[]figure{
			row(goals.LateExpiry, goals.LateExpiry),
			row(goals.LargePut, goals.LargePut),
			row(goals.SnapshotCPU, goals.SnapshotCPU),
			row(goals.SnapshotTime, "start of the member that gets it"),
			row(goals.LongestStep, goals.LongestStep),
		},
	)}}
}
