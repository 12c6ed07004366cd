package online

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	neturl "net/url"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/client/pkg/v3/types"
	"google.golang.org/grpc"
	"google.golang.org/grpc/status"

	"github.com/dolmen-io/dolmen/internal/command"
	"github.com/dolmen-io/dolmen/internal/deadline"
	"github.com/dolmen-io/dolmen/internal/diagnosis"
	"github.com/dolmen-io/dolmen/internal/peers"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

const (
	// replaceInterval is the time between two surveys of the cluster. replacePatience is how long
	// run retries errors silently, before it gives up or prints them. Some errors pass by
	// themselves: a cluster adds a member only when the others have been connected for five
	// seconds.
	replaceInterval, replacePatience = 500 * time.Millisecond, 15 * time.Second
	// replaceTimeout is the timeout of a login, and of each request to the contact.
	replaceTimeout = 10 * time.Second
)

// ClusterCommand returns the command "cluster".
func ClusterCommand(p *command.Process) *cobra.Command {
	cmd := &cobra.Command{
		Use:     "cluster COMMAND",
		Short:   "Replace or remove members of a running cluster",
		Example: "  dolmen cluster replace c\n  dolmen cluster remove d e",
		Args:    cobra.NoArgs,
		RunE:    func(*cobra.Command, []string) error { return errors.New("a command is missing: replace or remove") },
	}
	cmd.AddCommand(replaceCommand(p), removeCommand(p))
	return cmd
}

// replaceCall is a call of "cluster replace".
type replaceCall struct {
	statusCall
	address string // --address
	yes     bool   // --yes
	in      io.Reader
	bar     *command.ProgressBar

	// lost is the lost member, and successor the new one. They are zero as long as they are
	// unknown: lost if an earlier call has removed it, and successor until it is in the cluster.
	lost, successor membership.Member
	target          membership.Replacement
	chosen          bool   // choose has succeeded
	begun           bool   // this call or an earlier one has changed the cluster
	told            string // the last message

	// voters is the number of voters that the cluster has before and after the replacement.
	voters int
	// dispensable is the ID of the learner whose removal was last advised or confirmed.
	dispensable uint64
}

// replaceCommand returns the command "cluster replace".
func replaceCommand(p *command.Process) *cobra.Command {
	c := &replaceCall{statusCall: statusCall{Process: p}, bar: p.ProgressBar()}
	cmd := &cobra.Command{
		Use:   "replace MEMBER",
		Short: "Replace a member whose data or machine is lost",
		Long: `Replaces a member that has lost its data or its machine. It prints the command that starts the new member, and waits
until that has all data. Then the new member gets the vote of the lost one.

MEMBER is the name, the ID or an address of the lost member. A majority of the members must be healthy. Until the new
one has all data, the lost one keeps its place if it comes back.

You can interrupt the command and run it again to continue. It fails if others remove the new member
meanwhile. If a learner at another --address has not started yet, the command asks before it removes that learner.`,
		Example: "  dolmen cluster replace c\n  dolmen cluster replace c --address 10.0.0.9      the new member is on another machine",
		Args:    command.OneArgument("member"),
		RunE: func(cmd *cobra.Command, args []string) error {
			if err := c.connect(cmd); err != nil {
				return command.Failure(err)
			}
			c.in = cmd.InOrStdin()
			return p.RunInterruptible(cmd.Context(), func(ctx context.Context) error { return c.run(ctx, args[0]) })
		},
	}
	// The flags for timeouts are left out, because the command has its own.
	addAccessFlags(cmd.Flags(), accessFlagsWithoutTimeouts()...)
	c.form.AddFlags(cmd, command.FormatSimple, command.FormatJSON)
	cmd.Flags().StringVar(&c.address, "address", "", "peer address of the new member, if it differs")
	cmd.Flags().BoolVarP(&c.yes, "yes", "y", false, "do not ask before a learner at another address is removed")
	return cmd
}

// clusterView is the state of a cluster at one moment.
type clusterView struct {
	*diagnosis.Cluster
	members []membership.Member
	contact *diagnosis.Member // the member that gets the requests
}

// health returns the health of a member.
func (v *clusterView) health(id uint64) membership.Health {
	if m := v.find(id); m != nil {
		return m.Health()
	}
	return membership.Down
}

func (v *clusterView) find(id uint64) *diagnosis.Member {
	for _, m := range v.Members {
		if m.ID == types.ID(id).String() && !m.IsForeign {
			return m
		}
	}
	return nil
}

// look asks all members for their health, chooses one as the contact, and asks it for the list of
// members. With --user, it also logs in if needed. It fails if the password is wrong, the cluster
// has no quorum, or there is no contact. After an error, the caller must not use the view.
//
// The contact gets the membership changes. It is a voter that serves requests and runs Dolmen. A
// member of etcd would refuse to add the new member while one of three voters is down.
func (c *replaceCall) look(ctx context.Context) (*clusterView, error) {
	v := &clusterView{Cluster: c.survey(ctx)}
	if err := c.checkPassword(); err != nil {
		return nil, finalError{err}
	}
	if !v.HasQuorum() {
		return nil, fmt.Errorf(
			"no member can be replaced without a majority, which the cluster lacks without %s; start them, "+
				"or if their data is lost, see `%s`", nameMembers(v.Missing()), c.access.commandLine("status", c.flags))
	}

	isEtcd := func(m *diagnosis.Member) bool { return strings.HasPrefix(m.Build, "etcd ") }
	v.contact = diagnosis.ChooseContact(slices.DeleteFunc(v.Voters(), isEtcd))
	if v.contact == nil || !v.contact.Serves {
		return nil, fmt.Errorf("no member of Dolmen serves requests; check --endpoints, and see `%s`",
			c.access.commandLine("status", c.flags))
	}

	listMembers := func(ctx context.Context, cluster pb.ClusterClient) ([]*pb.Member, error) {
		r, err := cluster.MemberList(ctx, &pb.MemberListRequest{Linearizable: true})
		return r.GetMembers(), err
	}
	err := c.request(ctx, v, listMembers)

	// With --user, the membership changes that follow need a token of that user. A failed request
	// may mean that the token has expired. A successful one does not prove that there is a token,
	// because a client certificate may be enough for the list.
	needsToken := err != nil || c.client.token == ""
	if c.access.user != "" && needsToken {
		if err = c.logIn(v.contact.Address); err == nil {
			err = c.request(ctx, v, listMembers)
		}
	}
	return v, err
}

// logIn gets a token from the member at a URL. The endpoints may include members of other clusters.
func (c *replaceCall) logIn(url string) (err error) {
	a := *c.access
	a.endpoints, a.timeout = []string{url}, replaceTimeout
	c.client.token, err = a.logIn(a.user, a.password)
	return err
}

// call lets send make a request over a connection to the contact.
func (c *replaceCall) call(
	ctx context.Context, v *clusterView, send func(context.Context, *grpc.ClientConn) error,
) error {
	// Connect to the contact only, with the token that c already has. The user is cleared, or the
	// new client would log in again.
	a := *c.access
	a.endpoints, a.user, a.token = []string{v.contact.Address}, "", c.client.token
	client, err := a.connect(nil, nil)
	if err != nil {
		return err
	}
	defer func() { _ = client.Close() }() // no request is in flight

	ctx, cancel := context.WithTimeout(ctx, replaceTimeout)
	defer cancel()
	if err := send(ctx, client.ActiveConnection()); err != nil {
		// The operator reads this error, so gRPC's prefix with the status code is left out.
		return errors.New(status.Convert(err).Message())
	}
	return nil
}

// checkAdministrator returns an error if the user may not change members. A call that continues a
// replacement would otherwise learn that only when the new member has all data.
func (c *replaceCall) checkAdministrator(ctx context.Context, v *clusterView) error {
	return c.call(ctx, v, func(ctx context.Context, conn *grpc.ClientConn) error {
		_, err := pb.NewAuthClient(conn).RoleList(ctx, &pb.AuthRoleListRequest{}) // it needs the same role
		return err
	})
}

// request sends a request to the contact. The response has all members of the cluster, which
// request stores in v.
func (c *replaceCall) request(
	ctx context.Context, v *clusterView, send func(context.Context, pb.ClusterClient) ([]*pb.Member, error),
) error {
	var list []*pb.Member
	if err := c.call(ctx, v, func(ctx context.Context, conn *grpc.ClientConn) (err error) {
		list, err = send(ctx, pb.NewClusterClient(conn))
		return err
	}); err != nil {
		return err
	}

	v.members = nil
	for _, m := range list {
		v.members = append(v.members, membership.Member{
			ID:         m.GetID(),
			Name:       m.GetName(),
			PeerURLs:   m.GetPeerURLs(),
			ClientURLs: m.GetClientURLs(),
			IsLearner:  m.GetIsLearner(),
		})
	}
	return nil
}

// change makes a membership change, and updates the members in v from the response.
func (c *replaceCall) change(ctx context.Context, v *clusterView, next membership.Change) error {
	return c.request(ctx, v, func(ctx context.Context, cluster pb.ClusterClient) ([]*pb.Member, error) {
		switch {
		case next.Promote:
			r, err := cluster.MemberPromote(ctx, &pb.MemberPromoteRequest{ID: next.ID})
			return r.GetMembers(), err
		case next.Kind == membership.AddLearnerNode:
			r, err := cluster.MemberAdd(ctx, &pb.MemberAddRequest{PeerURLs: next.Member.PeerURLs, IsLearner: true})
			return r.GetMembers(), err
		case next.Kind == membership.UpdateNode:
			r, err := cluster.MemberUpdate(ctx, &pb.MemberUpdateRequest{ID: next.ID, PeerURLs: next.Member.PeerURLs})
			return r.GetMembers(), err
		default: // membership.RemoveNode
			r, err := cluster.MemberRemove(ctx, &pb.MemberRemoveRequest{ID: next.ID})
			return r.GetMembers(), err
		}
	})
}

// finalError is an error that ends the command at once.
type finalError struct{ error }

// run replaces the named member, and retries until the replacement is complete. A finalError, a
// refused user or the end of ctx ends it at once. Other errors are retried silently for
// replacePatience. After that, run gives up if the cluster is still unchanged. If the replacement
// has begun, it prints the error and keeps trying.
func (c *replaceCall) run(ctx context.Context, name string) error {
	defer c.bar.Clear()
	// replacePatience counts from patientSince. Waiting for the new member is not a failure, so it
	// restarts the count.
	patientSince := time.Now()
	for {
		err := c.advance(ctx, name)
		var final finalError
		switch {
		case errors.Is(err, membership.ErrReplaced):
			return nil
		case errors.As(err, &final):
			return final
		case command.NeedsOtherLogin(err):
			return err
		case ctx.Err() != nil:
			return command.InterruptedHalfway
		case errors.Is(err, membership.ErrLearnerNotReady), errors.Is(err, errLookAgain):
			patientSince = time.Now()
		case time.Since(patientSince) < replacePatience: // the error may pass
		case c.begun:
			c.tell(replaceEvent{Step: "wait", Text: "Waiting: " + err.Error()})
		default: // give up; if no endpoint is reachable, that is reported instead of err
			return cmp.Or(c.access.checkReachable(ctx), err)
		}
		deadline.Sleep(ctx, replaceInterval)
	}
}

// advance makes all membership changes that are possible now. It always returns an error, which
// says why it cannot make the next change: membership.ErrReplaced if the replacement is complete.
func (c *replaceCall) advance(ctx context.Context, name string) error {
	v, err := c.look(ctx)
	if err != nil {
		return err
	}

	if !c.chosen {
		if err := c.choose(v, name); err != nil {
			return finalError{err}
		}
		c.chosen = true
		if err := c.checkAdministrator(ctx, v); command.NeedsOtherLogin(err) {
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
		if err := c.confirmDisplacement(ctx, v); err != nil {
			return err
		}

		if err := c.change(ctx, v, next); err != nil {
			return err
		}
		c.begun = true
		if next.Kind == membership.RemoveNode {
			c.tell(replaceEvent{Step: "remove", Text: fmt.Sprintf("Member %s was removed.", types.ID(next.ID))})
		}
	}
}

// replaceEvent is a message of the command. In JSON, each is an object on a line of its own.
type replaceEvent struct {
	// Step is start (the operator has to start the new member), wait, remove or done.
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

// tell prints a message, unless its text repeats the previous one. For the output in JSON, it adds
// the IDs of the lost and the new member, as far as they are known.
func (c *replaceCall) tell(e replaceEvent) {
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

	text := e.Text + "\n"
	if e.Command != "" {
		text += "\n    " + e.Command + "\n\n" + e.Hint
	}
	c.bar.Clear()
	_ = c.form.Print(c.Stdout, e, text) // a closed output must not end the replacement
}

// explain tells the operator why the replacement has no next change. err is the reason that
// membership.Replacement.Next has given.
//
// If the replacement is complete, or waits for the new member to start or catch up, explain prints
// that and returns err. For a fault that the operator can correct, it returns a new error with
// advice. That is a finalError if the command cannot succeed by waiting; otherwise run retries.
// explain returns other errors unchanged.
func (c *replaceCall) explain(ctx context.Context, v *clusterView, err error) error {
	switch {
	case errors.Is(err, membership.ErrReplaced):
		c.tell(replaceEvent{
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
			c.access.commandLine("status", c.flags))
	case errors.Is(err, membership.ErrNotLost):
		return c.explainNotLost(v)
	}
	return err
}

// explainNotLost returns the error for the case that the member to replace runs.
func (c *replaceCall) explainNotLost(v *clusterView) error {
	lost := c.lost.Label()
	switch {
	case slices.ContainsFunc(v.members, membership.Member.IsBeingReplaced):
		return fmt.Errorf("member %s runs again, and so does the new member at its address; stop one of them", lost)
	case c.begun:
		return finalError{fmt.Errorf("member %s runs again, and keeps its place", lost)}
	}
	return fmt.Errorf("other members are connected to member %s; stop it first", lost)
}

// removeCommand returns the command line that removes a member.
func (c *replaceCall) removeCommand(m membership.Member) string {
	return c.access.commandLine("ctl member remove "+types.ID(m.ID).String(), c.flags)
}

// describeMember returns the name, the ID and the peer URLs of a member.
func describeMember(m membership.Member) string {
	return fmt.Sprintf("%s (%s) at %s", cmp.Or(m.Name, "without a name"), types.ID(m.ID),
		strings.Join(m.PeerURLs, ", "))
}

// showProgress asks the new member how much of the data it has, and updates the progress bar. The
// bar counts bytes while the member receives a snapshot, and otherwise applied entries of the log.
// The totals come from the contact's metrics.
func (c *replaceCall) showProgress(ctx context.Context, v *clusterView) {
	show := c.bar.ProgressFunc()
	if show == nil { // no progress is shown on this output
		return
	}

	var joining peers.JoinProgress
	committed := int64(v.contact.Metrics.Value("etcd_server_proposals_committed_total"))
	for _, u := range c.successor.PeerURLs {
		// The new member may not run yet, so an error is not reported. After an error, joining
		// still has the answer from an earlier URL, and the second case may show its Applied. If no
		// URL has answered, joining is zero and nothing is shown.
		err := c.client.getJSON(ctx, u+peers.JoinProgressPath, &joining)
		switch {
		case err == nil && joining.Received > 0: // it receives a snapshot of about the contact's size
			c.bar.Entries = false
			show("new member", joining.Received, int64(v.contact.Metrics.Value("etcd_mvcc_db_total_size_in_bytes")))
		case joining.Applied > 0: // it catches up with the log
			c.bar.Entries = true
			show("new member", int64(joining.Applied), committed)
		}
	}
}

// choose decides which member is replaced, and at which address. name normally identifies the lost
// member. If an interrupted call has already removed that member, name identifies the new one.
// choose sets c.lost, c.target, c.voters and c.begun. It fails if the replacement must not begin.
func (c *replaceCall) choose(v *clusterView, name string) error {
	// An automatic replacement waits while other voters are down, because the cluster may yet need
	// the lost member. Here the operator has given that member up, so a healthy majority is enough.
	c.target.OthersMayBeDown = true
	m, err := findMember(v.members, name)
	if err != nil {
		return err
	}

	switch {
	case m.IsLearner && membership.MayLackVote(v.members):
		// The cluster looks as if an earlier call had removed the lost member, and had ended before
		// the promotion. So m is taken for the new member, and c.lost stays zero.
		c.begun, c.target.PeerURLs, c.voters = true, m.PeerURLs, len(v.members)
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
	if at := slices.IndexFunc(v.members, membership.Member.IsBeingReplaced); at >= 0 && !c.begun {
		unfinished := v.members[at].Label()
		return fmt.Errorf("members are replaced one at a time; first complete the replacement of %s with `%s`",
			unfinished, c.access.commandLine("cluster replace "+command.Quote(unfinished), c.flags))
	}
	seen := v.find(m.ID)
	answers := seen != nil && seen.Error == ""
	if answers && !c.begun {
		return fmt.Errorf("member %s runs, and answers at %s; stop it first if you want to replace it",
			m.Label(), seen.Address)
	}

	if c.address == "" { // by default, the new member has the address of the lost one
		return nil
	}
	return c.chooseAddress(v)
}

// chooseAddress sets the peer URLs of the new member from --address. The address must not be that
// of a voter other than c.lost. It may be that of a learner, which then becomes the successor.
func (c *replaceCall) chooseAddress(v *clusterView) (err error) {
	if c.target.PeerURLs, err = completeAddress(c.address, c.lost.OriginalPeerURLs()); err != nil {
		return err
	}
	for _, other := range v.members {
		if other.ID != c.lost.ID && !other.IsLearner && slices.Equal(other.PeerURLs, c.target.PeerURLs) {
			return fmt.Errorf("--address=%s is the address of member %s", c.address, other.Label())
		}
	}
	return nil
}

// findMember returns the member that text identifies by its name, ID or address. It returns an
// error if no member fits, or if several fit equally well.
func findMember(members []membership.Member, text string) (membership.Member, error) {
	text = strings.TrimSpace(text)
	// The rules are in order of preference. The first one that fits any member decides.
	for _, fits := range []func(m membership.Member) bool{
		// A member that is being replaced is preferred, because its successor can have the same
		// name.
		func(m membership.Member) bool { return m.IsBeingReplaced() && isNamed(m, text) },
		// An exact name is preferred to what else isNamed accepts: a name in another letter case,
		// an ID or an address.
		func(m membership.Member) bool { return m.Name == text },
		func(m membership.Member) bool { return isNamed(m, text) },
	} {
		found := slices.DeleteFunc(slices.Clone(members), func(m membership.Member) bool { return !fits(m) })
		if len(found) == 1 {
			return found[0], nil
		}
		if len(found) > 1 {
			return membership.Member{}, newAmbiguityError(text, found)
		}
	}

	// No member fits, so the error lists all of them. An interrupted replacement may have removed
	// the member that text names. If the cluster looks like that, a hint says how to continue.
	var names []string
	hint := ""
	for _, m := range members {
		names = append(names, m.Label())
		if m.IsLearner && membership.MayLackVote(members) {
			hint = fmt.Sprintf(
				"; if an interrupted replacement has removed the lost member, name the new one, %s, to give it the vote", m.Label())
		}
	}
	return membership.Member{}, fmt.Errorf("no member is called %q; the members are %s%s", text,
		strings.Join(names, ", "), hint)
}

// newAmbiguityError returns the error for a text that fits several members. It lists their IDs.
func newAmbiguityError(text string, found []membership.Member) error {
	var list strings.Builder
	for _, m := range found {
		fmt.Fprintf(&list, "\n  %s  %s at %s", types.ID(m.ID), cmp.Or(m.Name, "without a name"),
			strings.Join(m.OriginalPeerURLs(), ","))
		switch {
		case m.IsBeingReplaced():
			list.WriteString(", is being replaced")
		case m.IsLearner:
			list.WriteString(", a learner")
		}
	}
	return fmt.Errorf("several members match %q; give the ID of one:%s", text, &list)
}

// isNamed reports whether a text is the name, the ID or an address of a member.
func isNamed(m membership.Member, text string) bool {
	if text == "" { // a member that has never run has no name
		return false
	}
	id, err := strconv.ParseUint(strings.TrimPrefix(text, "0x"), 16, 64)
	if strings.EqualFold(m.Name, text) || err == nil && id == m.ID {
		return true
	}
	return slices.ContainsFunc(slices.Concat(m.OriginalPeerURLs(), m.ClientURLs), func(address string) bool {
		u, err := neturl.Parse(address)
		return err == nil && slices.Contains([]string{address, u.Host, u.Hostname()}, strings.TrimSuffix(text, "/"))
	})
}

// completeAddress turns an address into a list of one peer URL. A missing scheme or port is taken
// from the first of lostURLs, the peer URLs of the lost member. If lostURLs is empty, the defaults
// are http and 2380.
func completeAddress(address string, lostURLs []string) ([]string, error) {
	defaultsURL := "http://:2380" // the default scheme and peer port
	if len(lostURLs) > 0 {
		defaultsURL = lostURLs[0]
	}
	defaults, err := neturl.Parse(defaultsURL)
	if err != nil {
		return nil, err
	}

	trimmed := strings.TrimSuffix(strings.TrimSpace(address), "/")
	scheme, host, hasScheme := strings.Cut(trimmed, "://")
	if !hasScheme {
		scheme, host = defaults.Scheme, trimmed
	}
	if _, _, err := net.SplitHostPort(host); err != nil { // the address has no port
		host = net.JoinHostPort(strings.Trim(host, "[]"), defaults.Port())
	}
	urls, err := types.NewURLs([]string{scheme + "://" + host})
	if err != nil {
		return nil, fmt.Errorf("--address=%s: %w", address, err)
	}
	return urls.StringSlice(), nil
}
