package online

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/dolmen-io/dolmen/internal/base/errs"
	"github.com/dolmen-io/dolmen/internal/client/remote"
	"github.com/dolmen-io/dolmen/internal/client/rpcerr"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/tools/command"
)

// siteCall is a command that gives an order to one of two sites. The members do the work, so they
// need access to the other site, and the command does not.
type siteCall struct {
	*command.Process
	method protocol.SiteMethod
	order  protocol.SiteOrder
	form   command.Format
	yes    bool
	// asksAboutDrill is true if a person chooses whether the writes of a drill stay.
	asksAboutDrill bool
	// keepsDrill is true if the operator has chosen that they stay.
	keepsDrill bool

	// run sets the following.
	in     io.Reader
	access *remote.Access
}

func followCommand(p *command.Process) *cobra.Command {
	c := &siteCall{Process: p, method: protocol.SiteFollow}
	return c.addFlags(&cobra.Command{
		Use:   "follow [SOURCE]",
		Short: "Make this site the standby of the other one",
		Long: `Makes this site a standby of the cluster at SOURCE. The site saves its data as a snapshot file, and
then replaces the data by a copy of the source's data. Run the command at the old primary after a
failover, at the end of a drill, or at a standby that has stopped replicating.

SOURCE is a list of client addresses, as in --standby-of. Without SOURCE, the command uses the
addresses that this site has stored for the other site. If only the source's addresses have changed,
a standby keeps its data.`,
		Example: "  dolmen cluster follow\n  dolmen cluster follow b1:2379,b2:2379,b3:2379",
		RunE: func(cmd *cobra.Command, args []string) (err error) {
			if c.order.Source, err = config.ParseSource(strings.Join(args, ",")); err != nil {
				return err
			}
			return c.run(cmd, c.planAndConfirm)
		},
	})
}

func fenceCommand(p *command.Process) *cobra.Command {
	c := &siteCall{Process: p, method: protocol.SiteFence}
	return c.addFlags(&cobra.Command{
		Use:   "fence",
		Short: "Stop the writes of an old site that has come back",
		Long: `Fences the old primary after a failover, so that it refuses writes. Run the command at the new
primary if "dolmen status" reports two writable sites. If the old primary runs Dolmen, it is usually
fenced automatically. If it runs etcd, the command raises its NOSPACE alarm. No member is stopped.`,
		Example: "  dolmen cluster fence",
		Args:    cobra.NoArgs,
		RunE:    func(cmd *cobra.Command, _ []string) error { return c.run(cmd, c.planAndConfirm) },
	})
}

func forgetCommand(p *command.Process) *cobra.Command {
	c := &siteCall{Process: p, method: protocol.SiteForget}
	return c.addFlags(&cobra.Command{
		Use:   "forget CLUSTER",
		Short: "Stop reporting another site that is gone for good",
		Long: `Makes all members forget another site: a standby or an old primary. CLUSTER is that site's cluster
ID, which "dolmen status" shows. If a forgotten old primary comes back, this site does not fence it,
so the old primary can accept writes. A forgotten standby that is in a drill becomes an independent
cluster.`,
		Example: "  dolmen cluster forget 9f3a61c07be2d544",
		Args:    command.OneArgument("cluster"),
		RunE: func(cmd *cobra.Command, args []string) error {
			c.order.Cluster = args[0]
			return c.run(cmd, c.tellAllMembers)
		},
	})
}

func (c *siteCall) addFlags(cmd *cobra.Command) *cobra.Command {
	addAccessFlags(cmd.Flags(), accessFlags()...)
	c.form.AddFlags(cmd, command.FormatSimple, command.FormatJSON)
	if c.method != protocol.SiteForget {
		cmd.Flags().BoolVarP(&c.yes, "yes", "y", false,
			"do not ask for confirmation; scripts need this flag only if the command reports an unusual risk")
	}
	return cmd
}

// run connects to the site, and passes its members to send.
func (c *siteCall) run(
	cmd *cobra.Command, send func(context.Context, *clientv3.Client, *clientv3.MemberListResponse) error,
) (err error) {
	c.in = cmd.InOrStdin()
	if c.access, err = readLogin(cmd, c.Process); err != nil {
		return err
	}
	client, err := c.access.Connect()
	if err != nil {
		return command.Failure(c.access.ExplainFailure(cmd.Context(), err))
	}
	defer func() { _ = client.Close() }() // no request is in flight

	return c.RunOrExplain(cmd.Context(), command.InterruptedHalfway, func(ctx context.Context) error {
		members, err := c.readMembers(ctx, client)
		if err != nil {
			return err
		}
		return errs.Reword(send(ctx, client, members), c.access.Aim)
	})
}

// readMembers also makes sure that the endpoints are of one site. Otherwise chance would decide
// which site gets the order.
func (c *siteCall) readMembers(ctx context.Context, client *clientv3.Client) (*clientv3.MemberListResponse, error) {
	limited, cancel := context.WithTimeout(ctx, c.access.DialTimeout+c.access.Timeout)
	defer cancel()
	members, err := client.MemberList(limited)
	if err != nil {
		return nil, c.access.ExplainFailure(ctx, err)
	}

	limited, cancel = context.WithTimeout(ctx, c.access.DialTimeout)
	defer cancel()
	areForeign := make(chan bool)
	endpoints := client.Endpoints()
	for _, endpoint := range endpoints {
		go func() {
			s, err := client.Status(limited, endpoint)
			areForeign <- err == nil && s.Header.GetClusterId() != members.Header.GetClusterId()
		}()
	}
	for range endpoints {
		if <-areForeign {
			err = errors.New("--endpoints has members of two clusters; name only those of the site that is to change")
		}
	}
	return members, err
}

// planAndConfirm prints what the order would do, asks if that needs a decision, and carries it out.
func (c *siteCall) planAndConfirm(
	ctx context.Context, client *clientv3.Client, members *clientv3.MemberListResponse,
) error {
	plan, err := c.callResponsible(ctx, client, members)
	if err == nil && plan.HasDrill && !c.keepsDrill {
		if err = c.askAboutDrill(ctx); err == nil && c.order.DiscardsDrill {
			plan, err = c.callResponsible(ctx, client, members)
		}
	}
	if err != nil {
		return err
	}
	if err := c.print(plan); err != nil || plan.IsDone {
		return err
	}
	if !c.yes && (plan.IsDangerous || plan.HasWarnings && command.IsTerminal(c.in)) {
		if err := awaitConfirmation(ctx, c.Stderr, c.in, c.access); err != nil {
			return err
		}
	}

	c.order.IsConfirmed, c.order.WasPlanSafe = true, !plan.IsDangerous
	result, err := c.callResponsible(ctx, client, members)
	if err != nil {
		return err
	}
	return c.print(result)
}

// callResponsible sends the order to any member, and then to the one that the answer names.
func (c *siteCall) callResponsible(
	ctx context.Context, client *clientv3.Client, list *clientv3.MemberListResponse,
) (*protocol.SiteAnswer, error) {
	answer, err := c.call(ctx, client.ActiveConnection())
	if err != nil || answer.Member == 0 {
		return answer, err
	}

	reason := strings.Join(answer.Lines, " ")
	i := slices.IndexFunc(list.Members, func(m *pb.Member) bool { return m.GetID() == answer.Member })
	if i < 0 || len(list.Members[i].GetClientURLs()) == 0 {
		return nil, fmt.Errorf("%s That member has left the cluster", reason)
	}
	url := c.access.ChooseURL(list.Members[i].GetClientURLs())
	conn, err := client.Dial(url)
	if err != nil {
		return nil, err
	}
	defer func() { _ = conn.Close() }() // no request is in flight

	if answer, err = c.call(ctx, conn); err == nil && answer.Member != 0 {
		err = fmt.Errorf("%s leads to another member", url)
	}
	if err != nil {
		return nil, fmt.Errorf("%s That member must run; otherwise only --drill-writes=keep works: %w", reason, err)
	}
	return answer, nil
}

// tellAllMembers sends the order to each voter, because each has its own list of standbys.
func (c *siteCall) tellAllMembers(
	ctx context.Context, client *clientv3.Client, list *clientv3.MemberListResponse,
) error {
	result, err := c.call(ctx, client.ActiveConnection())
	if err != nil {
		return err
	}

	var missed []error
	for _, m := range list.Members {
		if m.GetIsLearner() || len(m.GetClientURLs()) == 0 || len(list.Members) == 1 {
			continue
		}
		answer, err := c.callAt(ctx, client, c.access.ChooseURL(m.GetClientURLs()))
		if err != nil {
			missed = append(missed, fmt.Errorf("run the command again when member %s answers: %w", m.GetName(), err))
		} else if len(answer.Lines) > 0 {
			result = answer
		}
	}

	if len(result.Lines) == 0 {
		result.Lines = []string{"This site does not know cluster " + c.order.Cluster + "."}
	}
	return errors.Join(append(missed, c.print(result))...)
}

func (c *siteCall) callAt(ctx context.Context, client *clientv3.Client, endpoint string) (*protocol.SiteAnswer, error) {
	conn, err := client.Dial(endpoint)
	if err != nil {
		return nil, err
	}
	defer func() { _ = conn.Close() }() // no request is in flight

	ctx, cancel := context.WithTimeout(ctx, c.access.DialTimeout+c.access.Timeout)
	defer cancel()
	return c.call(ctx, conn)
}

func (c *siteCall) call(ctx context.Context, conn grpc.ClientConnInterface) (*protocol.SiteAnswer, error) {
	if timeout := c.order.Timeout(); timeout > 0 {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, timeout)
		defer cancel()
	}

	answer := &protocol.SiteAnswer{}
	err := remote.CallSite(ctx, conn, c.method, c.order, answer)
	if err == nil {
		return answer, nil
	}

	text := strings.TrimPrefix(rpcerr.Text(err), "dolmen: ")
	switch code := status.Code(err); {
	case code == codes.Unimplemented:
		return nil, errors.New("the member is etcd or older than this program; run the command at the site of Dolmen")
	case code == codes.PermissionDenied, code == codes.InvalidArgument:
		return nil, fmt.Errorf("%s; %w", text, remote.ErrNoAdministrator)
	case rpcerr.IsUnavailable(err):
		return nil, fmt.Errorf("%s; run the command again to continue", text)
	}
	return nil, errors.New(text)
}

func (c *siteCall) print(a *protocol.SiteAnswer) error {
	return c.form.Print(c.Stdout, a, c.access.Aim(strings.Join(a.Lines, "\n"))+"\n")
}
