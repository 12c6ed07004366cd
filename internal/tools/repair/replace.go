// Package repair replaces and removes members of a running cluster, as a client of it, and answers
// whether one may be stopped. It stores no progress: each step follows from the member list, so a
// second call continues an interrupted one.
package repair

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/types"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/base/display"
	"github.com/dolmen-io/dolmen/internal/client/remote"
	"github.com/dolmen-io/dolmen/internal/client/rpcerr"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

const (
	// replaceInterval is the time between two surveys of the cluster. replacePatience is how long
	// Replace retries errors silently, before it gives up or reports them. Some errors pass by
	// themselves: a cluster adds a member only when the others have been connected for five
	// seconds.
	replaceInterval, replacePatience = 500 * time.Millisecond, 15 * time.Second
	// replaceTimeout is the timeout of a login, and of each request to the contact.
	replaceTimeout = 10 * time.Second
)

// ReplaceOptions are the arguments of Replace.
type ReplaceOptions struct {
	Client  *remote.Client
	Flags   string // the TLS and user flags for suggested commands, quoted for a shell
	Address string // the peer address of the new member; by default that of the lost one

	// IsConfirmed allows the replacement, and the removal of a learner at another address, without
	// a question.
	IsConfirmed bool
	// Confirm shows a warning to the operator, and returns nil after a yes. It is nil if there is
	// no operator to ask.
	Confirm func(ctx context.Context, warning string) error

	// OnEvent gets the messages for the operator.
	OnEvent func(Event)
	// OnProgress gets the progress of the new member, in bytes or in log entries. It may be nil.
	OnProgress func(done, total int64, inEntries bool)
}

// replacer has the state of a call of Replace.
type replacer struct {
	ReplaceOptions

	// lost is the lost member, and successor the new one. They are zero as long as they are
	// unknown: lost if an earlier call has removed it, and successor until it is in the cluster.
	lost, successor membership.Member
	target          membership.Replacement
	chosen          bool   // choose has succeeded
	begun           bool   // this call or an earlier one has changed the cluster
	told            string // the last message
	isLost          bool   // the operator has confirmed that the member is lost
	wasBack         bool   // the member of an earlier call's replacement ran again when this call began

	// voters is the number of voters that the cluster has before and after the replacement.
	voters int
	// dispensable is the ID of the learner whose removal was last advised or confirmed.
	dispensable uint64
}

// Replace replaces the named member, and retries until the replacement is complete. A final error,
// a refused user or the end of ctx ends it at once. Other errors are retried silently for
// replacePatience. After that, Replace gives up if the cluster is still unchanged. If the
// replacement has begun, it reports the error as an Event and keeps trying.
func Replace(ctx context.Context, name string, o ReplaceOptions) error {
	c := &replacer{ReplaceOptions: o}

	// replacePatience counts from patientSince. Waiting for the new member is not a failure, so it
	// restarts the count.
	patientSince := time.Now()
	for {
		err := c.advance(ctx, name)
		switch {
		case errors.Is(err, membership.ErrReplaced), errors.Is(err, errTakenBack):
			return nil
		case rpcerr.IsFinal(err), remote.NeedsOtherLogin(err):
			return err
		case ctx.Err() != nil:
			return ctx.Err()
		case errors.Is(err, membership.ErrLearnerNotReady), errors.Is(err, errLookAgain):
			patientSince = time.Now()
		case time.Since(patientSince) < replacePatience: // the error may pass
		case c.begun:
			c.tell(Event{Step: "wait", Text: "Waiting: " + err.Error()})
		default: // give up; if no endpoint is reachable, that is reported instead of err
			return cmp.Or(c.Client.Access.CheckReachable(ctx), err)
		}
		deadline.Sleep(ctx, replaceInterval)
	}
}

// advance makes all membership changes that are possible now. It always returns an error, which
// says why it cannot make the next change: membership.ErrReplaced if the replacement is complete.
func (c *replacer) advance(ctx context.Context, name string) error {
	v, err := c.look(ctx)
	if err != nil {
		return err
	}

	if !c.chosen {
		if err := c.choose(v, name); err != nil {
			return rpcerr.Final(err)
		}
		c.chosen = true
		if err := c.checkAdministrator(ctx, v); remote.NeedsOtherLogin(err) {
			return err
		}
	}

	for {
		if err := c.trackSuccessor(v); err != nil {
			return err
		}
		next, err := c.target.Next(v.members, v.health)
		if err != nil {
			return c.explain(ctx, v, err)
		}
		if err := c.confirmLoss(ctx); err != nil {
			return err
		}
		if err := c.confirmDisplacement(ctx, v); err != nil {
			return err
		}

		if err := c.change(ctx, v, next); err != nil {
			return err
		}
		c.begun = true
		if next.Kind == membership.RemoveNode {
			c.tell(Event{Step: "remove", Text: fmt.Sprintf("Member %s was removed.", types.ID(next.ID))})
		}
	}
}

// confirmLoss asks the operator, if there is one, before a replacement begins. It returns
// errLookAgain after a yes.
func (c *replacer) confirmLoss(ctx context.Context) error {
	if c.begun || c.isLost || c.IsConfirmed || c.Confirm == nil {
		return nil
	}
	warning := "This replaces member " + describeMember(c.lost) + " by a new one without data. " +
		"If the member has only stopped and still has its data, start it instead."
	if err := c.Confirm(ctx, warning); err != nil {
		return cmp.Or(ctx.Err(), rpcerr.Final(err))
	}
	c.isLost = true
	return errLookAgain
}

// Event is a message about a replacement.
type Event struct {
	// Step is start (the operator has to start the new member), wait, remove, done, or kept (the
	// member is back, and an earlier replacement was taken back).
	Step string `json:"step"`
	Text string `json:"text"`
	// Lost and New are the IDs of the members. They are empty as long as they are unknown.
	Lost string `json:"lost"`
	New  string `json:"new"`
	// Command starts the new member, and Hint says more about that.
	Command string `json:"command,omitempty"`
	Hint    string `json:"-"`
	// Environment has the settings of Command as lines of an environment file.
	Environment []string `json:"environment,omitempty"`
}

// String returns the message as lines for people.
func (e Event) String() string {
	if e.Command == "" {
		return e.Text + "\n"
	}
	return e.Text + "\n\n    " + e.Command + "\n\n" + e.Hint
}

// tell reports a message, unless its text repeats the previous one. For the output in JSON, it adds
// the IDs of the lost and the new member, as far as they are known.
func (c *replacer) tell(e Event) {
	if e.Text == c.told {
		return
	}
	c.told = e.Text
	if c.lost.ID != 0 {
		e.Lost = types.ID(c.lost.ID).String()
	}
	if c.successor.ID != 0 {
		e.New = types.ID(c.successor.ID).String()
	}
	c.OnEvent(e)
}

// explain tells the operator why the replacement has no next change. err is the reason that
// membership.Replacement.Next has given.
//
// If the replacement is complete, or waits for the new member to start or catch up, explain reports
// that and returns err. For a fault that the operator can correct, it returns a new error with
// advice. That is a final error if the command cannot succeed by waiting; otherwise Replace
// retries. explain returns other errors unchanged.
func (c *replacer) explain(ctx context.Context, v *clusterView, err error) error {
	switch {
	case errors.Is(err, membership.ErrReplaced):
		c.tell(Event{
			Step: "done",
			Text: fmt.Sprintf("Member %s has the vote of the lost member now.", describeMember(c.successor)),
		})
		return err
	case errors.Is(err, membership.ErrLearnerNotReady):
		// A new member that is down and has never run is no fault: it has yet to be started.
		hasStoppedAgain := c.successor.HasRun() && v.health(c.successor.ID) == membership.Down
		if hasStoppedAgain {
			c.dispensable = c.successor.ID
			return fmt.Errorf(
				"the new member %s does not answer; start it, or if its data is lost too, run `%s`",
				describeMember(c.successor), c.removeCommand(c.successor))
		}
		c.tellStart(v)
		c.showProgress(ctx, v)
		return err
	case errors.Is(err, membership.ErrVoterDown):
		return fmt.Errorf("%s; `%s` says why", strings.TrimPrefix(err.Error(), "membership: "),
			c.Client.Access.CommandLine("status", c.Flags))
	case errors.Is(err, membership.ErrNotLost):
		return c.explainNotLost(v)
	}
	return err
}

// errTakenBack says that a call has only had to undo the replacement that an earlier one has begun.
var errTakenBack = errors.New("the replacement was taken back")

// explainNotLost returns the error for the case that the member to replace runs.
func (c *replacer) explainNotLost(v *clusterView) error {
	lost := c.lost.Label()
	switch {
	case slices.ContainsFunc(v.members, membership.Member.IsBeingReplaced):
		return fmt.Errorf("member %s runs again, and so does the new member at its address; stop one of them", lost)
	case c.wasBack:
		c.tell(Event{Step: "kept", Text: fmt.Sprintf("Member %s runs again, and keeps its place.", lost)})
		return errTakenBack
	case c.begun:
		return rpcerr.Final(fmt.Errorf("member %s runs again, and keeps its place", lost))
	}
	return fmt.Errorf("other members are connected to member %s; stop it first", lost)
}

// removeCommand returns the command line that removes a member.
func (c *replacer) removeCommand(m membership.Member) string {
	return c.Client.Access.CommandLine("ctl member remove "+types.ID(m.ID).String(), c.Flags)
}

// showProgress asks the new member how much of the data it has, and calls OnProgress. That
// counts bytes while the member receives a snapshot, and otherwise applied entries of the log.
// The totals come from the contact's metrics.
func (c *replacer) showProgress(ctx context.Context, v *clusterView) {
	if c.OnProgress == nil {
		return
	}

	size := int64(v.contact.Metrics.Value("etcd_mvcc_db_total_size_in_bytes"))
	committed := int64(v.contact.Metrics.Value("etcd_server_proposals_committed_total"))
	for _, u := range c.successor.PeerURLs {
		switch joining, err := c.Client.FetchJoinProgress(ctx, u); {
		case err != nil: // the new member may not run yet
		case joining.Received > 0: // it receives a snapshot of about the contact's size
			c.OnProgress(joining.Received, size, false)
		case joining.Applied > 0: // it catches up with the log
			c.OnProgress(int64(joining.Applied), committed, true)
		}
	}
}

// choose decides which member is replaced, and at which address. name normally identifies the lost
// member. If an interrupted call has already removed that member, name identifies the new one.
// choose sets c.lost, c.target, c.voters and c.begun. It fails if the replacement must not begin.
func (c *replacer) choose(v *clusterView, name string) error {
	// An automatic replacement waits while other voters are down, because the cluster may yet need
	// the lost member. Here the operator has given that member up, so a healthy majority is enough.
	c.target.OthersMayBeDown = true
	m, err := findMember(v.members, name)
	if err != nil {
		return err
	}

	switch {
	case m.IsReplica():
		return fmt.Errorf("member %s is a read replica, and needs no replacement; if its data is lost, start it with "+
			"an empty data directory; if its machine is gone for good, run `%s`", m.Label(), c.removeCommand(m))
	case m.IsLearner && membership.MayLackVote(v.members):
		// The cluster looks as if an earlier call had removed the lost member, and had ended before
		// the promotion. So m is taken for the new member, and c.lost stays zero.
		c.begun, c.target.PeerURLs, c.voters = true, m.PeerURLs, len(membership.WithoutReplicas(v.members))
		return nil
	case m.IsLearner:
		return fmt.Errorf(
			"member %s is a learner, and only voters can be replaced; if its data is lost, run `%s` and add it again",
			m.Label(), c.removeCommand(m))
	}

	c.lost, c.target.Lost, c.voters = m, m.ID, len(v.voterLabels())

	// If an earlier call has begun to replace m, this call continues that. A new replacement must
	// not begin while another one is under way, or while m still answers.
	c.begun = m.IsBeingReplaced()
	c.wasBack = c.begun && v.health(m.ID) != membership.Down
	if at := slices.IndexFunc(v.members, membership.Member.IsBeingReplaced); at >= 0 && !c.begun {
		unfinished := v.members[at].Label()
		return fmt.Errorf("members are replaced one at a time; first complete the replacement of %s with `%s`",
			unfinished, c.Client.Access.CommandLine("cluster replace "+display.ShellLine(unfinished), c.Flags))
	}
	seen := v.find(m.ID)
	answers := seen != nil && seen.Error == ""
	if answers && !c.begun {
		return fmt.Errorf("member %s runs, and answers at %s; stop it first if you want to replace it",
			m.Label(), seen.Address)
	}

	if c.Address == "" { // by default, the new member has the address of the lost one
		return nil
	}
	return c.chooseAddress(v)
}

// chooseAddress sets the peer URLs of the new member from --address. The address must not be that
// of a read replica, or of a voter other than c.lost. It may be that of another learner, which then
// becomes the successor.
func (c *replacer) chooseAddress(v *clusterView) (err error) {
	if c.target.PeerURLs, err = completeAddress(c.Address, c.lost.OriginalPeerURLs()); err != nil {
		return err
	}
	for _, other := range v.members {
		maySucceed := other.Role() == membership.Learner
		if other.ID != c.lost.ID && !maySucceed && slices.Equal(other.PeerURLs, c.target.PeerURLs) {
			return fmt.Errorf("--address=%s is the address of member %s", c.Address, other.Label())
		}
	}
	return nil
}
