package embed

import (
	"cmp"
	"maps"
	"math"
	"slices"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3discovery"

	"github.com/dolmen-io/dolmen/internal/config"
)

// binding copies a value between a field of Config and a setting of the member. Flags cannot carry
// the values: an empty list opens no listener as a field, but selects the default as a flag.
type binding struct{ toField, toSetting func() }

// bindFields returns the bindings of all fields that correspond to one setting.
func (c *Config) bindFields(s *config.Config) []binding {
	plain := []binding{
		bind(&c.Name, &s.Name),
		bind(&c.Dir, &s.DataDir),
		bind(&c.WalDir, &s.WALDir),
		bind(&c.MaxWalFiles, &s.MaxWALs),
		bind(&c.SnapshotCount, &s.SnapshotCount),
		bind(&c.SnapshotCatchUpEntries, &s.SnapshotCatchUpEntries),
		bind(&c.UnsafeNoFsync, &s.UnsafeNoFsync),

		bindList(&c.ListenClientUrls, &s.ListenClientURLs),
		bindList(&c.ListenClientHttpUrls, &s.ListenClientHTTPURLs),
		bindList(&c.ListenPeerUrls, &s.ListenPeerURLs),
		bindList(&c.ListenMetricsUrls, &s.ListenMetricsURLs),
		bindList(&c.AdvertiseClientUrls, &s.AdvertiseClientURLs),
		bindList(&c.AdvertisePeerUrls, &s.AdvertisePeerURLs),
		bind(&c.SocketOpts.ReusePort, &s.SocketReusePort),
		bind(&c.SocketOpts.ReuseAddress, &s.SocketReuseAddress),

		bind(&c.InitialCluster, &s.InitialCluster),
		bind(&c.InitialClusterToken, &s.InitialClusterToken),
		bind(&c.ClusterState, &s.InitialClusterState),
		bind(&c.DNSCluster, &s.Discovery.SRVDomain),
		bind(&c.DNSClusterServiceName, &s.Discovery.SRVServiceName),
		bind(&c.ForceNewCluster, &s.ForceNewCluster),
		bind(&c.StrictReconfigCheck, &s.StrictReconfigCheck),
		bind(&c.MaxLearners, &s.MaxLearners),
		bindMillis(&c.TickMs, &s.HeartbeatInterval),
		bindMillis(&c.ElectionMs, &s.ElectionTimeout),
		bind(&c.PreVote, &s.PreVote),

		bind(&c.AutoCompactionMode, &s.AutoCompactionMode),
		bind(&c.AutoCompactionRetention, &s.AutoCompactionRetention),
		bind(&c.CompactionBatchLimit, &s.CompactionBatchLimit),
		bind(&c.CompactionSleepInterval, &s.CompactionSleepInterval),
		bind(&c.CompactHashCheckTime, &s.CompactHashCheckTime),
		bind(&c.CorruptCheckTime, &s.CorruptCheckTime),
		bind(&c.DowngradeCheckTime, &s.DowngradeCheckTime),

		bind(&c.QuotaBackendBytes, &s.QuotaBackendBytes),
		bind(&c.MaxRequestBytes, &s.MaxRequestBytes),
		bind(&c.MaxTxnOps, &s.MaxTxnOps),
		bind(&c.MaxConcurrentStreams, &s.GRPC.MaxConcurrentStreams),
		bind(&c.GRPCKeepAliveInterval, &s.GRPC.KeepAliveInterval),
		bind(&c.GRPCKeepAliveMinTime, &s.GRPC.KeepAliveMinTime),
		bind(&c.GRPCKeepAliveTimeout, &s.GRPC.KeepAliveTimeout),
		bind(&c.WatchProgressNotifyInterval, &s.WatchProgressNotifyInterval),

		bind(&c.EnableGRPCGateway, &s.EnableGRPCGateway),
		bindSet(&c.CORS, &s.CORS),
		bindSet(&c.HostWhitelist, &s.HostWhitelist),

		bind(&c.ClientAutoTLS, &s.ClientTLS.AutoTLS),
		bind(&c.PeerAutoTLS, &s.PeerTLS.AutoTLS),
		bind(&c.SelfSignedCertValidity, &s.SelfSignedCertValidity),
		bindList(&c.CipherSuites, &s.CipherSuites),
		bind(&c.TlsMinVersion, &s.TLSMinVersion),
		bind(&c.TlsMaxVersion, &s.TLSMaxVersion),

		bind(&c.AuthToken, &s.Auth.Token),
		bind(&c.AuthTokenTTL, &s.Auth.TokenTTL),
		bind(&c.BcryptCost, &s.Auth.BcryptCost),

		bind(&c.Logger, &s.Log.Logger),
		bind(&c.LogLevel, &s.Log.Level),
		bind(&c.LogFormat, &s.Log.Format),
		bindList(&c.LogOutputs, &s.Log.Outputs),
		bind(&c.EnableLogRotation, &s.Log.Rotate),
		bind(&c.LogRotationConfigJSON, &s.Log.RotationJSON),
		bind(&c.WarningApplyDuration, &s.WarningApplyDuration),
		bind(&c.WarningUnaryRequestDuration, &s.WarningUnaryRequestDuration),

		bind(&c.Metrics, &s.Metrics),
		bind(&c.EnablePprof, &s.EnablePprof),
		bind(&c.EnableDistributedTracing, &s.Tracing.Enabled),
		bind(&c.DistributedTracingAddress, &s.Tracing.Address),
		bind(&c.DistributedTracingServiceName, &s.Tracing.ServiceName),
		bind(&c.DistributedTracingServiceInstanceID, &s.Tracing.InstanceID),
		bind(&c.DistributedTracingSamplingRatePerMillion, &s.Tracing.SamplingRate),

		bind(&c.BackendBatchInterval, &s.Backend.BatchInterval),
		bind(&c.BackendBatchLimit, &s.Backend.BatchLimit),
		bind(&c.BackendFreelistType, &s.Backend.FreelistType),
		bind(&c.BootstrapDefragThresholdMegabytes, &s.Backend.DefragThreshold),
		bind(&c.InitialElectionTickAdvance, &s.InitialElectionTickAdvance),
		bind(&c.MaxSnapFiles, &s.MaxSnapshots),
		bind(&c.MemoryMlock, &s.MemoryMlock),
	}
	return slices.Concat(plain, bindDiscovery(&c.DiscoveryCfg, &s.Discovery),
		bindTLS(&c.ClientTLSInfo, &s.ClientTLS), bindTLS(&c.PeerTLSInfo, &s.PeerTLS))
}

// bindDiscovery also adds the sections that c lacks.
func bindDiscovery(c *v3discovery.DiscoveryConfig, s *config.Discovery) []binding {
	c.Secure = cmp.Or(c.Secure, &clientv3.SecureConfig{InsecureTransport: true})
	c.Auth = cmp.Or(c.Auth, &clientv3.AuthConfig{})
	return []binding{
		bind(&c.Token, &s.Token),
		bindList(&c.Endpoints, &s.Endpoints),
		bind(&c.DialTimeout, &s.DialTimeout),
		bind(&c.RequestTimeout, &s.RequestTimeout),
		bind(&c.KeepAliveTime, &s.KeepAliveTime),
		bind(&c.KeepAliveTimeout, &s.KeepAliveTimeout),
		bind(&c.Secure.Cert, &s.CertFile),
		bind(&c.Secure.Key, &s.KeyFile),
		bind(&c.Secure.Cacert, &s.CAFile),
		bind(&c.Secure.InsecureTransport, &s.InsecureTransport),
		bind(&c.Secure.InsecureSkipVerify, &s.InsecureSkipVerify),
		bind(&c.Auth.Username, &s.User),
		bind(&c.Auth.Password, &s.Password),
	}
}

func bindTLS(c *transport.TLSInfo, s *config.TLS) []binding {
	return []binding{
		bind(&c.CertFile, &s.CertFile),
		bind(&c.KeyFile, &s.KeyFile),
		bind(&c.ClientCertFile, &s.ClientCertFile),
		bind(&c.ClientKeyFile, &s.ClientKeyFile),
		bind(&c.TrustedCAFile, &s.TrustedCAFile),
		bind(&c.CRLFile, &s.CRLFile),
		bind(&c.ClientCertAuth, &s.ClientCertAuth),
		bind(&c.SkipClientSANVerify, &s.SkipClientSANVerification),
		bindList(&c.AllowedCNs, &s.AllowedCNs),
		bindList(&c.AllowedHostnames, &s.AllowedHostnames),
		bindList(&c.CipherSuites, &s.CipherSuites),
	}
}

func bind[T comparable](field, setting *T) binding {
	return binding{
		toField:   func() { *field = *setting },
		toSetting: func() { *setting = *field },
	}
}

// bindList copies the elements, because a program may reuse its Config for the next member.
func bindList[T any](field, setting *[]T) binding {
	return binding{
		toField:   func() { *field = slices.Clone(*setting) },
		toSetting: func() { *setting = slices.Clone(*field) },
	}
}

func bindMillis(field *uint, setting *time.Duration) binding {
	return binding{
		toField:   func() { *field = uint(setting.Milliseconds()) },
		toSetting: func() { *setting = time.Duration(min(*field, math.MaxUint32)) * time.Millisecond },
	}
}

func bindSet(field *map[string]struct{}, setting *[]string) binding {
	return binding{
		toField: func() {
			*field = map[string]struct{}{}
			for _, word := range *setting {
				(*field)[word] = struct{}{}
			}
		},
		toSetting: func() { *setting = slices.Sorted(maps.Keys(*field)) },
	}
}
