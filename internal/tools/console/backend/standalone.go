package backend

import (
	"context"
	"errors"
	"strings"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/dolmen-io/dolmen/internal/client/remote"
	"github.com/dolmen-io/dolmen/internal/diagnosis"
	"github.com/dolmen-io/dolmen/internal/server/host"
	"github.com/dolmen-io/dolmen/internal/tools/console"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/past"
)

// Standalone is the back end of a console that is a program of its own.
type Standalone struct {
	Access  *remote.Access
	Archive *past.Archive // nil without --backup
	// TLSFlags and ArchiveFlags name the certificates and the archive in the commands that pages
	// show. They are quoted for a shell.
	TLSFlags, ArchiveFlags string

	known knownMembers // shared by all sessions
}

// Connect connects to the cluster as the user with the given name and password. If name is empty,
// it uses the credentials in the flags.
func (c *Standalone) Connect(_ *host.Browser, name, password string) (console.Cluster, error) {
	a := *c.Access
	a.AwaitsRate = true
	if name != "" {
		a.User, a.Password, a.Token = name, password, ""
	}
	a.WithoutGRPC = a.FindWithoutGRPC(context.Background())
	if a.User != "" { // a login at a wrong endpoint would only time out
		err := a.CheckEndpoints(context.Background())
		if wider := a.WithFallbacks(c.known.listFallbacks()); err != nil && len(wider.Endpoints) > len(a.Endpoints) {
			a = *wider
			err = a.CheckEndpoints(context.Background())
		}
		if err != nil {
			return nil, explainEndpoints(err)
		}
	}

	client, err := past.Connect(&a)
	if name == "" && errors.Is(err, rpctypes.ErrAuthFailed) { // the password in the flags is wrong
		return nil, &console.EndpointError{Endpoints: strings.Join(a.Endpoints, ","), RefusedUser: a.User}
	}
	if err != nil {
		return nil, explainLogin(err)
	}
	if client.Username == "" {
		// The pages need the name to read the user's roles. It causes no login without a password.
		client.Username = a.FindImpliedUser()
	}
	s, err := newSession(client, &c.known)
	if err != nil {
		return nil, err
	}
	s.tlsFlags, s.archive, s.archiveFlags = c.TLSFlags, c.Archive, c.ArchiveFlags
	return s, nil
}

// Survey implements console.Config.Survey: it asks all members for their health, as "status" does.
//
// The survey must work in a cluster without a majority, where a login fails. So it sends the
// password itself with each request for a status page. It logs in only for members that need a
// token, such as those of etcd.
func (c *Standalone) Survey(ctx context.Context) (*console.Status, error) {
	withUser := *c.Access
	withUser.Timeout = remote.LoginTimeout // without a majority, a login would hold up the survey

	members, err := remote.NewClient(&withUser)
	if err != nil {
		return nil, err
	}
	defer members.Close()

	// The commands that the status page suggests must reach the cluster as the console does, so
	// flags gives them the same TLS flags and user.
	flags := c.TLSFlags
	if withUser.User != "" {
		flags += diagnosis.UserFlag(withUser.User)
	}
	return readStatus(ctx, members, &c.known, flags, remote.SurveyOptions{WithSamples: true}), nil
}

// CheckAccess calls warn for each endpoint at which no member answers. It also warns if the user in
// the flags cannot log in.
func (c *Standalone) CheckAccess(ctx context.Context, warn func(error)) {
	isReachable := false
	for _, endpoint := range c.Access.Endpoints {
		one := *c.Access
		one.Endpoints = []string{endpoint}
		if err := one.CheckEndpoints(ctx); err != nil {
			warn(explainEndpoints(err))
		} else {
			isReachable = true
		}
	}

	canTryLogin := isReachable && c.Access.User != ""
	if !canTryLogin || ctx.Err() != nil {
		return
	}
	// This connection only tests the password. With an empty name, Connect uses the flags' user.
	cluster, err := c.Connect(nil, "", "")
	if err != nil {
		warn(err)
		return
	}
	_ = cluster.Close() // no request is in flight
}
