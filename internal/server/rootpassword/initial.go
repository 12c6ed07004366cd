package rootpassword

import (
	"context"
	"encoding/base64"
	"errors"

	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/audit"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/state/auth"
)

// ErrRootLacksPassword prevents a cluster that no administrator can log in to.
var ErrRootLacksPassword = errors.New("the password for root cannot apply, because root was added with --no-password; " +
	"start once without it (in Bitnami's image, with ALLOW_NONE_AUTHENTICATION=yes), and run `etcdctl user delete root`")

// ErrJoinsOpenCluster keeps a new member from locking out the clients of the cluster that it joins.
var ErrJoinsOpenCluster = errors.New("this member joins a cluster without authentication, which a root password " +
	"would turn on for all clients; unset DOLMEN_ROOT_PASSWORD, ETCD_ROOT_PASSWORD and their _FILE variants, " +
	"or first run `dolmen ctl user add root` and `dolmen ctl auth enable`")

// Initializer turns authentication on before a member serves clients, if Flags.RootPassword asks
// for that.
type Initializer struct {
	Logger    *zap.Logger
	Flags     *config.Config
	State     *state.State
	Passwords *auth.Passwords
	Audit     *audit.Log
	Commit    func(context.Context, *pb.InternalRaftRequest) error // see member.Proposer

	// AwaitRetry pauses after an attempt at task has failed. It returns false if the member stops.
	AwaitRetry func(ctx context.Context, task string, err error) bool
}

// AwaitsAuthentication reports whether Config.RootPassword still forbids the member to serve.
func (p *Initializer) AwaitsAuthentication() bool {
	return p.Flags.RootPassword.Initial != "" && !p.State.Users().Enabled() && p.State.Site().IsWritable()
}

// LocksRootOut reports whether Config.RootPassword would turn authentication on although root has
// no way to log in.
func LocksRootOut(cfg *config.Config, users *auth.View) bool {
	return cfg.RootPassword.Initial != "" && !users.Enabled() &&
		users.LacksPassword(auth.RootUser) && !cfg.ClientTLS.NamesUsers()
}

// RequireAuthentication turns authentication on if Config.RootPassword asks for that. The member's
// state must be current. mayServe is false after an error, and if the member stops first.
//
// Each step follows from the state, so members may do this concurrently, and a start continues
// after a crash. No step changes the password of an existing root.
func (p *Initializer) RequireAuthentication(ctx context.Context) (mayServe bool, err error) {
	password := p.Flags.RootPassword.Initial
	if password == "" {
		return true, nil
	}
	if !p.State.Users().Enabled() && !p.AwaitsAuthentication() {
		p.Logger.Warn("the password for root has no effect at a standby, whose source has no authentication",
			zap.String("advice", "remove it, or the first restart after a take-over turns authentication on"))
	}

	// The other members may have run with this variable while it had no effect.
	joins := p.Flags.InitialClusterState == config.ClusterExisting
	if joins && p.Flags.RootPassword.WasIgnored && p.AwaitsAuthentication() {
		return false, ErrJoinsOpenCluster
	}

	for p.AwaitsAuthentication() {
		before := p.State.Users()
		if LocksRootOut(p.Flags, before) {
			return false, ErrRootLacksPassword
		}

		// A step is rejected if another member was faster, which has changed the users.
		err := p.commitAuthenticationStep(ctx, before)
		if err != nil && p.State.Users() == before && !p.AwaitRetry(ctx, "turn authentication on", err) {
			return false, nil
		}
	}

	hash, err := p.State.Users().PasswordHash(auth.RootUser)
	if err == nil {
		err = p.Passwords.Verify(ctx, auth.Client{}, auth.RootUser, hash, password)
	}
	if errors.Is(err, auth.ErrInvalidCredentials) {
		p.Logger.Warn("root keeps its existing password, which differs from the configured one",
			zap.String("advice", "to change it, run `etcdctl user passwd root` or `dolmen reset-password`"))
	}
	return true, nil
}

// commitAuthenticationStep adds root, gives it its role or turns authentication on, whichever is
// next. The log entries are those of a client's requests, so members of etcd apply them too.
func (p *Initializer) commitAuthenticationStep(ctx context.Context, users *auth.View) error {
	var (
		req  pb.InternalRaftRequest
		step string
	)
	switch {
	case !users.HasUser(auth.RootUser):
		hash, err := p.Passwords.Hash(ctx, auth.Client{}, p.Flags.RootPassword.Initial)
		if err != nil {
			return err
		}
		step = "add-user"
		req.AuthUserAdd = &pb.AuthUserAddRequest{
			Name:           auth.RootUser,
			HashedPassword: base64.StdEncoding.EncodeToString(hash),
			Options:        &authpb.UserAddOptions{},
		}
	case !users.HasRole(auth.RootUser, auth.RootRole):
		step = "grant-role"
		req.AuthUserGrantRole = &pb.AuthUserGrantRoleRequest{User: auth.RootUser, Role: auth.RootRole}
	default:
		step = "enable"
		req.AuthEnable = &pb.AuthEnableRequest{}
	}

	if log := p.Audit; !log.Off() {
		if err := log.WriteBefore(ctx, audit.NewEvent(audit.RootSetup, audit.Details{"step": step})); err != nil {
			return err
		}
	}
	return p.Commit(ctx, &req)
}
