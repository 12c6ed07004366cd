// Package embed runs a member inside another Go program. It is the same member that the command
// dolmen runs. It has its own listeners, so any etcd client can use it.
//
//	cfg := embed.NewConfig()
//	cfg.DataDir = "/var/lib/app/metadata"
//	member, err := embed.Start(ctx, cfg)
//	if err != nil {
//		return err
//	}
//	defer member.Close(ctx)
//	client, err := member.Client() // an ordinary clientv3.Client
//	...
//	_, err = client.Put(ctx, "key", "value")
//
// A program may run any number of members, each with its own data directory. The package has no
// global state. It reads neither the command line of the program nor environment variables, and
// handles no signals. It ends the process only if that is frozen while a standby holds a snapshot
// of etcd open, see docs/go.md.
//
// The member reads a configuration file only at its start. It logs a warning for these settings,
// which it ignores:
//
//   - --backup-verify-every, because test restores need a child process. Set it to 0, and run
//     "dolmen backup verify" regularly.
//   - --memory-mlock. Call mlockall in the program instead.
//   - --raft-read-timeout and --raft-write-timeout, which are fixed at five seconds.
//   - --shutdown-timeout. The caller of Close applies its own timeout.
//
// Programs that were written for etcd's package embed use etcd/embed instead.
package embed

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"strings"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/engine/engines"
	"github.com/dolmen-io/dolmen/internal/server"
)

// The values of Config.StorageEngine.
const (
	EnginePebble  = config.EnginePebble
	EngineMemory  = config.EngineMemory
	EngineRocksDB = config.EngineRocksDB
)

// Config configures a member. DataDir must be set. Other empty fields have the values of NewConfig.
type Config struct {
	// Name is the member's name.
	Name string

	// DataDir is the directory in which the member stores everything. It is created if it does not
	// exist. A member that is started on an existing data directory continues from its content.
	DataDir string

	// StorageEngine is EnginePebble, EngineMemory or EngineRocksDB. EnginePebble keeps data on
	// disk. EngineMemory keeps all data in memory and writes full copies to disk. EngineRocksDB
	// keeps data on disk, and needs the RocksDB library and the build tag rocksdb. None of them
	// loses an acknowledged write. The engine of a data directory cannot be changed.
	StorageEngine string

	// ListenClientURLs and ListenPeerURLs are the URLs at which the member listens, for example
	// "http://127.0.0.1:2379". If the port is 0, the system chooses a port, and the advertised URL
	// uses it too. Member.Endpoints returns the resulting client URLs.
	ListenClientURLs, ListenPeerURLs []string

	// AdvertiseClientURLs and AdvertisePeerURLs are the URLs that the member tells clients and
	// other members. By default they are the URLs at which it listens.
	AdvertiseClientURLs, AdvertisePeerURLs []string

	// Flags are further settings, as on the command line of dolmen, for example
	// "--snapshot-count=1000". They take precedence over the fields above. Start refuses --console,
	// because the console would make the program much larger. The command "dolmen console" works
	// with an embedded member.
	//
	// A file of --config-file replaces the other flags and the fields above. DataDir still applies
	// if the file has no data-dir.
	Flags []string

	// Logger receives the log of the member. If it is nil, nothing is logged. The error that stops
	// a member is also returned by Start or Member.Err.
	Logger *zap.Logger
}

// NewConfig returns the configuration of a member named "default" with the pebble engine. The
// member listens on 127.0.0.1, at ports that the system chooses. The caller must set DataDir.
func NewConfig() *Config {
	return &Config{
		Name:             "default",
		StorageEngine:    EnginePebble,
		ListenClientURLs: []string{"http://127.0.0.1:0"},
		ListenPeerURLs:   []string{"http://127.0.0.1:0"},
	}
}

// ErrNoDataDir says that Config.DataDir is empty.
var ErrNoDataDir = errors.New("embed: no data directory: set Config.DataDir")

// Member is a running member.
type Member struct{ node *server.Member }

// Start starts a member and returns when it serves clients. ctx limits only the start, which may
// have to wait until another process releases the data directory. After an error no part of the
// member is left running. The error names an invalid setting, is the error of ctx, or says what is
// wrong with the data directory.
//
// A member serves clients only with a quorum. Use Launch to start the members of one cluster.
func Start(ctx context.Context, cfg *Config) (*Member, error) {
	m, err := Launch(ctx, cfg)
	if err != nil {
		return nil, err
	}

	select {
	case <-m.Ready():
		return m, nil
	case <-m.Done():
		return nil, fmt.Errorf("embed: start: %w", m.Err())
	case <-ctx.Done():
		// The member does not serve clients yet, so it can stop at once. Start must not return
		// before it has stopped.
		return nil, fmt.Errorf("embed: start: %w", errors.Join(ctx.Err(), m.node.Stop(context.WithoutCancel(ctx))))
	}
}

// Launch is Start without the wait for a quorum. The caller waits for Member.Ready or Member.Done.
//
// A new member must know its cluster before it can run. With --join or a discovery service instead
// of --initial-cluster, Launch therefore blocks until it has found the other members.
func Launch(ctx context.Context, cfg *Config) (*Member, error) {
	if cfg.DataDir == "" {
		return nil, ErrNoDataDir
	}
	lg := cmp.Or(cfg.Logger, zap.NewNop())

	settings, err := cfg.withDefaults().parse(lg)
	if err != nil {
		return nil, fmt.Errorf("embed: configuration: %w", err)
	}
	node, err := server.OpenEmbedded(ctx, settings, lg)
	if err != nil {
		return nil, fmt.Errorf("embed: start: %w", err)
	}
	return &Member{node: node}, nil
}

// Ready returns a channel that is closed when the member serves clients. It stays open if the
// member stops before that.
func (m *Member) Ready() <-chan struct{} { return m.node.Ready() }

// Endpoints returns the URLs at which clients on this machine reach the member.
func (m *Member) Endpoints() []string {
	var all []string
	for _, u := range m.node.ClientURLs() {
		all = append(all, clientURL(u))
	}
	return all
}

// Client returns a new client of this member. The caller must close it. The client connects in the
// background. Over TLS it accepts only this member's certificate, and presents the certificate of
// --client-cert-file, or else that of --cert-file.
func (m *Member) Client() (*clientv3.Client, error) { return m.newClient(clientv3.Config{}) }

// ClientAs is Client for a user. It logs in before it returns, and ctx limits only that.
func (m *Member) ClientAs(ctx context.Context, user, password string) (*clientv3.Client, error) {
	if user == "" || password == "" { // clientv3 would connect without a user
		return nil, errors.New("embed: make a client: the user or the password is empty")
	}

	// clientv3 has one context for the login and for the life of the client.
	life, cancel := context.WithCancel(context.Background())
	detach := context.AfterFunc(ctx, cancel)
	c, err := m.newClient(clientv3.Config{Context: life, Username: user, Password: password})
	if detach() {
		return c, err
	}
	if err == nil {
		_ = c.Close() // its context has ended
	}
	return nil, fmt.Errorf("embed: log in as %s: %w", user, ctx.Err())
}

func (m *Member) newClient(cfg clientv3.Config) (*clientv3.Client, error) {
	cfg.Logger = zap.NewNop()
	// A client uses TLS with all of its endpoints or with none.
	cfg.Endpoints = withoutTLS(m.Endpoints())
	if len(cfg.Endpoints) == 0 {
		cfg.Endpoints, cfg.TLS = m.Endpoints(), m.node.LoopbackTLS()
	}

	c, err := clientv3.New(cfg)
	if err != nil {
		return nil, fmt.Errorf("embed: make a client: %w", err)
	}
	return c, nil
}

// Done returns a channel that is closed when the member has stopped for any reason.
func (m *Member) Done() <-chan struct{} { return m.node.Done() }

// Err returns the error that stopped the member or that occurred while it stopped. It is nil if
// Close has stopped the member and nothing failed. It must not be called before Done is closed.
func (m *Member) Err() error { return m.node.Err() }

// Close stops the member. The member refuses new requests, finishes those in flight, and makes all
// data durable. Close returns when the member has stopped, with the error of Err. If ctx ends
// first, Close returns the error of ctx, and the member continues to stop. Close may be called
// again.
func (m *Member) Close(ctx context.Context) error {
	if err := m.node.Stop(ctx); err != nil {
		return fmt.Errorf("embed: close: %w", err)
	}
	return nil
}

// withDefaults returns a shallow copy of the configuration with defaults for empty fields. The
// name, the engine and the listen URLs default to those of NewConfig. The advertised URLs default
// to the listen URLs.
func (c *Config) withDefaults() *Config {
	full, def := *c, NewConfig()
	full.Name = cmp.Or(c.Name, def.Name)
	full.StorageEngine = cmp.Or(c.StorageEngine, def.StorageEngine)

	if len(c.ListenClientURLs) == 0 {
		full.ListenClientURLs = def.ListenClientURLs
	}
	if len(c.ListenPeerURLs) == 0 {
		full.ListenPeerURLs = def.ListenPeerURLs
	}

	if len(c.AdvertiseClientURLs) == 0 {
		full.AdvertiseClientURLs = full.ListenClientURLs
	}
	if len(c.AdvertisePeerURLs) == 0 {
		full.AdvertisePeerURLs = full.ListenPeerURLs
	}
	return &full
}

// parse returns the settings of the member, and logs remarks about them. No field may be empty.
func (c *Config) parse(lg *zap.Logger) (*config.Config, error) {
	// Parse gets no environment (nil), because this package reads no environment variables.
	settings, notices, err := config.Parse(c.args(), nil, engines.DescribeAll())
	if err != nil {
		notices.Log(lg)
		return nil, err
	}
	settings.KeepDataDir(datadir.HoldsMember, notices).Log(lg)

	// c.args derives --initial-cluster from the fields, but Flags may have changed the name or the
	// peer URLs. So the value is derived again, unless Flags have replaced it.
	if settings.InitialCluster == c.soloCluster() {
		settings.InitialCluster = settings.InitialClusterFromName()
	}
	return settings, nil
}

// args returns the configuration as a command line, so that it passes the same checks as the flags
// of dolmen. No field may be empty.
func (c *Config) args() []string {
	args := []string{
		"--name=" + c.Name,
		"--data-dir=" + c.DataDir,
		"--storage-engine=" + c.StorageEngine,
		"--listen-client-urls=" + strings.Join(c.ListenClientURLs, ","),
		"--advertise-client-urls=" + strings.Join(c.AdvertiseClientURLs, ","),
		"--listen-peer-urls=" + strings.Join(c.ListenPeerURLs, ","),
		"--initial-advertise-peer-urls=" + strings.Join(c.AdvertisePeerURLs, ","),
		"--initial-cluster=" + c.soloCluster(),
	}
	return append(args, c.Flags...)
}

// soloCluster returns the value of --initial-cluster for a cluster of this member alone.
func (c *Config) soloCluster() string {
	var members []string
	for _, u := range c.AdvertisePeerURLs {
		members = append(members, c.Name+"="+u)
	}
	return strings.Join(members, ",")
}

// clientURL returns the URL at which clients on this machine reach a listener. If the listener is
// bound to all addresses, it is a loopback address.
func clientURL(bound string) string {
	scheme, addr, found := strings.Cut(bound, "://")
	if !found {
		return bound // a unix socket, such as unix:member.sock
	}
	host, port, err := net.SplitHostPort(addr)
	if ip := net.ParseIP(host); err == nil && ip != nil && ip.IsUnspecified() {
		addr = net.JoinHostPort("localhost", port)
	}
	return scheme + "://" + addr
}

// withoutTLS returns the URLs that do not use TLS.
func withoutTLS(urls []string) (all []string) {
	for _, u := range urls {
		if !strings.HasPrefix(u, "https:") && !strings.HasPrefix(u, "unixs:") {
			all = append(all, u)
		}
	}
	return all
}
