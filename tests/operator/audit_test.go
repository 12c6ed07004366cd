//go:build outages

package operator

import (
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// Patterns for lines of the audit log.
const (
	auditedDownload = `"method":"/etcdserverpb.Maintenance/Snapshot".*"begins":true`
	auditedBackup   = `"method":"/backup/now".*"code":"OK"`
	auditedRestore  = `"event":"restore"`
	auditedForce    = `"event":"force-new-cluster"`
	auditedTakeOver = `"event":"site-role".*"role":"primary"`
)

// auditedByLogLine has the audit line that belongs to a line of a member's own log.
var auditedByLogLine = map[string]string{
	"sending a snapshot to a member that lags behind the log": `"event":"snapshot-to-member"`,
	"added a machine as a learner at its own request":         `"method":"/dolmen/join".*"code":"OK"`,
	"promoted a learner at the request of another member":     `"method":"/members/promote".*"code":"OK"`,
}

// auditState is what the last check of the audit logs has seen, and what has happened since.
type auditState struct {
	members []*pb.Member
	// logs and journals have the lengths of the files of each machine.
	logs, journals map[*machine]int
	// expected has a pattern for each line that the operator has caused since.
	expected map[*machine][]string
}

func newAuditState() auditState {
	return auditState{logs: map[*machine]int{}, journals: map[*machine]int{}, expected: map[*machine][]string{}}
}

// expectLine records that the audit log of a machine must get another line.
func (o *operator) expectLine(m *machine, pattern string) {
	o.audited.expected[m] = append(o.audited.expected[m], pattern)
}

// checkAudit checks the audit logs of all machines after a step.
func (o *operator) checkAudit() {
	if !o.audit {
		return
	}
	var members []*pb.Member
	o.await(goodAdvice, func() (err error) {
		members, err = o.listMembers()
		return err
	})

	next := newAuditState()
	next.members = members
	o.await(fullAudit, func() error {
		var all string
		for _, m := range o.machines {
			journal, log := m.Journal(), m.AuditLog()
			next.journals[m], next.logs[m] = len(journal), len(log)
			journal, log = journal[o.audited.journals[m]:], log[o.audited.logs[m]:]
			all += log

			if err := findLines(log, journal, o.audited.expected[m]); err != nil {
				return fmt.Errorf("%s: %w", m.Name, err)
			}
		}
		return o.findMemberChanges(all, members)
	})
	o.audited = next

	for _, m := range o.machines {
		if m.hasAuditGap {
			continue
		}
		command := "dolmen audit verify --from=1 /var/log/dolmen/audit*"
		if slices.Contains(o.members, m) {
			command += " --endpoints=" + o.url(m.Address, 2379)
		} else if next.logs[m] == 0 {
			continue
		}
		if job := m.Peek(command); job.Wait() != nil {
			o.complain(fullAudit, "on %s, `%s` says:\n%s", m.Name, command, job.Output())
		}
	}
}

// findLines returns an error unless an audit log has the expected lines, and those that belong to
// the lines of a journal.
func findLines(log, journal string, expected []string) error {
	want := map[string]int{}
	for _, pattern := range expected {
		want[pattern]++
	}
	for line, pattern := range auditedByLogLine {
		want[pattern] += strings.Count(journal, line)
	}

	for pattern, n := range want {
		if got := len(regexp.MustCompile(pattern).FindAllString(log, n)); got < n {
			return fmt.Errorf("the audit log has %d lines with %s instead of %d", got, pattern, n)
		}
	}
	return nil
}

// findMemberChanges returns an error unless logs have a line for each difference between the
// members of the last check and the present ones.
func (o *operator) findMemberChanges(logs string, members []*pb.Member) error {
	// A restore sets the members without changes. A first start without settings has no audit log.
	isRestored := slices.Contains(slices.Concat(slices.Collect(maps.Values(o.audited.expected))...), auditedRestore)
	if isRestored || o.audited.members == nil && o.ranAlone {
		return nil
	}
	line := func(event string, m *pb.Member) string {
		return fmt.Sprintf(`"event":"member-%s","details":\{"id":"%x"`, event, m.ID)
	}
	find := func(list []*pb.Member, m *pb.Member) int {
		return slices.IndexFunc(list, func(other *pb.Member) bool { return other.ID == m.ID })
	}

	var expected []string
	for _, m := range o.audited.members {
		if find(members, m) < 0 {
			expected = append(expected, line("removed", m))
		}
	}
	for _, m := range members {
		wasLearner := regexp.MustCompile(line("added", m) + `[^}]*"learner":true`).MatchString(logs)
		if i := find(o.audited.members, m); i < 0 {
			expected = append(expected, line("added", m))
		} else if !slices.Equal(o.audited.members[i].PeerURLs, m.PeerURLs) {
			expected = append(expected, line("updated", m))
		}
		if wasLearner && !m.IsLearner && find(o.audited.members, m) < 0 {
			expected = append(expected, line("promoted", m))
		}
	}
	return findLines(logs, "", expected)
}
