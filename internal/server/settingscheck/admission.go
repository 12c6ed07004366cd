package settingscheck

import (
	"context"
	"slices"
	"strconv"
	"time"

	"github.com/dolmen-io/dolmen/internal/base/chans"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/member/operations"
	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// admissionTimeout is how long a silent member delays the addition of a learner.
const admissionTimeout = time.Second

// AskLearnerTerms returns the terms on which the members accept a new learner. It asks them anew,
// because one may just have been restarted with another limit. For a silent member, its last report
// counts.
func (c *Checker) AskLearnerTerms(ctx context.Context) operations.LearnerTerms {
	ctx, cancel := context.WithTimeout(ctx, admissionTimeout)
	defer cancel()

	// A lost voter must not keep its own successor out.
	others := slices.DeleteFunc(c.Roster.Partners(), membership.Member.IsBeingReplaced)
	before, reports := c.lastReports(), make([]reportedSettings, len(others))
	chans.Each(others, func(i int, other membership.Member) {
		if other.IsLearner && !other.HasRun() {
			return
		}
		var err error
		if reports[i].program, err = c.Peers.AskProgram(ctx, other); err == nil {
			err = c.Peers.PresentSettings(ctx, other, &reports[i].settings)
		}
		if err != nil {
			reports[i] = before[other.ID]
		}
	})

	// The limit of a read replica counts only if no other member reports one.
	terms := operations.LearnerTerms{Limit: c.Flags.MaxLearners}
	isProvisional := !c.Roster.Role().Can(membership.IsAwaited)
	for i, other := range others {
		limit, isKnown := learnerLimitOf(reports[i].settings)
		if isKnown && (limit < terms.Limit || isProvisional) {
			terms.Limit, terms.LimitedBy, isProvisional = limit, other.Label(), false
		}
		if !other.IsLearner && !reports[i].program.IsDolmen() {
			terms.Unaware = append(terms.Unaware, other.Label())
		}
	}
	return terms
}

// learnerLimitOf returns the --max-learners in the settings of a member. etcd reports none.
func learnerLimitOf(s protocol.Settings) (limit int, isKnown bool) {
	text, isReported := s["max-learners"]
	if isReported && text == "" {
		return config.Default().MaxLearners, true
	}
	limit, err := strconv.Atoi(text)
	return limit, err == nil
}
