package main

import (
	"net/url"

	clientv3 "go.etcd.io/etcd/client/v3"
	etcdembed "go.etcd.io/etcd/server/v3/embed"
	etcdclient "go.etcd.io/etcd/server/v3/etcdserver/api/v3client"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/bench/measure"
	"github.com/dolmen-io/dolmen/etcd/embed"
	"github.com/dolmen-io/dolmen/etcd/v3client"
	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
)

// embedded is a member in this process.
type embedded struct {
	isEtcd       bool
	dir          string
	client, peer []url.URL
	close        func() // nil unless the member runs
}

func newEmbedded(subject, dir string) (*embedded, error) {
	e := &embedded{isEtcd: subject == measure.Reference, dir: dir}
	for _, urls := range []*[]url.URL{&e.client, &e.peer} {
		address, err := servertest.TakeAddress()
		if err != nil {
			return nil, err
		}
		*urls = []url.URL{{Scheme: "http", Host: address}}
	}
	return e, nil
}

// start waits until the member is ready, and returns its client without a network.
func (e *embedded) start() (*clientv3.Client, error) {
	if e.isEtcd {
		return e.startEtcd()
	}
	cfg := embed.NewConfig()
	cfg.Dir, cfg.ZapLoggerBuilder = e.dir, embed.NewZapLoggerBuilder(zap.NewNop())
	cfg.ListenClientUrls, cfg.AdvertiseClientUrls = e.client, e.client
	cfg.ListenPeerUrls, cfg.AdvertisePeerUrls = e.peer, e.peer
	cfg.InitialCluster = cfg.InitialClusterFromName(cfg.Name)
	member, err := embed.StartEtcd(cfg)
	if err != nil {
		return nil, err
	}
	<-member.Server.ReadyNotify()
	e.close = member.Close
	return v3client.New(member.Server), nil
}

func (e *embedded) startEtcd() (*clientv3.Client, error) {
	cfg := etcdembed.NewConfig()
	cfg.Dir, cfg.ZapLoggerBuilder = e.dir, etcdembed.NewZapLoggerBuilder(zap.NewNop())
	cfg.ListenClientUrls, cfg.AdvertiseClientUrls = e.client, e.client
	cfg.ListenPeerUrls, cfg.AdvertisePeerUrls = e.peer, e.peer
	cfg.InitialCluster = cfg.InitialClusterFromName(cfg.Name)
	member, err := etcdembed.StartEtcd(cfg)
	if err != nil {
		return nil, err
	}
	<-member.Server.ReadyNotify()
	e.close = member.Close
	return etcdclient.New(member.Server), nil
}

func (e *embedded) stop() {
	if e.close != nil {
		e.close()
		e.close = nil
	}
}
