package online

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/command"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// removePatience is how long the cluster may refuse to remove a member. It does so until the other
// members have been connected for five seconds.
const removePatience = 15 * time.Second

// removeCommand returns the command "cluster remove".
func removeCommand(p *command.Process) *cobra.Command {
	var form command.Format
	var ifNeeded bool
	cmd := &cobra.Command{
		Use:   "remove MEMBER...",
		Short: "Remove members, provided that all others respond",
		Long: `Removes members, one after the other. If one of the other members does not answer, nothing is removed,
because the cluster would then survive fewer losses or none.

MEMBER is the name, the ID or an address of a member. You can repeat the command: it ignores members that do not exist.

With --if-needed or ETCDCTL_IF_NEEDED=true, the command needs a healthy cluster and a user only if there is a member to
remove. It also succeeds if no member answers, but only if each MEMBER is a URL whose host name does not exist.`,
		Example: "  dolmen cluster remove d e\n  dolmen cluster remove 10.0.0.4",
		Args:    cobra.MinimumNArgs(1),
		RunE: func(cmd *cobra.Command, names []string) error {
			const none = "There is no such member\n"
			if ifNeeded || command.Getenv(p.Environ, ifNeededVariable) == "true" {
				needed, err := needsRemoval(cmd.Context(), p, cmd, names)
				if err != nil {
					return command.Failure(err)
				}
				if !needed {
					return form.Print(p.Stdout, map[string][]string{"removed": {}}, none)
				}
			}

			a, err := readAccess(cmd.Flags(), p.Environ)
			if err != nil {
				return err
			}
			client, err := a.connect(cmd.InOrStdin(), p.Stderr)
			if err != nil {
				return command.Failure(a.explainFailure(cmd.Context(), err))
			}
			defer func() { _ = client.Close() }() // no request is in flight

			removed := []string{}
			err = p.RunInterruptible(cmd.Context(), func(ctx context.Context) (err error) {
				removed, err = removeMembers(ctx, client, a.timeout, names)
				return a.explainFailure(ctx, err)
			})

			text := none
			if len(removed) > 0 {
				text = "Removed " + strings.Join(removed, ", ") + "\n"
			}
			// Members that were removed before an error are still reported.
			if err != nil && len(removed) == 0 {
				return err
			}
			return errors.Join(err, form.Print(p.Stdout, map[string][]string{"removed": removed}, text))
		},
	}
	addAccessFlags(cmd.Flags(), accessFlags()...)
	cmd.Flags().BoolVar(&ifNeeded, "if-needed", false, "first check whether the member exists, as status does")
	form.AddFlags(cmd, command.FormatSimple, command.FormatJSON)
	return cmd
}

// removeMembers removes members by their names, IDs or addresses, in this order, and returns the
// names of the removed ones. It removes none unless all other voters answer. The cluster itself
// refuses a removal that would cost it the majority. Each request has the given timeout.
func removeMembers(
	ctx context.Context, client *clientv3.Client, timeout time.Duration, names []string,
) (removed []string, err error) {
	request := func(send func(context.Context) error) error {
		ctx, cancel := context.WithTimeout(ctx, timeout)
		defer cancel()
		return send(ctx)
	}

	var list *clientv3.MemberListResponse
	if err := request(func(ctx context.Context) (err error) {
		list, err = client.MemberList(ctx)
		return err
	}); err != nil {
		return nil, fmt.Errorf("list the members: %w", err)
	}

	fits := func(m *pb.Member, text string) bool {
		return isNamed(membership.Member{ID: m.ID, Name: m.Name, PeerURLs: m.PeerURLs, ClientURLs: m.ClientURLs}, text)
	}

	var staying []string // a client URL of each voter that stays
	for _, m := range list.Members {
		if m.IsLearner || slices.ContainsFunc(names, func(text string) bool { return fits(m, text) }) {
			continue
		}
		// A member without client URLs keeps this error.
		err := errors.New("it has never run")
		for _, url := range m.ClientURLs {
			if err = request(func(ctx context.Context) error {
				_, err := client.Status(ctx, url)
				return err
			}); err == nil {
				staying = append(staying, url)
				break
			}
		}
		if err != nil {
			return nil, fmt.Errorf(
				"nothing is removed, because member %s does not answer; start or replace it first: %w", m.Name, err)
		}
	}

	if len(staying) == 0 {
		return nil, errors.New("a cluster needs at least one voter, so leave out one of the members")
	}

	// A removed member stops, so it cannot take the next requests. It may be the only endpoint.
	client.SetEndpoints(preferTLS(staying)...)

	for _, text := range names {
		i := slices.IndexFunc(list.Members, func(m *pb.Member) bool { return fits(m, text) })
		if i < 0 {
			continue
		}

		remove := func(ctx context.Context) error { _, err := client.MemberRemove(ctx, list.Members[i].ID); return err }
		err := request(remove)
		for began := time.Now(); err != nil && time.Since(began) < removePatience && command.Sleep(ctx, time.Second); {
			// If the member is gone, an earlier attempt has succeeded and its response was lost.
			if err = request(remove); errors.Is(err, rpctypes.ErrMemberNotFound) {
				err = nil
			}
		}
		if err != nil {
			return removed, fmt.Errorf("remove member %s: %w", text, err)
		}
		removed = append(removed, cmp.Or(list.Members[i].Name, text))
	}
	return removed, nil
}

// preferTLS returns those of the URLs that have TLS, or all if none has it. A client uses the same
// kind of connection for all its endpoints.
func preferTLS(urls []string) []string {
	secure := slices.DeleteFunc(slices.Clone(urls), func(url string) bool { return !strings.HasPrefix(url, "https:") })
	if len(secure) == 0 {
		return urls
	}
	return secure
}
