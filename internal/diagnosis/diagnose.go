package diagnosis

import (
	"slices"
	"strings"
)

// Problems returns all problems. Those that an operator should solve first come first.
func Problems() []Problem {
	return slices.Concat(lostFileProblems(), damageProblems(), moveProblems(), refusalProblems(),
		memberProblems(), diskProblems(), dataProblems(), toleranceProblems(), siteProblems(),
		replicaProblems(), settingsProblems(),
		loadProblems(), resourceProblems(), forceProblems(), prefixProblems(), certificateProblems(),
		clientCertificateProblems(), clusterKeyProblems(), upgradeProblems(), backupProblems(), securityProblems(),
		eventProblems(), distanceProblems())
}

// Describe returns the sentence of a problem about a member, for example "this member".
func Describe(key, member string) string {
	for _, p := range Problems() {
		if p.Key == key {
			return strings.NewReplacer("{member}", member, "{left}", "less than 30 days").Replace(p.Sentence)
		}
	}
	return key
}

// Finding is a problem that a member has, with the text for its situation.
type Finding struct {
	Key string
	Text
	Member *Member

	problem *Problem
}

// Diagnose returns what is wrong with a cluster. The findings are in the order of Problems.
func (c *Cluster) Diagnose() (all []Finding) {
	problems := Problems()
	for i := range problems {
		p := &problems[i]
		for _, m := range c.Members {
			if !p.isFoundAt(c, m) {
				continue
			}
			all = append(all, Finding{Key: p.Key, Text: p.textFor(c, m), Member: m, problem: p})
			if p.OfCluster {
				break
			}
		}
	}
	return all
}
