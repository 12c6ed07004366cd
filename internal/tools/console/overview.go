package console

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/diagnosis"
	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/folders"
)

// firstPage is the page with which a console opens.
const firstPage = "overview"

// The levels of health. They are classes of style.css, each with a colour and a sign.
const (
	levelGood     = "good"
	levelWarning  = "warning"
	levelFull     = "full"
	levelCritical = "critical"
	levelLost     = "lost"
)

// The keys of the problems that have a headline of their own.
const quorumLost, noSpace, memberDown, quotaLow = "quorum-lost", "nospace", "member-down", "quota"

// warningPercent is the threshold of the problem quotaLow. That problem counts only bytes in use,
// so it misses a member of etcd whose file has much free space.
const warningPercent = 85

// overviewPage is the body of the first page. It only presents the findings of "dolmen status",
// and has no rules for problems itself.
type overviewPage struct {
	Name      string // of the cluster, empty if no member answers
	Health    health
	ReadAt    time.Time
	Problems  []Problem // without Notes
	Notes     []Problem
	Members   []memberCard
	Unlisted  string         // counts the learners that Members leaves out, if any
	Tolerance *toleranceLine // nil if the voters are unknown
	Data      *dataCard      // nil if no member tells its size
	Backup    backupCard
	Site      *siteCard // nil without a second site
	Prefixes  []prefixRow
	Charts    []chart
	Minutes   int // how much time the charts cover
	Sampled   int // how many members have samples
	Total     int // how many members there are
}

// health is the state of a cluster in a few words.
type health struct{ Level, Headline, Detail string }

// memberCard is a member in the overview.
type memberCard struct{ Level, Name, State, Address, Build string }

// dataCard has the size of the data and the quota, in bytes.
type dataCard struct {
	Level       string
	Used, Quota int64 // Quota is 0 if there is none
	Keys        int64
}

// Percent returns the part of the quota that is used.
func (d *dataCard) Percent() int64 { return 100 * d.Used / max(d.Quota, 1) }

// backupCard says how old the backup is.
type backupCard struct {
	Level, State string
	Details      []string
}

// readOverview returns the overview of the cluster, with charts of the members' samples. If the
// browser must sign in to see the details, it returns an error that leads to the sign-in form.
func (r *reader) readOverview(ctx context.Context) (page, error) {
	const withSamples = true
	status, err := r.cluster.ReadStatus(ctx, withSamples)
	if err != nil {
		return page{Section: firstPage}, err // the error page marks this section in its header
	}

	// Members may withhold details from a browser that has no user. It is then asked to sign in,
	// unless the cluster lacks the majority that a login needs.
	contact := status.Cluster.Contact()
	canSignIn := contact != nil && contact.Serves
	lacksUser := status.Cluster.NeedsUser() && !status.IsTenant && r.cluster.API().Password == ""
	if lacksUser && canSignIn {
		// Try a read. If the cluster demands a user, return its error, for which servePage shows
		// the sign-in form. After any other result, show the overview with the details it has.
		// The read is serializable, because a standby may lack its source.
		_, err := r.cluster.API().Get(ctx, folders.FirstKey, clientv3.WithCountOnly(), clientv3.WithSerializable())
		if needsSignIn(err) {
			return page{}, err
		}
	}
	return r.newOverview(status, time.Now()), nil
}

// surveyInstead returns the overview for a session whose connection has failed with an error. It
// returns the error if the request has caused it, or if the flags have a wrong password.
func (s *Server) surveyInstead(ctx context.Context, r *reader, failure error) (page, error) {
	endpoints := &EndpointError{}
	hasWrongPassword := errors.As(failure, &endpoints) && endpoints.RefusedUser != ""
	_, isRefused := findRefusal(failure)
	if isRefused || hasWrongPassword || s.Survey == nil {
		return page{}, failure
	}

	status, err := s.Survey(ctx)
	if err != nil {
		return page{}, failure
	}
	return r.newOverview(status, time.Now()), nil
}

// newOverview returns the overview of a cluster at the time now.
func (r *reader) newOverview(status *Status, now time.Time) page {
	body := &overviewPage{Name: nameCluster(status.Cluster), ReadAt: now, Backup: r.describeBackup(status, now)}
	for _, p := range status.Findings {
		if p.Severity == diagnosis.Note {
			body.Notes = append(body.Notes, p)
		} else {
			body.Problems = append(body.Problems, p)
		}
	}
	body.Health = r.describeHealth(status)
	body.Tolerance = r.describeTolerance(status.Tolerance)
	body.Site = r.describeSite(status.Cluster.Site, body.Problems)

	// Members of other clusters are listed too, but do not count for the charts and the size.
	var samples [][]protocol.Sample
	for _, m := range status.Cluster.Members {
		if !slices.Contains(status.Unlisted, m) {
			isUnchecked := slices.Contains(status.Unchecked, m)
			body.Members = append(body.Members, r.describeMember(m, body.Problems, isUnchecked))
		}
		if m.IsForeign {
			continue
		}
		if m.Page != nil && len(m.Page.Samples) > 0 {
			samples = append(samples, m.Page.Samples)
		}
		// Each voter compares its own size with the quota, so the largest one counts.
		data := describeData(m, body.Problems)
		if data != nil && !m.LacksVote() && (body.Data == nil || data.Used > body.Data.Used) {
			body.Data = data
		}
	}
	body.Unlisted = r.describeUnlisted(status)
	body.Sampled, body.Total = len(samples), len(status.Cluster.Members)
	body.Prefixes = r.describePrefixes(status.Prefixes, status.IsTenant)
	body.Charts, body.Minutes = r.drawCharts(protocol.MergeSamples(samples...))

	// Name is shown in the title of the browser tab. Here it is the headline, not a key or prefix.
	return page{
		Title: "Overview", Name: body.Health.Headline, Section: firstPage, Command: status.Command,
		IsTenant: status.IsTenant, Body: body,
	}
}

// nameCluster returns the name that members give their cluster, or else its ID.
func nameCluster(c *diagnosis.Cluster) string {
	var name, id string
	for _, m := range c.Members {
		if m.IsForeign {
			continue
		}
		if id = cmp.Or(id, m.Cluster); m.Page != nil {
			name = cmp.Or(name, m.Page.Name)
		}
	}
	return cmp.Or(name, id)
}

// filterProblems returns the problems that have a key or a severity.
func filterProblems(all []Problem, keyOrSeverity string) []Problem {
	return slices.DeleteFunc(slices.Clone(all), func(p Problem) bool {
		return p.Key != keyOrSeverity && p.Severity != keyOrSeverity
	})
}

// describeHealth returns the level, the headline and a sentence that sum up the state of the
// cluster. They describe its most severe problem. A cluster that has only notes counts as healthy.
func (r *reader) describeHealth(status *Status) health {
	find := func(keyOrSeverity string) []Problem { return filterProblems(status.Problems, keyOrSeverity) }
	c := status.Cluster
	voters := len(c.Voters())
	serves := r.say("The cluster serves reads and writes.")
	stillServes := r.say("The cluster still serves reads and writes.")
	if c.Site.IsReadOnly() {
		serves = r.say("This site is read-only. Write to the other one.")
		stillServes = serves
	}

	// The problems follow directly, so the headline does not repeat their sentences.
	toSolve := r.say("Problems to solve: %d.", len(find(diagnosis.Critical))+len(find(diagnosis.Warning)))

	switch {
	case c.Contact() == nil:
		return health{levelLost, r.say("No member answers"), r.say("The state of the cluster is unknown.")}
	case len(find(quorumLost)) > 0:
		return health{levelCritical, r.say("No majority"),
			r.say("Voters that answer: %d of %d. Writes fail here, and keys that you read may be stale.",
				voters-len(c.Missing()), voters)}
	case len(find(noSpace)) > 0:
		return health{levelFull, r.say("Quota is full"), r.say("Writes that add data are refused. Reads work.")}
	case len(find(diagnosis.Critical)) > 0:
		return health{levelCritical, r.say("Act now"), toSolve}
	case len(find(memberDown)) > 0:
		return health{levelWarning, r.describeDown(c, find(memberDown)), stillServes}
	case len(find(diagnosis.Warning)) > 0:
		return health{levelWarning, r.say("Needs attention"), toSolve}
	}
	return health{levelGood, r.say("Healthy"), serves}
}

// describeDown returns the headline for the problems of members that are down. Read replicas are
// counted apart, and only while all other members run.
func (r *reader) describeDown(c *diagnosis.Cluster, down []Problem) string {
	replicas, replicasDown := 0, 0
	for _, m := range c.Members {
		if !m.IsReplica() {
			continue
		}
		replicas++
		if m.Error != "" && slices.ContainsFunc(down, func(p Problem) bool { return p.Member == cmp.Or(m.Name, m.ID) }) {
			replicasDown++
		}
	}
	if replicasDown == len(down) {
		return r.say("%d of %d read replicas down", replicasDown, replicas)
	}
	return r.say("%d of %d members down", len(down)-replicasDown, len(c.Members)-replicas)
}

// describeMember returns the card of a member. problems has no notes.
func (r *reader) describeMember(m *diagnosis.Member, problems []Problem, isUnchecked bool) memberCard {
	card := memberCard{Level: levelGood, Name: cmp.Or(m.Name, m.ID, "?"), Address: m.Address, Build: m.Build}
	card.State = map[diagnosis.Role]string{
		diagnosis.LeaderRole: r.say("leader"), diagnosis.FollowerRole: r.say("follower"),
		diagnosis.LearnerRole: r.say("learner"), diagnosis.ReplicaRole: r.say("read replica"),
	}[m.Role]

	switch {
	case m.Error != "" && !isUnchecked && m.IsConnected() && !m.Hangs:
		card.Level, card.State = levelWarning, r.say("runs, but does not answer here")
	case m.Error != "" && !isUnchecked && m.IsReplica():
		card.Level, card.State = levelWarning, r.say("read replica, no answer")
	case m.Error != "" && !isUnchecked:
		card.Level, card.State = levelCritical, r.say("no answer")
	case slices.ContainsFunc(problems, func(p Problem) bool { return p.Member == card.Name }):
		card.Level = levelWarning
	}
	if isUnchecked {
		card.State = r.say("%s, not checked", cmp.Or(card.State, r.say("runs")))
	}
	return card
}

// describeUnlisted returns a sentence about the members without a card, or "" if there are none.
func (r *reader) describeUnlisted(status *Status) string {
	if len(status.Unlisted) == 0 {
		return ""
	}
	healthy := len(status.Unlisted) - status.Troubled
	if diagnosis.AreReplicas(status.Unlisted) {
		return r.say("Read replicas not shown: %d healthy, %d with a problem or lag.", healthy, status.Troubled)
	}
	return r.say("Members not shown: %d healthy, %d with a problem or lag.", healthy, status.Troubled)
}

// describeData returns the card with the size of a member's data, its quota and its number of keys.
// It returns nil if the size is unknown. problems are those of the whole cluster. So the card can
// show a full or nearly full quota even if m itself still has room.
func describeData(m *diagnosis.Member, problems []Problem) *dataCard {
	// A metric that the member does not report is NaN. That counts as 0, like a negative value.
	valueOrZero := func(metric string) int64 {
		if n := m.Metrics.Value(metric); n > 0 {
			return int64(n)
		}
		return 0
	}

	// Members of etcd compare their whole file with the quota, and members of Dolmen only the bytes
	// in use. The metric dolmen_backup_enabled tells them apart, because only Dolmen has it.
	sizeMetric := "etcd_mvcc_db_total_size_in_bytes"
	if isDolmen := m.Metrics.Value("dolmen_backup_enabled").IsKnown(); isDolmen {
		sizeMetric = "etcd_mvcc_db_total_size_in_use_in_bytes"
	}
	if !m.Metrics.Value(sizeMetric).IsKnown() {
		return nil
	}

	data := &dataCard{
		Level: levelGood, Used: valueOrZero(sizeMetric), Quota: valueOrZero("etcd_server_quota_backend_bytes"),
		Keys: valueOrZero("etcd_debugging_mvcc_keys_total"),
	}
	isNearQuota := data.Quota > 0 && data.Percent() > warningPercent
	if len(filterProblems(problems, noSpace)) > 0 {
		data.Level = levelFull
	} else if len(filterProblems(problems, quotaLow)) > 0 || isNearQuota {
		data.Level = levelWarning
	}
	return data
}

// describeBackup returns the card for the continuous backup: its lag, and the ages of its last full
// snapshot and its last tested restore.
func (r *reader) describeBackup(status *Status, now time.Time) backupCard {
	seconds := func(n protocol.Number) time.Duration {
		if n > 0 {
			return time.Duration(n) * time.Second
		}
		return 0 // also for an unknown value, which is NaN
	}

	// Only a member that answers and has the backup turned on has a known BackupLag. Take the
	// highest lag and the latest times among such members of this cluster. The times count from
	// the Unix epoch, and stay 0 if no member reports one.
	var lag, lastFull, lastVerified time.Duration
	hasBackup := false
	for _, m := range status.Cluster.Members {
		if m.IsForeign || !m.BackupLag.IsKnown() {
			continue
		}
		hasBackup = true
		lag = max(lag, seconds(m.BackupLag))
		lastFull = max(lastFull, seconds(m.Metrics.Value("dolmen_backup_last_full_timestamp_seconds")))
		lastVerified = max(lastVerified, seconds(m.Metrics.Value("dolmen_backup_last_verified_timestamp_seconds")))
	}

	// If no member reports a backup, the state is "None" only if a member has said that its backup
	// is off. Members that are down or run etcd say nothing.
	card := backupCard{State: r.say("Unknown")}
	if !hasBackup {
		isOff := func(m *diagnosis.Member) bool {
			return m.Metrics.Value("dolmen_backup_enabled") == 0 && !m.IsForeign && !m.IsReplica()
		}
		if slices.ContainsFunc(status.Cluster.Members, isOff) {
			card.State = r.say("None")
		}
		if len(filterProblems(status.Problems, "no-backup")) > 0 { // a tenant does not get this note
			card.Details = []string{r.say("Set --backup-to on all members.")}
		}
		return card
	}

	card.Level, card.State = levelGood, r.say("Up to date")
	if lag > 0 {
		card.State = r.say("%s behind", r.formatAge(lag))
	}
	age := func(sinceEpoch time.Duration) string { return r.formatAge(now.Sub(time.Unix(0, 0).Add(sinceEpoch))) }
	if lastFull > 0 {
		card.Details = append(card.Details, r.say("Last full snapshot: %s ago", age(lastFull)))
	}
	if lastVerified > 0 {
		card.Details = append(card.Details, r.say("Last tested restore: %s ago", age(lastVerified)))
	}

	if len(filterProblems(status.Problems, "backup-lags"))+len(filterProblems(status.Problems, "recent-gap")) > 0 {
		card.Level = levelWarning
	}
	if len(filterProblems(status.Problems, "backup-fails")) > 0 {
		card.Level, card.State = levelWarning, r.say("Cannot be written")
	}
	if len(filterProblems(status.Problems, "backup-unsound")) > 0 {
		card.Level, card.State = levelCritical, r.say("Restore has failed")
	}
	return card
}

// formatAge returns a duration in its largest unit of which it has at least two.
func (l language) formatAge(age time.Duration) string {
	const day = 24 * time.Hour
	switch {
	case age >= 2*day:
		return l.say("%d days", int(age/day))
	case age >= 2*time.Hour:
		return l.say("%d h", int(age/time.Hour))
	case age >= 2*time.Minute:
		return l.say("%d min", int(age/time.Minute))
	}
	return l.say("%d s", max(int(age/time.Second), 0))
}

// formatPercent returns the width of a bar, in percent. A part that is not 0 stays visible.
func formatPercent(part, whole int64) string {
	if part <= 0 || whole <= 0 {
		return "0"
	}
	return fmt.Sprintf("%.1f%%", min(max(100*float64(part)/float64(whole), 1), 100))
}
