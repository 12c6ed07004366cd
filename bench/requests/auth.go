package main

import (
	"context"
	"errors"
	"fmt"
	"time"

	"golang.org/x/net/http2/hpack"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// Users of the scenario with a token. The load does not use root, because root may do everything
// and its permissions are not looked up.
const (
	root       = "root"
	readerUser = "reader"
	password   = "benchmark"
)

// rpcLimit is the timeout of calls that are not measured.
const rpcLimit = time.Minute

// authorizedLoad is a load whose requests have a token.
type authorizedLoad struct {
	plainLoad
	t *target
}

func startAuthorized(ctx context.Context, s *scenario, o *options, t *target) (runner, error) {
	token, err := enableAuth(ctx, t)
	if err != nil {
		return nil, fmt.Errorf("enable authentication: %w", err)
	}
	a := &authorizedLoad{t: t}
	a.plainLoad, err = connectCallers(ctx, s, o, t, s.caller, hpack.HeaderField{Name: "token", Value: token})
	return a, err
}

// enableAuth creates the users, enables authentication, and returns a token of the user reader.
func enableAuth(ctx context.Context, t *target) (token string, err error) {
	ctx, cancel := context.WithTimeout(ctx, rpcLimit)
	defer cancel()
	client, err := t.newClient("")
	if err != nil {
		return "", err
	}
	defer func() { err = errors.Join(err, client.Close()) }()
	for _, step := range []func() error{
		func() error { _, err := client.UserAdd(ctx, root, password); return err },
		func() error { _, err := client.UserGrantRole(ctx, root, root); return err },
		func() error { _, err := client.UserAdd(ctx, readerUser, password); return err },
		func() error { _, err := client.RoleAdd(ctx, readerUser); return err },
		func() error {
			_, err := client.RoleGrantPermission(ctx, readerUser, string(pods), string(pods.rangeEnd()),
				clientv3.PermissionType(clientv3.PermRead))
			return err
		},
		func() error { _, err := client.UserGrantRole(ctx, readerUser, readerUser); return err },
		func() error { _, err := client.AuthEnable(ctx); return err },
	} {
		if err := step(); err != nil {
			return "", err
		}
	}
	got, err := client.Authenticate(ctx, readerUser, password)
	if err != nil {
		return "", err
	}
	return got.Token, nil
}

// Close closes the load, disables authentication and removes the users.
func (a *authorizedLoad) Close() error { return errors.Join(a.plainLoad.Close(), disableAuth(a.t)) }

func disableAuth(t *target) (err error) {
	ctx, cancel := context.WithTimeout(context.Background(), rpcLimit)
	defer cancel()
	client, err := t.newClient(root)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, client.Close()) }()
	if _, err := client.AuthDisable(ctx); err != nil {
		return err
	}
	for _, user := range []string{readerUser, root} {
		if _, err := client.UserDelete(ctx, user); err != nil {
			return err
		}
	}
	_, err = client.RoleDelete(ctx, readerUser)
	return err
}
