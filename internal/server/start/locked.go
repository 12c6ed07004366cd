package start

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// ErrWouldOpen means that a member of a cluster with TLS has lost the settings for it.
var ErrWouldOpen = errors.New("this member has had TLS, but has neither a cluster key nor peer certificates now")

// CheckStaysLocked returns ErrWouldOpen if a missing setting would make a member of a cluster with
// TLS serve other machines without it. URLs on loopback pass, and so do those that the operator has
// written with "http".
func (s Starter) CheckStaysLocked(eng engine.Engine, from Result) error {
	if !from.Reopened || s.Config.OpenByDefault == "" {
		return nil
	}
	committed, err := s.CommittedMembers(eng, from)
	if err != nil {
		return err
	}
	// A member that was stopped in its first run may not find itself in its log yet.
	self, _ := runningCluster{members: slices.Concat(committed, from.InitialMembers)}.member(from.Member)
	return s.checkStaysLocked(self)
}

// checkStaysLocked is CheckStaysLocked for this member as its cluster has stored it.
func (s Starter) checkStaysLocked(self membership.Member) error {
	stored, peer := self.OriginalPeerURLs(), &s.Config.PeerTLS
	if peer.HasCertificate() || peer.AutoTLS || !membership.DropsTLS(stored, s.Config.OpenByDefault) {
		return nil
	}
	return fmt.Errorf("%w: its cluster knows it as %s, and it would serve its data at %s; %s",
		ErrWouldOpen, strings.Join(stored, ","), s.Config.OpenByDefault, membership.RestoreTLSAdvice)
}
