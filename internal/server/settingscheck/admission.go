package settingscheck

import (
	"context"
	"slices"
	"strconv"
	"sync"
	"time"

	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/diagnosis"
	"github.com/dolmen-io/dolmen/internal/member"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

const (
	// knowsReplicas is a name without a flag in the settings of a member. Versions that know read
	// replicas report it.
	knowsReplicas = "knows-read-replicas"

	// admissionTimeout is how long a silent member delays the addition of a learner.
	admissionTimeout = time.Second
)

// AskLearnerTerms returns the terms on which the members accept a new learner. It asks them anew,
// because one may just have been restarted with another limit. For a silent member, its last report
// counts.
func (c *Checker) AskLearnerTerms(ctx context.Context) member.LearnerTerms {
	ctx, cancel := context.WithTimeout(ctx, admissionTimeout)
	defer cancel()

	// A lost voter must not keep its own successor out.
	others := slices.DeleteFunc(c.Roster.Partners(), membership.Member.IsBeingReplaced)
	before, reports := c.lastReports(), make([]diagnosis.Settings, len(others))
	var requests sync.WaitGroup
	for i, other := range others {
		if other.IsLearner && !other.HasRun() {
			continue
		}
		requests.Go(func() {
			if err := c.Peers.PresentSettings(ctx, other, &reports[i]); err != nil {
				reports[i] = before[other.ID].settings
			}
		})
	}
	requests.Wait()

	// The limit of a read replica counts only if no other member reports one.
	terms, isProvisional := member.LearnerTerms{Limit: c.Flags.MaxLearners}, c.Roster.IsReplica()
	for i, other := range others {
		if limit, isKnown := learnerLimitOf(reports[i]); isKnown && (limit < terms.Limit || isProvisional) {
			terms.Limit, terms.LimitedBy, isProvisional = limit, other.Label(), false
		}
		if !other.IsLearner && reports[i][knowsReplicas] == "" {
			terms.Unaware = append(terms.Unaware, other.Label())
		}
	}
	return terms
}

// learnerLimitOf returns the --max-learners in the settings of a member. etcd reports none.
func learnerLimitOf(s diagnosis.Settings) (limit int, isKnown bool) {
	text, isReported := s["max-learners"]
	if isReported && text == "" {
		return config.Default().MaxLearners, true
	}
	limit, err := strconv.Atoi(text)
	return limit, err == nil
}
