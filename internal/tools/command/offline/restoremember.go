package offline

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"strings"

	"go.etcd.io/etcd/client/pkg/v3/types"
	"go.etcd.io/etcd/pkg/v3/netutil"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/datadir/seed"
	"github.com/dolmen-io/dolmen/internal/engine/engines"
	"github.com/dolmen-io/dolmen/internal/state/membership"
	"github.com/dolmen-io/dolmen/internal/tools/command"
)

// newMember is the member whose data directory a restore creates.
type newMember struct {
	cfg     *config.Config
	cluster config.InitialCluster

	// noFounder is nil if the member is a founder, an initial member of the new cluster. It wraps
	// config.ErrNoFounder if the member joins later, and config.ErrNotInJoin if its role is unknown
	// because --join has none of its addresses. In both cases cluster is zero, and the member gets
	// no data. Its restore can still find the point ID with which the founders are restored.
	noFounder error

	// lacksSettings says that --as-member has found no settings that name a cluster.
	lacksSettings bool
}

// planMember determines the initial members of the new cluster, and which of them this member is.
// With --join, it may not find this machine among them. That is no error: m.cluster is then zero,
// and m.noFounder has the reason. If err is not nil, m must not be used.
func planMember(ctx context.Context, cfg *config.Config) (m newMember, err error) {
	m.cfg = cfg
	if len(m.cfg.Join) == 0 {
		m.cluster, err = config.InitialClusterForRestore(ctx, m.cfg, zap.NewNop())
		return m, err
	}

	local, err := localAddresses()
	if err != nil {
		return m, err
	}
	m.cluster, err = cfg.RestoredFounders(ctx, net.DefaultResolver, local)
	if errors.Is(err, config.ErrNoFounder) || errors.Is(err, config.ErrNotInJoin) {
		m.noFounder, err = err, nil
	}
	return m, err
}

// localAddresses returns the addresses of this machine's network interfaces.
func localAddresses() (local []netip.Addr, err error) {
	all, err := net.InterfaceAddrs()
	if err != nil {
		return nil, fmt.Errorf("list the addresses of this machine: %w", err)
	}
	for _, address := range all {
		if prefix, err := netip.ParsePrefix(address.String()); err == nil {
			local = append(local, prefix.Addr())
		}
	}
	return local, nil
}

// usesSettings reports whether the member's settings in the environment complete the flags.
//
// An empty --initial-cluster comes from a script whose variable is not set. If the environment
// names the other members in another way, the default would make each machine a cluster of its own.
func (f *restoreFlags) usesSettings(environ []string) bool {
	isSet := func(flag string) bool {
		_, value, err := config.LookupVariable(environ, flag)
		return value != "" || err != nil
	}
	namesOthers := []string{"join", "initial-cluster", "discovery-srv", "discovery-endpoints", "config-file"}
	return f.asMember || f.join != "" || f.expect != "" || f.emptyCluster && slices.ContainsFunc(namesOthers, isSet)
}

// config returns the configuration of the restored member. It starts from the defaults or, if
// usesSettings says so (for example with --as-member), from the member's own settings in environ.
// Each flag of the restore that is not empty then overrides its setting.
func (f *restoreFlags) config(environ []string) (cfg *config.Config, err error) {
	cfg = config.Default()
	usesSettings := f.usesSettings(environ)
	if usesSettings {
		if cfg, err = f.readSettings(environ); err != nil {
			return nil, err
		}
	}

	cfg.Name, cfg.InitialClusterToken = cmp.Or(f.name, cfg.Name), cmp.Or(f.token, cfg.InitialClusterToken)
	cfg.DataDir, cfg.WALDir = cmp.Or(f.dataDir, cfg.DataDir), cmp.Or(f.walDir, cfg.WALDir)
	cfg.StorageEngine = cmp.Or(f.engine, cfg.StorageEngine)
	if err := engines.DescribeAll().CheckAvailable(cfg.StorageEngine); err != nil {
		return nil, err
	}

	// --initial-cluster overrides a --join in the member's settings.
	if f.cluster != "" {
		cfg.Join = nil
	}
	advertised := cmp.Or(f.peerURLs, types.URLs(cfg.AdvertisePeerURLs).String())
	if err := cfg.SetPeers(cmp.Or(f.cluster, cfg.InitialCluster), advertised); err != nil {
		return nil, err
	}

	if usesSettings {
		// config.Parse drops the default initial cluster if the settings have --join or use
		// discovery. So without --join, an empty initial cluster means discovery.
		if usesDiscovery := cfg.InitialCluster == "" && len(cfg.Join) == 0; usesDiscovery {
			return nil, errors.New("the member finds the others by discovery, which a restore does not use; " +
				"list all members with --initial-cluster=NAME=URL,NAME=URL")
		}

		// Set the defaults that depend on this machine, such as the advertised host, as the member
		// does at its start.
		cfg.Complete(netutil.GetDefaultHost)
	} else if f.cluster == "" { // the member becomes a cluster of its own
		cfg.InitialCluster = cfg.InitialClusterFromName()
	}
	cfg.DataDir = cmp.Or(cfg.DataDir, cfg.Name+".etcd")
	return cfg, nil
}

// readSettings parses the member's settings from the environment variables in environ, as the
// member does at its start. The restore's flags --join and --expect override their variables. It is
// an error to give either flag if the member has a configuration file.
func (f *restoreFlags) readSettings(environ []string) (*config.Config, error) {
	var args []string
	for _, flag := range []struct{ name, value string }{{"join", f.join}, {"expect", f.expect}} {
		if flag.value == "" {
			continue
		}
		args = append(args, "--"+flag.name+"="+flag.value)

		// Drop the flag's variable, because config.Parse refuses a setting that is given both ways.
		name := strings.ToUpper(flag.name) + "="
		environ = slices.DeleteFunc(slices.Clone(environ), func(variable string) bool {
			return strings.HasPrefix(variable, "DOLMEN_"+name) || strings.HasPrefix(variable, "ETCD_"+name)
		})
	}

	cfg, _, err := config.Parse(args, environ, engines.DescribeAll())
	switch {
	case err != nil:
		return nil, fmt.Errorf("read the settings of the member: %w", err)
	case len(args) > 0 && cfg.File.Path != "": // with a configuration file, flags have no effect
		return nil, fmt.Errorf("the member reads only %s; set join and expect there, and restore with --as-member",
			cfg.File.Path)
	}
	return cfg, nil
}

// restore creates the member's data directory from the snapshot that o names.
func (m newMember) restore(ctx context.Context, o datadir.RestoreOptions) (*datadir.Restored, error) {
	// If --as-member has found no settings that name a cluster, this member becomes a cluster of
	// its own. Refuse that if the snapshot is from a cluster of several members.
	if m.lacksSettings {
		o.CheckFormer = m.checkWasAlone
	}
	return seed.Restore(ctx, m.cfg, m.cluster, o)
}

// checkWasAlone returns an error if the backup has several members. Without their settings, each
// machine would become a cluster of its own.
func (m newMember) checkWasAlone(former []membership.Member) error {
	if len(former) < 2 {
		return nil
	}
	return fmt.Errorf("the backup had members at %s, but --as-member finds neither DOLMEN_JOIN nor "+
		"DOLMEN_INITIAL_CLUSTER, so each machine would become a cluster of its own. Export the member's variables "+
		"(sudo drops them), or give its --join and --expect, or its --name, --initial-cluster and "+
		"--initial-advertise-peer-urls. For a cluster of only this member, add %s",
		listPeerURLs(former), command.Quote("--initial-cluster="+m.cfg.InitialClusterFromName()))
}

// describeCluster returns advice for the operator after a restore: how to clear the cluster's
// alarms, and how other members get the data. howToRestoreOthers completes the sentence "restore
// each other member ..." with the source and the flags to use.
func (m newMember) describeCluster(r *datadir.Restored, howToRestoreOthers string) (text string) {
	text = describeAlarms(r.AlarmTypes)

	// r.MemberList has the members in the backup. If there were several, the operator may restore
	// other machines too. So warn if the new cluster has other peer URLs than the old one.
	oldURLs, newURLs := listPeerURLs(r.MemberList), listPeerURLs(m.cluster.Members)
	if len(r.MemberList) > 1 && oldURLs != newURLs {
		text += fmt.Sprintf("The backup had members at %s. The new cluster begins with %s, "+
			"and no other machine may be restored with another list.\n", oldURLs, newURLs)
	}

	// Unlike r.MemberList, the count r.Members describes the new cluster.
	switch {
	case r.Members > 1:
		return text + fmt.Sprintf("It belongs to cluster %x: restore each other member %s.\n", r.Cluster,
			howToRestoreOthers)
	case len(m.cfg.Join) > 0:
		return text + "It founds the new cluster alone. Other machines get the data when they start with --join " +
			"and an empty directory.\n"
	}
	// The operator may have wanted to restore only one member of a running cluster.
	return text + "It is the only member of a new cluster. To replace one member of a larger cluster, " +
		"see \"dolmen cluster replace\".\n"
}

// listPeerURLs returns the sorted peer URLs of members, as text.
func listPeerURLs(members []membership.Member) string {
	var urls []string
	for _, m := range members {
		urls = append(urls, m.PeerURLs...)
	}
	slices.Sort(urls)
	return strings.Join(urls, ", ")
}
