package main

import (
	"fmt"
	"os"
	"slices"
	"strings"

	"github.com/dolmen-io/dolmen/bench/goals"
	"github.com/dolmen-io/dolmen/bench/measure"
)

// Groups of the report. Each has all scenarios.
const (
	rateGroup   = "requests"
	cpuGroup    = "server's CPU"
	p50Group    = "p50"
	p99Group    = "p99"
	p999Group   = "p99.9"
	memoryGroup = "memory"
	clientGroup = "client's CPU"
)

var reportColumns = []measure.Column{
	{Group: rateGroup, Ratio: true}, {Group: cpuGroup, Ratio: true}, {Group: p50Group}, {Group: p99Group, Ratio: true},
	{Group: p999Group}, {Group: memoryGroup}, {Group: clientGroup},
}

const (
	// latencyRateShare is the fraction of etcd's rate at which latencies are measured.
	latencyRateShare = 0.7
	// busyClient is the share of the processors, in percent, above which the load generator itself
	// limits the requests per second.
	busyClient = 40
)

// printReport prints the report. With goals, standard output gets only their table.
func (b *bench) printReport() error {
	if b.goals == nil {
		return b.report.Print(os.Stdout)
	}
	if err := b.report.Print(os.Stderr); err != nil {
		return err
	}
	_, err := fmt.Print("\n", goals.Render(b.report.FindRow))
	return err
}

// setTargets selects, after all measurements, the figures to which the targets apply. If the load
// generator used too much of the machine, that is the server's CPU time instead of the
// requests per second.
func (b *bench) setTargets() {
	if len(b.failures) > 0 { // the rounds of two rows may not match
		return
	}
	for _, s := range scenarios() {
		rate, cpu := b.report.FindRow(rateGroup, s.title), b.report.FindRow(cpuGroup, s.title)
		if rate == nil {
			continue
		}
		busy := slices.ContainsFunc(b.subjects, func(subject string) bool {
			m, _ := b.report.FindRow(clientGroup, s.title).Median(subject)
			return m > busyClient
		})
		if busy && rate.Target > 0 {
			cpu.Target, rate.Target = rate.Target, 0
		}
		if s.without != "" {
			b.compareWithout(&s, busy)
		}
		b.compareBackup(&s, busy)
	}
}

// compareWithout adds the ratio of a scenario's rate to that of the scenario named by its field
// without, which differs in one aspect.
func (b *bench) compareWithout(s *scenario, busy bool) {
	i := slices.IndexFunc(scenarios(), func(other scenario) bool { return other.name == s.without })
	title := scenarios()[i].title
	if b.report.FindRow(rateGroup, title) == nil {
		return
	}
	group := s.title + ", against " + title
	for _, f := range []struct {
		name, group string
		more        bool
	}{{"requests", rateGroup, true}, {"requests by the server's CPU", cpuGroup, false}} {
		with, without := b.report.FindRow(f.group, s.title), b.report.FindRow(f.group, title)
		for _, subject := range b.subjects {
			for round, value := range with.Values[subject] {
				if value == 0 || without.Values[subject][round] == 0 { // a short run may have no CPU time
					continue
				}
				ratio := value / without.Values[subject][round]
				if !f.more {
					ratio = 1 / ratio
				}
				b.report.Add(group, subject, measure.Figure{Name: f.name, HigherIsBetter: true, Value: ratio})
			}
		}
		if row := b.report.FindRow(group, f.name); row != nil && f.more != busy {
			row.Least = s.least
		}
	}
}

// describeConditions describes the sizes of this run, and what the chosen scenarios need.
func (o *options) describeConditions() []string {
	conditions := []string{
		fmt.Sprintf("There are %d keys of %d bytes, with random values of %d bytes.", o.keys, keySize, o.valueSize),
		fmt.Sprintf("Unless a row says otherwise, %d connections have %d concurrent requests each, for random keys.",
			o.connections, o.streams),
		fmt.Sprintf("After a warm-up of %v, requests are counted for %v. Then latencies are measured for %v.", o.warm,
			o.time, o.openTime),
		"Latencies are measured at 70% of etcd's requests per second, from the time when a request was due.",
		"Above 4,000 requests per second, the load generator sends several at once, every 250 us.",
	}
	if o.serverArgs != "" {
		conditions = append(conditions, "Dolmen also has the flags `"+o.serverArgs+"`.")
	}
	for _, c := range []struct {
		text  string
		holds func(*scenario) bool
	}{
		{fmt.Sprintf("Kubernetes has %d pods and is measured for %v, as bench/REPORT.md describes it.", o.pods,
			o.trafficTime),
			func(s *scenario) bool { return s.servers.kubernetes && s.servers.pods == 0 && !s.traffic.steady }},
		{fmt.Sprintf("The steady state has %d pods and lasts %v.", o.pods, o.steadyTime),
			func(s *scenario) bool { return s.traffic.steady }},
		{fmt.Sprintf("The burst offers %.0f updates a second, and has %d slow readers.", o.burstRate, o.slowReaders),
			func(s *scenario) bool { return s.servers == burstServers }},
		{fmt.Sprintf("The ordinary cluster is measured for %v.", o.trafficTime),
			func(s *scenario) bool { return s.title == goals.Ordinary }},
		{fmt.Sprintf("Its latencies are measured for %v, at %.0f updates a second.", o.ordinaryTime, o.ordinaryRate),
			func(s *scenario) bool { return s.title == goals.OrdinaryLatency }},
		{fmt.Sprintf("Without clients, it rests for %v and is measured for %v.", o.restTime, o.trafficTime),
			func(s *scenario) bool { return s.title == goals.Idle }},
		{fmt.Sprintf("Goals at a high load have a warm-up of %v instead.", o.highLoadWarm),
			func(s *scenario) bool { return s.rate > 0 && o.goals != nil }},
		{fmt.Sprintf("Memory at rest is read %v after the last round.", o.restTime),
			func(s *scenario) bool { return s.goal.rests && o.goals != nil }},
		{fmt.Sprintf("The 80,000 gets a second share the writes of %d connections.", sharedConnections),
			func(s *scenario) bool { return s.connections == sharedConnections }},
		{"Checks of permissions are gets with a token. Their latencies are measured at 150,000 a second.",
			func(s *scenario) bool { return s.name == "permissions" }},
		{"In rows with \"one connection\", it has 64 concurrent requests.", func(s *scenario) bool {
			return s.connections == 1 && s.streams > 1
		}},
		{"In rows with requests \"in flight\", each request has its own connection.",
			func(s *scenario) bool { return s.connections > 1 && s.streams == 1 && s.start == nil }},
		{fmt.Sprintf("A put to %d watchers ends when all have its event. The server's CPU is per event.", watchers),
			func(s *scenario) bool { return s.events > 0 }},
		{"Watchers of clientv3 share one connection. Their latency is the time until one watcher has the event.",
			func(s *scenario) bool { return strings.HasSuffix(s.name, "clientv3") }},
		{
			fmt.Sprintf(
				"In rows with a rate, the load generator sends that many requests, even if etcd cannot keep up. It sends them at random times, "+
					"on %d connections.", independentConnections), func(s *scenario) bool { return s.rate > 0 },
		},
		{"In audited rows, Dolmen has `--audit-level=write` and a file on the disk of its data. etcd has no audit log.",
			func(s *scenario) bool { return s.servers.audit != "" }},
		{"Rows with TLS use TLS 1.3. Both servers have the same certificate.", func(s *scenario) bool { return s.tls }},
		{fmt.Sprintf("The %d values of 1 KiB that are not used for %v are read once each.", o.unusedKeys, o.unusedFor),
			func(s *scenario) bool { return s.name == "get-cold" }},
		{"\"Syncs of 5ms\" means that each fsync of both servers takes at least 5ms.",
			func(s *scenario) bool { return s.servers.onSlowDisk }},
	} {
		if slices.ContainsFunc(scenarios(), func(s scenario) bool {
			return slices.Contains(o.scenarios, s.name) && c.holds(&s)
		}) {
			conditions = append(conditions, c.text)
		}
	}
	return conditions
}

// reproduceCommand returns the command that reproduces the report, with the given flags except
// those that name paths.
func reproduceCommand(args []string) string {
	kept := ""
	for i := 0; i < len(args); i++ {
		name, value, whole := strings.Cut(strings.TrimLeft(args[i], "-"), "=")
		if !whole && i+1 < len(args) {
			i++
			value = args[i]
		}
		paths := []string{"json", "dir", "dolmen", "rocksdb", "before", "etcd", "profile", "parts", "pgo"}
		if !slices.Contains(paths, name) {
			if strings.Contains(value, " ") {
				value = "'" + value + "'"
			}
			kept += " -" + name + "=" + value
		}
	}
	if kept == "" {
		return "make bench"
	}
	return fmt.Sprintf("make bench ARGS=%q", kept[1:])
}
