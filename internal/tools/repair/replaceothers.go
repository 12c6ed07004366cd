package repair

// Other operators, and the leader, can change the members while "cluster replace" runs. This file
// keeps the command from undoing their changes, and from taking them for its own success.

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/dolmen-io/dolmen/internal/base/display"
	"github.com/dolmen-io/dolmen/internal/client/rpcerr"
	"github.com/dolmen-io/dolmen/internal/diagnosis"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// errLookAgain says that the operator has answered a question, during which the cluster may have
// changed.
var errLookAgain = errors.New("the view of the cluster is outdated")

// trackSuccessor updates c.successor and c.target from the members in v. It returns a final error
// if changes of others have made the replacement impossible or needless. Otherwise
// membership.ErrReplaced means that c.successor is a voter in v.
func (c *replacer) trackSuccessor(v *clusterView) error {
	_, hasLost := membership.Find(v.members, c.lost.ID)
	if _, found := membership.Find(v.members, c.target.Successor); !found && c.target.Successor != 0 {
		// The removal is expected if the lost member is back, or if this call has advised it.
		isExpected := hasLost && (v.health(c.lost.ID) != membership.Down || c.dispensable == c.successor.ID)
		if !isExpected {
			return c.newConflictError(v, "the new member "+describeMember(c.successor)+" was removed")
		}
		c.target.Successor = 0
	}

	if c.target.Successor == 0 {
		found, err := c.target.FindSuccessor(v.members)
		if err != nil {
			return rpcerr.Final(
				errors.New("there are several learners; name the address of the new member with --address"),
			)
		}
		c.target.Successor = found.ID
	}
	successor, hasSuccessor := membership.Find(v.members, c.target.Successor)
	if hasSuccessor {
		c.successor = successor
	}

	switch {
	case hasLost:
	case !hasSuccessor:
		return c.newConflictError(v, "the lost member was removed")
	case successor.IsLearner && len(v.voterLabels()) >= c.voters:
		return c.newConflictError(v, "another member was promoted instead of the learner "+describeMember(successor))
	}
	return nil
}

// newConflictError returns the error for a change of the members that this call has not made.
func (c *replacer) newConflictError(v *clusterView, change string) error {
	return rpcerr.Final(fmt.Errorf(
		"this replacement has failed, because %s meanwhile, perhaps by another operator; the voters are now %s; see `%s`",
		change, strings.Join(v.voterLabels(), ", "), c.Client.Access.CommandLine("status", c.Flags)))
}

// confirmDisplacement returns nil unless the replacement would remove a learner without the
// operator's consent. Another operator may be about to start that learner. If possible it asks,
// and returns errLookAgain after a yes.
func (c *replacer) confirmDisplacement(ctx context.Context, v *clusterView) error {
	learner, found := c.target.FindDisplaced(v.members, v.health)
	if !found || c.IsConfirmed || c.dispensable == learner.ID {
		return nil
	}

	obstacle := "the learner " + describeMember(learner) + " has not started yet, and another operator may be waiting for it"
	if c.Confirm == nil {
		if c.mayBeLeadersChoice(v, learner) {
			return nil
		}
		words := "cluster replace " + display.ShellLine(c.lost.Label()) +
			" --address=" + display.ShellLine(c.Address)
		return rpcerr.Final(fmt.Errorf("%s; to use it, leave out --address; to remove it, run `%s`",
			obstacle, c.Client.Access.CommandLine(words+" --yes", c.Flags)))
	}

	if err := c.Confirm(ctx, "This replacement removes a member: "+obstacle+"."); err != nil {
		return cmp.Or(ctx.Err(), rpcerr.Final(err))
	}
	c.dispensable = learner.ID
	return errLookAgain
}

// mayBeLeadersChoice reports whether a learner is as --replace-after adds it. The leader only
// guesses the address, and scripts correct that with --address.
func (c *replacer) mayBeLeadersChoice(v *clusterView, learner membership.Member) bool {
	shared, _ := v.SettingsFor(c.lost.Name, nil)
	isAutomatic := slices.ContainsFunc(shared, func(s diagnosis.Setting) bool { return s.Flag == "replace-after" })
	return isAutomatic && slices.Equal(learner.PeerURLs, c.lost.OriginalPeerURLs())
}
