package online

import (
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"time"

	"github.com/spf13/cobra"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/metadata"

	"github.com/dolmen-io/dolmen/internal/base/input"
	"github.com/dolmen-io/dolmen/internal/certs"
	"github.com/dolmen-io/dolmen/internal/certs/pemfile"
	"github.com/dolmen-io/dolmen/internal/client/remote"
	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/state/auth"
	"github.com/dolmen-io/dolmen/internal/tools/accounts"
	"github.com/dolmen-io/dolmen/internal/tools/command"
)

// UnrevokeCommand returns the command "certs unrevoke".
func UnrevokeCommand(p *command.Process) *cobra.Command {
	var form command.Format
	var keep string
	cmd := &cobra.Command{
		Use:   "unrevoke NAME --keep FILE",
		Short: "Accept a certificate again that was revoked by mistake",
		Long: `Moves the revocation of NAME back to just before the certificate in FILE. That certificate works
again, and so do all that were issued for NAME after it. Earlier ones stay revoked. The command needs
a running cluster and an administrator.`,
		Example: "  dolmen certs unrevoke app --keep app.crt --cluster-key=cluster.key",
		Args:    command.OneArgument("name"),
		RunE: func(cmd *cobra.Command, args []string) error {
			if keep == "" {
				return errors.New("--keep is missing; give the file of the oldest certificate that is to work again")
			}
			moved, kept, err := readRevocationBefore(keep, args[0])
			if err != nil {
				return newFailure(fmt.Errorf("--keep: %w", err))
			}

			return newFailure(withAccounts(cmd, p, func(a *remote.Access, client *accounts.Client) error {
				members, err := findRevokers(cmd.Context(), a)
				if err == nil {
					err = members.checkIssuer(cmd.Context(), a, kept)
				}
				if err != nil {
					return err
				}
				wasRevoked, err := moveRevocation(cmd.Context(), client, moved)
				if err != nil {
					return err
				}
				name, text := command.Quote(moved.Name), "This certificate is not revoked. Nothing was changed.\n"
				if wasRevoked {
					text = fmt.Sprintf("This certificate and all later ones for %s work again. Earlier ones stay "+
						"revoked.\nIf a file for \"dolmen auth apply\" has this revocation, remove it there.\n", name)
				}
				return form.Print(p.Stdout, unrevokedRecord{moved.Name, wasRevoked}, text)
			}))
		},
	}
	addAccessFlags(cmd.Flags(), accessFlags()...)
	cmd.Flags().StringVar(&keep, "keep", "", "file with the oldest certificate that is to work again")
	form.AddFlags(cmd, command.FormatSimple, command.FormatJSON)
	return cmd
}

// unrevokedRecord is the result of "certs unrevoke" as JSON.
type unrevokedRecord struct {
	Name       string `json:"name"`
	WasRevoked bool   `json:"was_revoked"`
}

// readRevocationBefore returns the revocation of all certificates of a name that precede the one in
// a file, and that certificate.
func readRevocationBefore(path, name string) (auth.Revocation, *x509.Certificate, error) {
	content, err := input.ReadText(path)
	if err != nil {
		return auth.Revocation{}, nil, err
	}
	chain, err := pemfile.FindCertificates([]byte(content))
	if err != nil || len(chain) == 0 {
		return auth.Revocation{}, nil, errors.Join(fmt.Errorf("%s has no certificate", path), err)
	}

	holder, issued := certs.IssueOf(chain[0])
	switch {
	case issued == certs.Irrevocable:
		err = fmt.Errorf("%s is not a certificate from \"dolmen certs client\"", path)
	case issued == 0:
		err = fmt.Errorf("%s has no time of issue, because it is from before Dolmen 1.5; issue a new one", path)
	case holder != name:
		err = fmt.Errorf("%s was issued for %s, and not for %s", path, command.Quote(holder), command.Quote(name))
	}
	return auth.Revocation{Name: name, Time: time.Unix(0, int64(issued)-1)}, chain[0], err
}

// moveRevocation replaces the later revocations of a name by the one in to, and reports whether
// there were any. It adds before it deletes, so an interruption revives no earlier certificate.
func moveRevocation(ctx context.Context, client *accounts.Client, to auth.Revocation) (wasRevoked bool, err error) {
	ctx, cancel := context.WithTimeout(ctx, client.Timeout)
	defer cancel()
	later, err := findLaterRevocations(ctx, client.Auth, to)
	if len(later) == 0 {
		return false, err
	}

	if _, err := client.Auth.RoleAdd(ctx, to.Role()); err != nil && !errors.Is(err, rpctypes.ErrRoleAlreadyExist) {
		return true, err
	}
	ctx = metadata.AppendToOutgoingContext(ctx, protocol.UnrevokeField, "true")
	for _, role := range later {
		if _, err := client.Auth.RoleDelete(ctx, role); err != nil {
			return true, err
		}
	}
	return true, nil
}

// findLaterRevocations returns the roles of the revocations that have the same name as than, and a
// later time.
func findLaterRevocations(ctx context.Context, client clientv3.Auth, than auth.Revocation) (later []string, err error) {
	list, err := client.RoleList(ctx)
	if err != nil {
		return nil, err
	}
	for _, role := range list.Roles {
		if r, ok := auth.ParseRevocation(role); ok && r.Name == than.Name && r.Time.After(than.Time) {
			later = append(later, role)
		}
	}
	return later, nil
}
