package accounts

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"go.etcd.io/etcd/api/v3/authpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"
	grpcstatus "google.golang.org/grpc/status"

	"github.com/dolmen-io/dolmen/internal/base/errs"
	"github.com/dolmen-io/dolmen/internal/client/rpcerr"
	"github.com/dolmen-io/dolmen/internal/state/auth"
)

const (
	// parallelReads lets many reads share one sync of the log, through which each of them goes.
	parallelReads = 64
	// minLoginTimeout lets that many logins wait for their turns to use bcrypt.
	minLoginTimeout = time.Minute
	// readAttempts is how often Read begins while another administrator makes changes.
	readAttempts = 3
	// ratePause is the pause after a member has refused a request because of a rate limit.
	ratePause = 200 * time.Millisecond
)

var (
	// ErrChanged says that another client has changed users or roles meanwhile.
	ErrChanged = errors.New("another client has changed users or roles meanwhile; run the command again")

	// ErrOldEtcd says that the cluster does not tell the revision of its users and roles. Without
	// it, a change by another client would go unnoticed.
	ErrOldEtcd = errors.New("this command needs Dolmen, or etcd 3.5 or later; upgrade the cluster first")

	// ErrNoPasswordUser says that a user was added without a password. The cluster would accept a
	// new password for it, and ignore it.
	ErrNoPasswordUser = errors.New("it was added without a password, and cannot get one; " +
		"remove its password from the file, or give the password to a user with another name")
)

// Client reads and changes the users and roles of a cluster.
type Client struct {
	Auth    clientv3.Auth
	Timeout time.Duration // of each request
}

// Cluster has the users and roles of a cluster at one auth revision.
type Cluster struct {
	Set
	Revision uint64

	// stored counts the permissions that begin at a key. A role can store several for one range.
	stored map[roleKey]int
}

type roleKey struct{ role, key string }

// call sends a request, and repeats it while it exceeds a rate limit.
func (c *Client) call(ctx context.Context, send request) error {
	for {
		limited, cancel := context.WithTimeout(ctx, c.Timeout)
		err := send(limited, c.Auth)
		cancel()
		if !rpcerr.ExceedsRate(err) {
			return err
		}
		select {
		case <-time.After(ratePause):
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// callEach sends a request for each name, several at a time, until the first error.
func (c *Client) callEach(ctx context.Context, names []string, send func(context.Context, string) error) error {
	ctx, fail := context.WithCancelCause(ctx)
	defer fail(nil)

	var running sync.WaitGroup
	for first := range parallelReads {
		running.Go(func() {
			for i := first; i < len(names) && ctx.Err() == nil; i += parallelReads {
				one := func(ctx context.Context, _ clientv3.Auth) error { return send(ctx, names[i]) }
				if err := c.call(ctx, one); err != nil {
					fail(err)
				}
			}
		})
	}
	running.Wait()
	return context.Cause(ctx)
}

// Read returns the users and roles of the cluster, or ErrChanged if they keep changing.
func (c *Client) Read(ctx context.Context) (*Cluster, error) {
	for range readAttempts {
		cluster, err := c.readOnce(ctx)
		if err == nil {
			err = c.CheckUnchanged(ctx, cluster)
		}
		if !errs.IsAny(err, ErrChanged, rpctypes.ErrUserNotFound, rpctypes.ErrRoleNotFound) || cluster == nil {
			return cluster, err
		}
	}
	return nil, ErrChanged
}

// readOnce returns a nil Cluster if it cannot list the names.
func (c *Client) readOnce(ctx context.Context) (*Cluster, error) {
	var status *clientv3.AuthStatusResponse
	var users *clientv3.AuthUserListResponse
	var roles *clientv3.AuthRoleListResponse
	for _, send := range []request{
		func(ctx context.Context, a clientv3.Auth) (err error) { status, err = a.AuthStatus(ctx); return err },
		func(ctx context.Context, a clientv3.Auth) (err error) { users, err = a.UserList(ctx); return err },
		func(ctx context.Context, a clientv3.Auth) (err error) { roles, err = a.RoleList(ctx); return err },
	} {
		switch err := c.call(ctx, send); {
		case grpcstatus.Code(err) == codes.Unimplemented:
			return nil, ErrOldEtcd
		case err != nil:
			return nil, err
		}
	}

	var mu sync.Mutex // guards the maps of cluster
	cluster := &Cluster{
		Set:      Set{Users: map[string]User{}, Roles: map[string]Role{}, Authentication: Off},
		Revision: status.AuthRevision, stored: map[roleKey]int{},
	}
	if status.Enabled {
		cluster.Authentication = On
	}
	for _, role := range roles.Roles {
		if r, ok := auth.ParseRevocation(role); ok {
			cluster.addRevocation(r)
		}
	}

	err := c.callEach(ctx, users.Users, func(ctx context.Context, name string) error {
		user, err := c.Auth.UserGet(ctx, name)
		if err != nil {
			return err
		}
		isHidden := func(role string) bool { return role != auth.RootRole && isReserved(role) }
		mu.Lock()
		defer mu.Unlock()
		cluster.Users[name] = User{Roles: slices.DeleteFunc(slices.Sorted(slices.Values(user.Roles)), isHidden)}
		return nil
	})
	if err != nil {
		return cluster, err
	}

	names := slices.DeleteFunc(roles.Roles, isReserved)
	return cluster, c.callEach(ctx, names, func(ctx context.Context, name string) error {
		role, err := c.Auth.RoleGet(ctx, name)
		if err != nil {
			return err
		}
		mu.Lock()
		defer mu.Unlock()
		cluster.addRole(name, role.Perm)
		return nil
	})
}

func (c *Cluster) addRole(name string, permissions []*authpb.Permission) {
	role := Role{}
	for _, p := range permissions {
		c.stored[roleKey{name, string(p.GetKey())}]++
		if kind := p.GetPermType(); kind >= authpb.Permission_READ && kind <= authpb.Permission_READWRITE {
			role[Range{string(p.GetKey()), string(p.GetRangeEnd())}] |= Access(kind + 1)
		}
	}
	c.Roles[name] = role
}

// permissionType is the inverse of the conversion in addRole.
func (a Access) permissionType() clientv3.PermissionType { return clientv3.PermissionType(a - 1) }

// CheckUnchanged returns ErrChanged if the cluster is no longer as Read has returned it.
func (c *Client) CheckUnchanged(ctx context.Context, cluster *Cluster) error {
	return c.call(ctx, func(ctx context.Context, a clientv3.Auth) error {
		status, err := a.AuthStatus(ctx)
		if err == nil && status.AuthRevision != cluster.Revision {
			return ErrChanged
		}
		return err
	})
}

// FindOutdated returns the users whose passwords differ from the given ones. A cluster reveals no
// hashes, so it logs in as each user, for which authentication must be on.
func (c *Client) FindOutdated(ctx context.Context, passwords map[string]string) (outdated []string, err error) {
	var mu sync.Mutex
	patient := &Client{Auth: c.Auth, Timeout: max(c.Timeout, minLoginTimeout)}
	err = patient.callEach(ctx, sortedNames(passwords), func(ctx context.Context, name string) error {
		_, err := c.Auth.Authenticate(ctx, name, passwords[name])
		switch {
		case errors.Is(err, rpctypes.ErrAuthFailed):
			mu.Lock()
			defer mu.Unlock()
			outdated = append(outdated, name)
			return nil
		case err != nil && rpcerr.Text(err) == auth.ErrNoPasswordUser.Error(): // it has no code of its own
			return fmt.Errorf("user %s: %w", quote(name), ErrNoPasswordUser)
		}
		return err
	})
	slices.Sort(outdated)
	return outdated, err
}

// Apply sends the steps in order, and returns how many of them are complete.
func (c *Client) Apply(ctx context.Context, steps []Step) (done int, err error) {
	for i, step := range steps {
		for _, send := range step.requests {
			// An earlier step may have revoked the bridge of an interrupted run.
			if err := c.call(ctx, send); err != nil && !errors.Is(err, rpctypes.ErrPermissionNotGranted) {
				return i, fmt.Errorf("%s: %w", step.Text, err)
			}
		}
	}
	return len(steps), nil
}
