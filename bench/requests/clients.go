package main

import (
	"context"
	"errors"
	"fmt"
	"time"

	"go.uber.org/zap"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/bench/load"
)

// newClient returns a clientv3 client, which authenticates as a user unless that is empty.
func (t *target) newClient(user string) (*clientv3.Client, error) {
	config := clientv3.Config{Endpoints: t.addresses, DialTimeout: rpcLimit, Logger: zap.NewNop()}
	if user != "" {
		config.Username, config.Password = user, password
	}
	return clientv3.New(config)
}

// clientv3Load is a load by clientv3, the client that Go programs use.
type clientv3Load struct {
	*load.Pool
	clients []*clientv3.Client
}

// clientCall makes a request with a client. least is the newest revision that the caller has seen;
// the response must not be older. It returns the response's revision.
type clientCall func(
	ctx context.Context, client *clientv3.Client, d dataset, p *callerState, least int64,
) (revision int64, err error)

func startClientv3(call clientCall) func(context.Context, *scenario, *options, *target) (runner, error) {
	return func(ctx context.Context, _ *scenario, o *options, t *target) (runner, error) {
		all := &clientv3Load{}
		var calls []func(context.Context) error
		for i := range o.connections {
			client, err := t.newClient("")
			if err != nil {
				return nil, errors.Join(err, all.Close())
			}
			all.clients = append(all.clients, client)
			for j := range o.streams {
				p := &callerState{random: newRandom(i*o.streams + j)}
				var newest int64
				calls = append(calls, func(ctx context.Context) (err error) {
					newest, err = call(ctx, client, t.dataset, p, newest)
					return err
				})
			}
		}
		all.Pool = load.NewPool(ctx, calls...)
		return all, nil
	}
}

func (l *clientv3Load) Prepare(time.Duration, float64) error { return nil }

func (l *clientv3Load) Close() (err error) {
	for _, client := range l.clients {
		err = errors.Join(err, client.Close())
	}
	return err
}

func clientv3Put(ctx context.Context, client *clientv3.Client, d dataset, p *callerState, least int64) (int64, error) {
	value := make([]byte, d.valueSize)
	fillRandom(value, p.random)
	put, err := client.Put(ctx, string(pods.key(p.randomBelow(d.keys))), string(value))
	if err != nil {
		return 0, err
	}
	return put.Header.Revision, checkRevision(put.Header.Revision, least+1)
}

func clientv3Get(ctx context.Context, client *clientv3.Client, d dataset, p *callerState, least int64) (int64, error) {
	got, err := client.Get(ctx, string(pods.key(p.randomBelow(d.keys))))
	if err != nil {
		return 0, err
	}
	if len(got.Kvs) != 1 || len(got.Kvs[0].Value) != d.valueSize {
		return 0, fmt.Errorf("%d keys, want one with a value of %d bytes", len(got.Kvs), d.valueSize)
	}
	return got.Header.Revision, checkRevision(got.Header.Revision, least)
}

func checkRevision(revision, least int64) error {
	if revision < least {
		return fmt.Errorf("revision %d, want at least %d", revision, least)
	}
	return nil
}
