package online

import (
	"bytes"
	"cmp"
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/base/chans"
	"github.com/dolmen-io/dolmen/internal/certs"
	"github.com/dolmen-io/dolmen/internal/client/remote"
	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/state/auth"
	"github.com/dolmen-io/dolmen/internal/tools/command"
)

// RevokeCommand returns the command "certs revoke".
func RevokeCommand(p *command.Process) *cobra.Command {
	var form command.Format
	var keep string
	cmd := &cobra.Command{
		Use:   "revoke NAME",
		Short: "Revoke the certificates that were issued for a name so far",
		Long: `Makes all members refuse the certificates that "dolmen certs client NAME" has issued so far, and close
their connections. Certificates that you issue afterwards work. The command needs a running cluster
and an administrator. It does not change the user NAME or its password.

To end an old certificate after a rotation, give the file of the new one in --keep. Only the
certificates that were issued before that one are then revoked.

Deleting a user also revokes its certificates. Commands that use the cluster key itself keep
working, even if you revoke root.`,
		Example: "  dolmen certs revoke app --cluster-key=cluster.key\n  dolmen certs revoke app --keep new/app.crt",
		Args:    command.OneArgument("name"),
		RunE: func(cmd *cobra.Command, args []string) error {
			if args[0] == "" {
				return errors.New("the name is empty")
			}
			r := auth.Revocation{Name: args[0]}
			var kept *x509.Certificate
			if cmd.Flags().Changed("keep") { // an empty variable must not revoke all certificates
				var err error
				if r, kept, err = readRevocationBefore(keep, args[0]); err != nil {
					return newFailure(fmt.Errorf("--keep: %w", err))
				}
			}

			access, err := readLogin(cmd, p)
			if err != nil {
				return err
			}
			return newFailure(p.RunInterruptible(cmd.Context(), func(ctx context.Context) error {
				return access.ExplainFailure(ctx, revoke(ctx, p, access, r, kept, form))
			}))
		},
	}
	addAccessFlags(cmd.Flags(), accessFlags()...)
	cmd.Flags().StringVar(&keep, "keep", "", "file with the oldest certificate that is to keep working")
	form.AddFlags(cmd, command.FormatSimple, command.FormatJSON)
	return cmd
}

// revokedRecord is the result of "certs revoke" as JSON.
type revokedRecord struct {
	Name string    `json:"name"`
	Time time.Time `json:"time"`
}

// maxClockWait is how long "certs revoke" waits for this machine's clock to reach the revocation.
const maxClockWait = 5 * time.Second

var errNoRevoker = errors.New("no member can revoke by name, which needs Dolmen with a cluster key; " +
	"for certificates of your own CA, use --client-crl-file")

// revoke stores a revocation. kept is the certificate that follows r. If it is nil, all
// certificates so far are revoked.
func revoke(
	ctx context.Context, p *command.Process, a *remote.Access, r auth.Revocation, kept *x509.Certificate,
	form command.Format,
) error {
	name, keepsOne := r.Name, kept != nil
	client, err := a.Connect()
	if err != nil {
		return err
	}
	defer func() { _ = client.Close() }() // no request is in flight
	timeout := cmp.Or(max(a.Timeout, 0), math.MaxInt64)

	reading, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	_, userErr := client.UserGet(reading, name)
	members, err := findRevokers(ctx, a)
	if err != nil {
		return err
	}
	if len(members.enforcing) == 0 && len(members.ignoring) > 0 {
		return errNoRevoker
	}

	if keepsOne {
		if err := members.checkIssuer(ctx, a, kept); err != nil {
			return err
		}
	}

	now := members.newRevocation(name)
	writing, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	if !keepsOne {
		r = now
	} else if err := checkKept(writing, client, r, now.Time); err != nil {
		return err
	}
	if _, err := client.RoleAdd(writing, r.Role()); err != nil && !errors.Is(err, rpctypes.ErrRoleAlreadyExist) {
		return err
	}

	text := fmt.Sprintf("Revoked the certificates that \"dolmen certs client\" has issued for %s until %s.\n",
		command.Quote(name), r.Time.Format(time.RFC3339))
	text += "Certificates that another program has signed keep working, even if it has used the key's CA. " +
		"To end those,\nreplace the cluster key, or list them in --client-crl-file if the members have --trusted-ca-file.\n"
	if keepsOne {
		text += "The certificate in --keep and all later ones keep working.\n"
	}
	if errors.Is(userErr, rpctypes.ErrUserNotFound) {
		text += "No user has this name. Check that it is the one that you gave to \"dolmen certs client\".\n"
	}
	if members.ahead > maxClockWait {
		fmt.Fprintf(p.Stderr, "Warning: a member's clock is %v ahead of this machine's. Correct the clocks "+
			"before you issue a new certificate here, or it counts as revoked.\n", members.ahead.Round(time.Second))
	} else {
		time.Sleep(time.Until(r.Time)) // so that the next certificate from this machine is newer
	}
	if err := form.Print(p.Stdout, revokedRecord{name, r.Time}, text); err != nil {
		return err
	}

	if len(members.silent) > 0 {
		fmt.Fprintf(p.Stderr, "Warning: no answer from %s. A member refuses the certificates once it has caught up, "+
			"if it runs Dolmen.\n", command.PrintableLines(strings.Join(members.silent, ", ")))
	}
	return members.checkEnforced()
}

// checkKept returns an error if the certificate that follows a revocation would not work.
func checkKept(ctx context.Context, client clientv3.Auth, r auth.Revocation, now time.Time) error {
	if r.Time.After(now.Add(maxClockWait)) {
		return errors.New("the certificate in --keep is dated in the future; issue one with a correct clock")
	}
	later, err := findLaterRevocations(ctx, client, r)
	if len(later) > 0 {
		return errors.New("the certificate in --keep is already revoked; issue a new one, or accept this one again " +
			"with `dolmen certs unrevoke`")
	}
	return err
}

// revokers sorts client URLs by whether their members refuse certificates that are revoked by name.
type revokers struct {
	enforcing, ignoring, silent []string
	members                     []*pb.Member

	// user is the user that a member takes from the caller's certificate, or "".
	user string

	// ahead is the least by which the fastest clock of these members is ahead of the local one.
	ahead time.Duration
}

// newRevocation returns a revocation as of now. The latest clock counts, so that a slow one on this
// machine spares no certificate.
func (r revokers) newRevocation(name string) auth.Revocation {
	return auth.Revocation{Name: name, Time: time.Now().Add(r.ahead)}
}

var errOtherIssuer = errors.New("the certificate in --keep is not from this cluster's key, so it would not work; " +
	"issue one with that key")

// checkIssuer returns errOtherIssuer if members name the CAs that they accept, and none has issued
// the certificate.
func (r revokers) checkIssuer(ctx context.Context, a *remote.Access, cert *x509.Certificate) (verdict error) {
	ctx, cancel := context.WithTimeout(ctx, revokerTimeout)
	defer cancel()
	for _, url := range r.enforcing {
		accepted := a.AskClientAuthorities(ctx, url)
		if slices.ContainsFunc(accepted, func(name []byte) bool { return bytes.Equal(name, cert.RawIssuer) }) {
			return nil
		}
		if len(accepted) > 0 {
			verdict = errOtherIssuer
		}
	}
	return verdict
}

// findKeys returns the IDs of the cluster keys that the members trust. isComplete is false if a
// member has not shown its CAs.
func (r revokers) findKeys(ctx context.Context, a *remote.Access) (ids []string, isComplete bool) {
	isComplete = len(r.members) > 0
	shown := map[string]bool{}
	for _, url := range slices.Concat(r.enforcing, r.ignoring) {
		asking, cancel := context.WithTimeout(ctx, revokerTimeout)
		accepted := a.AskClientAuthorities(asking, url)
		cancel()
		ids, shown[url] = append(ids, certs.FindKeyIDs(accepted)...), len(accepted) > 0
	}
	for _, m := range r.members {
		isComplete = isComplete && slices.ContainsFunc(m.ClientURLs, func(url string) bool { return shown[url] })
	}
	return slices.Compact(slices.Sorted(slices.Values(ids))), isComplete
}

// checkEnforced returns an error if a member ignores revocations.
func (r revokers) checkEnforced() error {
	if len(r.ignoring) > 0 {
		return fmt.Errorf("the members at %s accept the certificates until they run Dolmen with the cluster key",
			strings.Join(r.ignoring, ", "))
	}
	return nil
}

// findRevokers asks all members of the cluster.
func findRevokers(ctx context.Context, a *remote.Access) (revokers, error) {
	client, err := a.Connect()
	if err != nil {
		return revokers{}, err
	}
	defer func() { _ = client.Close() }() // no request is in flight
	reading, cancel := context.WithTimeout(ctx, cmp.Or(max(a.Timeout, 0), math.MaxInt64))
	defer cancel()
	list, err := client.MemberList(reading)
	if err != nil {
		return revokers{}, err
	}

	var urls []string
	for _, m := range list.Members {
		urls = append(urls, m.ClientURLs...)
	}
	found := askRevokers(ctx, a, urls)
	found.members = list.Members
	return found, nil
}

// revokerTimeout limits the wait for members that are down, or not reachable from this machine.
const revokerTimeout = 3 * time.Second

// askRevokers asks the members at the endpoints, and at further client URLs.
func askRevokers(ctx context.Context, a *remote.Access, urls []string) (found revokers) {
	client, err := remote.NewClient(a.WithoutUser())
	if err != nil { // the caller has connected with the same files
		return revokers{silent: a.Endpoints}
	}
	defer client.Close()
	ctx, cancel := context.WithTimeout(ctx, revokerTimeout)
	defer cancel()

	urls = slices.Compact(slices.Sorted(slices.Values(slices.Concat(client.URLs, urls))))
	pages, errs := make([]protocol.DolmenVersion, len(urls)), make([]error, len(urls))
	arrivals := make([]time.Time, len(urls))
	chans.Each(urls, func(i int, url string) {
		errs[i] = client.GetJSON(ctx, url+protocol.DolmenVersionPath+"?"+protocol.UserParameter, &pages[i])
		arrivals[i] = time.Now()
	})

	for i, url := range urls {
		found.user = cmp.Or(found.user, pages[i].User)

		switch {
		case pages[i].Revokes:
			found.enforcing = append(found.enforcing, url)
			found.ahead = max(found.ahead, pages[i].Now.Sub(arrivals[i]))
		case errs[i] == nil, errors.Is(errs[i], remote.ErrNoPage):
			found.ignoring = append(found.ignoring, url)
		default:
			found.silent = append(found.silent, url)
		}
	}
	return found
}
