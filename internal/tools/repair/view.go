package repair

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/client/pkg/v3/types"
	"google.golang.org/grpc"

	"github.com/dolmen-io/dolmen/internal/client/remote"
	"github.com/dolmen-io/dolmen/internal/client/rpcerr"
	"github.com/dolmen-io/dolmen/internal/diagnosis"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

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

// voterLabels returns the labels of the voters in v.members.
func (v *clusterView) voterLabels() (labels []string) {
	for _, m := range v.members {
		if !m.IsLearner {
			labels = append(labels, m.Label())
		}
	}
	return labels
}

// look asks all members for their health, chooses one as the contact, and asks it for the list of
// members. With --user, it also logs in if needed. It fails if the password is wrong, the cluster
// has no quorum, or there is no contact. After an error, the caller must not use the view.
//
// The contact gets the membership changes. It is a voter that serves requests and runs Dolmen. A
// member of etcd would refuse to add the new member while one of three voters is down.
func (c *replacer) look(ctx context.Context) (*clusterView, error) {
	survey := c.Client.Survey(ctx, remote.SurveyOptions{Timeout: remote.StatusTimeout, SkipsReplicas: true})
	v := &clusterView{Cluster: survey.Cluster}
	if err := survey.CheckPassword(); err != nil {
		return nil, rpcerr.Final(err)
	}
	if !v.HasQuorum() {
		return nil, fmt.Errorf(
			"no member can be replaced without a majority, which the cluster lacks without %s; start them, "+
				"or if their data is lost, see `%s`",
			diagnosis.NameMembers(v.Missing()), c.Client.Access.CommandLine("status", c.Flags))
	}

	isEtcd := func(m *diagnosis.Member) bool { return strings.HasPrefix(m.Build, "etcd ") }
	v.contact = diagnosis.ChooseContact(slices.DeleteFunc(v.Voters(), isEtcd))
	if v.contact == nil || !v.contact.Serves {
		return nil, fmt.Errorf("no Dolmen member serves requests; check --endpoints, and see `%s`",
			c.Client.Access.CommandLine("status", c.Flags))
	}

	listMembers := func(ctx context.Context, cluster pb.ClusterClient) ([]*pb.Member, error) {
		r, err := cluster.MemberList(ctx, &pb.MemberListRequest{Linearizable: true})
		return r.GetMembers(), err
	}
	err := c.request(ctx, v, listMembers)

	// With --user, the membership changes that follow need a token of that user. A failed request
	// may mean that the token has expired. A successful one does not prove that there is a token,
	// because a client certificate may be enough for the list.
	needsToken := err != nil || c.Client.Token == ""
	if c.Client.Access.User != "" && needsToken {
		if err = c.logIn(c.contactURL(v)); err == nil {
			err = c.request(ctx, v, listMembers)
		}
	}
	return v, err
}

// contactURL returns the URL for requests to the contact. The survey may have reached it at a URL
// without TLS, which may not get the user's credentials.
func (c *replacer) contactURL(v *clusterView) string {
	return c.Client.Access.ChooseURL(append([]string{v.contact.Address}, v.contact.Listed.GetClientURLs()...))
}

// logIn gets a token from the member at a URL. The endpoints may include members of other clusters.
func (c *replacer) logIn(url string) (err error) {
	a := *c.Client.Access
	a.Endpoints, a.Timeout = []string{url}, replaceTimeout
	c.Client.Token, err = a.FetchToken(a.User, a.Password)
	return err
}

// call lets send make a request over a connection to the contact.
func (c *replacer) call(
	ctx context.Context, v *clusterView, send func(context.Context, *grpc.ClientConn) error,
) error {
	// Connect to the contact only, with the token that c already has. The user is cleared, or the
	// new client would log in again.
	a := *c.Client.Access
	a.Endpoints, a.User, a.Token = []string{c.contactURL(v)}, "", c.Client.Token
	client, err := a.Connect()
	if err != nil {
		return err
	}
	defer func() { _ = client.Close() }() // no request is in flight

	ctx, cancel := context.WithTimeout(ctx, replaceTimeout)
	defer cancel()
	if err := send(ctx, client.ActiveConnection()); err != nil {
		// The operator reads this error, so gRPC's prefix with the status code is left out.
		return errors.New(rpcerr.Text(err))
	}
	return nil
}

// checkAdministrator returns an error if the user may not change members. A call that continues a
// replacement would otherwise learn that only when the new member has all data.
func (c *replacer) checkAdministrator(ctx context.Context, v *clusterView) error {
	return c.call(ctx, v, func(ctx context.Context, conn *grpc.ClientConn) error {
		_, err := pb.NewAuthClient(conn).RoleList(ctx, &pb.AuthRoleListRequest{}) // it needs the same role
		return err
	})
}

// request sends a request to the contact. The response has all members of the cluster, which
// request stores in v.
func (c *replacer) request(
	ctx context.Context, v *clusterView, send func(context.Context, pb.ClusterClient) ([]*pb.Member, error),
) error {
	var list []*pb.Member
	if err := c.call(ctx, v, func(ctx context.Context, conn *grpc.ClientConn) (err error) {
		list, err = send(ctx, pb.NewClusterClient(conn))
		return err
	}); err != nil {
		return err
	}

	v.members = remote.ConvertMembers(list)
	return nil
}

// change makes a membership change, and updates the members in v from the response.
func (c *replacer) change(ctx context.Context, v *clusterView, next membership.Change) error {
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
