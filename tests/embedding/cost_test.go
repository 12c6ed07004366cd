package embedding

import (
	"net/url"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	etcd "go.etcd.io/etcd/server/v3/embed"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/etcd/embed"
	"github.com/dolmen-io/dolmen/tests/harness"
)

// variant has the settings by which programs make a member cheaper.
type variant struct {
	name    string
	noFsync bool
	tickMs  uint
}

// BenchmarkMember reports the median times from StartEtcd on an empty directory until ReadyNotify,
// and of Close.
func BenchmarkMember(b *testing.B) {
	for _, v := range []variant{{"defaults", false, 100}, {"no-fsync", true, 100}, {"no-fsync-short-ticks", true, 1}} {
		b.Run(v.name+"/etcd", func(b *testing.B) { measure(b, v.startEtcd) })
		b.Run(v.name+"/dolmen", func(b *testing.B) { measure(b, v.startDolmen) })
	}
}

func measure(b *testing.B, start func(b *testing.B, dir string, client, peer []url.URL) (stop func())) {
	var starts, stops []time.Duration
	for b.Loop() {
		dir, at := b.TempDir(), harness.Addresses(b, 2)
		began := time.Now()
		stop := start(b, dir, []url.URL{{Scheme: "http", Host: at[0]}}, []url.URL{{Scheme: "http", Host: at[1]}})
		ready := time.Now()
		stop()
		starts, stops = append(starts, ready.Sub(began)), append(stops, time.Since(ready))
	}

	b.ReportMetric(0, "ns/op")
	for unit, times := range map[string][]time.Duration{"ms/start": starts, "ms/stop": stops} {
		slices.Sort(times)
		b.ReportMetric(times[len(times)/2].Seconds()*1000, unit)
	}
}

func (v variant) startEtcd(b *testing.B, dir string, client, peer []url.URL) (stop func()) {
	cfg := etcd.NewConfig()
	cfg.Dir, cfg.ZapLoggerBuilder = dir, etcd.NewZapLoggerBuilder(zap.NewNop())
	cfg.UnsafeNoFsync, cfg.TickMs, cfg.ElectionMs = v.noFsync, v.tickMs, 10*v.tickMs
	cfg.ListenClientUrls, cfg.AdvertiseClientUrls = client, client
	cfg.ListenPeerUrls, cfg.AdvertisePeerUrls = peer, peer
	cfg.InitialCluster = cfg.InitialClusterFromName(cfg.Name)
	e, err := etcd.StartEtcd(cfg)
	require.NoError(b, err)
	<-e.Server.ReadyNotify()
	return e.Close
}

func (v variant) startDolmen(b *testing.B, dir string, client, peer []url.URL) (stop func()) {
	cfg := embed.NewConfig()
	cfg.Dir, cfg.ZapLoggerBuilder = dir, embed.NewZapLoggerBuilder(zap.NewNop())
	cfg.UnsafeNoFsync, cfg.TickMs, cfg.ElectionMs = v.noFsync, v.tickMs, 10*v.tickMs
	cfg.ListenClientUrls, cfg.AdvertiseClientUrls = client, client
	cfg.ListenPeerUrls, cfg.AdvertisePeerUrls = peer, peer
	cfg.InitialCluster = cfg.InitialClusterFromName(cfg.Name)
	e, err := embed.StartEtcd(cfg)
	require.NoError(b, err)
	<-e.Server.ReadyNotify()
	return e.Close
}
