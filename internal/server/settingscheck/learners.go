package settingscheck

import (
	"context"
	"slices"

	"github.com/dolmen-io/dolmen/internal/base/chans"
	"github.com/dolmen-io/dolmen/internal/peers"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// Any member may write the backup, so all must elect the same recipients, from the settings of all
// members. Learners do not ask each other for these. The voters pass them on.

// memberBackup has the settings by which a member takes part in the backup.
type memberBackup struct {
	Target     string `json:"target,omitempty"`
	Recipients string `json:"recipients,omitempty"`
	Keep       string `json:"keep,omitempty"` // empty for the default

	// IsSilent is true if the member has not answered the last request. The other fields are then
	// the last known ones.
	IsSilent bool `json:"silent,omitempty"`
}

func (r reportedSettings) backup() memberBackup {
	return memberBackup{
		Target: r.settings["backup-to"], Recipients: r.settings["backup-recipients"], IsSilent: !r.answers,
		Keep: r.settings["backup-keep"],
	}
}

// learnersReport is the document in which a voter passes on the backups of the learners. It never
// changes.
type learnersReport struct {
	backups map[uint64]memberBackup
	digest  string
}

// newLearnersReport returns the report about those learners among members that have been asked.
func newLearnersReport(members []membership.Member, asked map[uint64]reportedSettings) *learnersReport {
	backups := map[uint64]memberBackup{}
	for _, m := range members {
		if report, wasAsked := asked[m.ID]; wasAsked && m.IsLearner {
			backups[m.ID] = report.backup()
		}
	}
	return &learnersReport{backups: backups, digest: peers.Digest(backups)}
}

// LearnersReport returns the document in which this member passes on the backups of the learners.
func (c *Checker) LearnersReport() any { return c.learners.Load().backups }

// askVoters returns the backups of the learners as the voters among members report them. A learner
// is silent only if no voter reaches it. isReported is false if no voter has sent a report.
func (c *Checker) askVoters(
	ctx context.Context, members []membership.Member,
) (backups map[uint64]memberBackup, isReported bool) {
	reports := make([]map[uint64]memberBackup, len(members)) // nil without a report
	chans.Each(members, func(i int, m membership.Member) {
		if m.IsLearner {
			return
		}
		report := map[uint64]memberBackup{}
		if isReported, err := c.Peers.Learners(ctx, m, &report); isReported && err == nil {
			reports[i] = report
		}
	})

	backups = map[uint64]memberBackup{}
	for _, report := range reports {
		for id, backup := range report {
			if known, found := backups[id]; !found || known.IsSilent {
				backups[id] = backup
			}
		}
	}
	return backups, slices.ContainsFunc(reports, func(r map[uint64]memberBackup) bool { return r != nil })
}
