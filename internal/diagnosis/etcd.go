package diagnosis

import (
	"cmp"
	"regexp"
	"slices"
	"strconv"
	"strings"

	dto "github.com/prometheus/client_model/go"

	"github.com/dolmen-io/dolmen/internal/telemetry"
)

const alarmsMetric = "etcd_debugging_server_alarms"

// LacksAlarms reports whether the metrics are of an etcd before 3.6, and show no alarm.
func (m Metrics) LacksAlarms() bool {
	series := m["etcd_server_version"].GetMetric()
	if len(series) == 0 || m[alarmsMetric] != nil {
		return false
	}
	version := labelOf(series[0], "server_version")
	return strings.HasPrefix(version, "3.4.") || strings.HasPrefix(version, "3.5.")
}

// statusAlarm matches an alarm among the errors of etcd's status. etcd omits the member 0.
var statusAlarm = regexp.MustCompile(`^(?:memberID: *(\d+) +)?alarm: *(\w+)`)

// AddAlarms adds the alarms among the errors of etcd's status, as later versions report them.
func (m Metrics) AddAlarms(errors []string) {
	family := &dto.MetricFamily{}
	for _, text := range errors {
		found := statusAlarm.FindStringSubmatch(text)
		if found == nil {
			continue
		}
		id, _ := strconv.ParseUint(found[1], 10, 64) // 0 if it is omitted
		family.Metric = append(family.Metric, &dto.Metric{Gauge: &dto.Gauge{Value: new(1.0)}, Label: []*dto.LabelPair{
			{Name: new("server_id"), Value: new(strconv.FormatUint(id, 16))},
			{Name: new("alarm_type"), Value: &found[2]},
		}})
	}
	m[alarmsMetric] = family
}

// runsOnlyEtcd reports whether all members whose program is known run etcd, and there is one.
func (c *Cluster) runsOnlyEtcd() bool {
	runsDolmen := func(m *Member) bool { return m.Build != "" && !m.isEtcd() }
	return slices.ContainsFunc(c.own(), (*Member).isEtcd) && !slices.ContainsFunc(c.own(), runsDolmen)
}

// quotaBytes returns the size that counts towards the member's quota. For etcd, that includes the
// free pages of its file.
func (m *Member) quotaBytes() Number {
	if m.isEtcd() {
		return m.Metrics.Value("etcd_mvcc_db_total_size_in_bytes")
	}
	return m.Metrics.Value(bytesInUse)
}

// refineForEtcd replaces the remedies that work only on Dolmen. A member that does not answer is
// taken to run etcd if all others do.
func refineForEtcd(c *Cluster, m *Member, p *Problem) {
	if p.Key == "nospace" || p.Key == "quota" {
		adviseDefragmentation(c, p)
	}
	if c.runsOnlyEtcd() {
		refineWithoutDolmen(m, p)
	}
	if !m.isEtcd() {
		return
	}

	switch p.Key {
	case "quorum-lost":
		p.Advice = strings.Replace(p.Advice, forceInEnvironment, "(remove the flag afterwards)", 1)
	case NoLeader:
		p.Advice = strings.Replace(p.Advice, correctAddress,
			"store the new one with dolmen ctl member update, correct its settings and restart it", 1)
	case "learner":
		p.Advice = "Give it one"
	case ApplyLag:
		p.Command = ""
	case SettingsDiffer: // only its advertised URLs are known
		p.Advice = "Unless you are changing all members one at a time, give it a certificate, and https URLs in " +
			"--listen-client-urls and --advertise-client-urls. Then restart it"
	}
}

// refineWithoutDolmen adapts the remedies for a cluster without a Dolmen member, which "dolmen
// cluster replace" needs.
func refineWithoutDolmen(m *Member, p *Problem) {
	const remove = "{ctl} member remove {id}"
	replace := remove + " && {ctl} member add {name} --peer-urls={peer}"
	next := ". Afterwards, start etcd with an empty data directory and the settings that the command prints"
	if len(m.Listed.GetPeerURLs()) == 0 { // the member could be removed, but not added again
		replace, next = showAsUser, ". The command for that needs its peer URL, which only users may see"
	}

	switch {
	case p.Key == "upgrade":
		p.Advice = "Install the same version on all, one at a time, the leader last"
	case p.Key == "replacing": // its peer URL is a mark, and no address
		p.Advice, p.Command = "Remove it, and then add a new member", remove
	case strings.Contains(p.Command, replaceIt):
		p.Advice, p.Command = p.Advice+next, strings.Replace(p.Command, replaceIt, replace, 1)
	case p.IfLost == replaceIt:
		p.IfLostAdvice, p.IfLost = p.IfLostAdvice+next, replace
	}
}

// adviseDefragmentation has the remedy for a full quota if members run etcd. A compaction does not
// shrink their files.
func adviseDefragmentation(c *Cluster, p *Problem) {
	// The contact goes first, because "compact --physical" has waited only for that member.
	contact := c.Contact()
	members := slices.DeleteFunc(c.own(), func(m *Member) bool { return !m.isEtcd() })
	slices.SortStableFunc(members, func(a, b *Member) int { return compareBool(b == contact, a == contact) })
	if len(members) == 0 {
		return
	}
	var urls []string
	for _, m := range members {
		urls = append(urls, cmp.Or(m.OwnAddress, m.Address))
	}

	// The default timeout of 5 seconds is too short for a full file.
	const timeout = " --command-timeout=10m"
	const pauses = ". Each etcd member pauses while it is defragmented"
	endpoints := telemetry.ShellLine(strings.Join(urls, ","))
	defragment := "dolmen ctl --endpoints=" + endpoints + "{flags}{user} defrag" + timeout
	hasMuchData := func(m *Member) bool { return m.isNearQuota(m.Metrics.Value(bytesInUse)) }

	switch {
	case p.Key == "nospace":
		p.Advice += ". The command also shrinks etcd's files" + pauses
		p.Command = strings.Replace(p.Command, disarm, defragment+" && "+disarm, 1)
		p.Command = strings.Replace(p.Command, "{revision}", "{revision}"+timeout, 1)
	case slices.ContainsFunc(c.own(), hasMuchData):
		p.Advice, p.Command = p.Advice+". After a compaction, shrink etcd's files"+pauses, defragment
	default:
		p.Advice, p.Command = "etcd's file counts with its free pages. Shrink it"+pauses, defragment
	}
}
