package start

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/netip"
	"net/url"
	"os"
	"path/filepath"
	"slices"

	"go.etcd.io/etcd/client/pkg/v3/types"
	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/display"
	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/wal"
)

var (
	// ErrLostJoin means that a member would no longer listen where its cluster looks for it.
	ErrLostJoin = errors.New("this member has found its cluster by --join, but lacks that setting now")

	// ErrKeyIsPublic means that every user of the machine can read the cluster key.
	ErrKeyIsPublic = errors.New("every user of this machine can read the cluster key, and so act as root")
)

// CheckOffline returns the errors of a start in this package that can be told without the network.
// It changes nothing. s needs only Config, Logger and the file system of Disk. If read is nil, the
// rules that need the member's data are left out.
func (s Starter) CheckOffline(ctx context.Context, read func() (*Stored, error)) error {
	candidate, err := ReadCandidate(s.Disk.FileSystem(), s.memberDir())
	if err != nil {
		return err
	}
	if !hasLog(s.Config) {
		return s.checkNewMember(ctx, candidate)
	}
	if err := s.checkKeepsJoin(candidate); err != nil || read == nil {
		return err
	}

	record, err := datadir.ReadForceRecord(s.Disk.FileSystem(), s.memberDir())
	if err != nil {
		return err
	}
	action, _ := decideForce(s.Config.ForceNewCluster, record)
	if err := s.reportForceAction(action, record); err != nil {
		return err
	}

	stored, err := read()
	if err != nil { // a start may repair or convert the data
		s.Logger.Warn("cannot compare the settings with the stored members", zap.Error(err))
		return nil
	}
	s.isOffline = true
	return s.PredictRestart(ctx, stored.Identity, stored.Members)
}

func hasLog(cfg *config.Config) bool {
	return wal.Exist(files.OS(), datadir.WALDir(cfg.DataDir, cfg.WALDir))
}

// checkNewMember returns an error if the settings cannot describe the cluster of a member without
// data. c is its record of earlier starts with --join.
func (s Starter) checkNewMember(ctx context.Context, c Candidate) error {
	joins := s.Config.InitialClusterState == config.ClusterExisting
	switch d := s.Config.Discovery; {
	case len(s.Config.Join) > 0:
		return nil
	case c.Proposal != nil: // the other machines rely on that agreement
		return fmt.Errorf("this member has agreed to found a cluster with other machines; "+
			"start it with --join again, or remove its data directory %s", s.Config.DataDir)
	case len(d.Endpoints) > 0 && joins:
		return errors.New("discovery URL should not be set when joining existing initial cluster; " +
			"give --initial-cluster with its members instead of --discovery-endpoints")
	case len(d.Endpoints) > 0 || d.SRVDomain != "":
		return nil
	}

	flags, err := config.ReadInitialCluster(s.Config)
	if err != nil {
		return err
	}
	urls := slices.Concat(flags.Self.PeerURLs, types.URLs(s.Config.AdvertisePeerURLs).StringSlice())
	if joins {
		if err := cmp.Or(flags.CheckDuplicates(), checkHasOthers(flags)); err != nil {
			return fmt.Errorf("cannot fetch cluster info from peer urls: %w", err)
		}
	} else if !slices.ContainsFunc(urls, needsDNS) {
		err = flags.CheckAdvertised(ctx, s.Config, zap.NewNop())
	}
	return cmp.Or(err, flags.CheckDuplicates())
}

// needsDNS reports whether a URL has a host name other than localhost.
func needsDNS(text string) bool {
	u, err := url.Parse(text)
	if err != nil {
		return true
	}
	_, err = netip.ParseAddr(u.Hostname())
	return err != nil && u.Hostname() != "localhost"
}

// checkKeepsJoin returns ErrLostJoin if --join has chosen the addresses of this member, and only
// the defaults on localhost are left. c is the record of that choice.
func (s Starter) checkKeepsJoin(c Candidate) error {
	place, err := url.Parse(c.Place.URL)
	if err != nil || c.Place.URL == "" || config.IsLoopback(place.Hostname()) || len(s.Config.Join) > 0 {
		return nil //nolint:nilerr // a start with --join reports a damaged URL
	}
	if !s.Config.ListensForPeersByDefault() || s.Config.ForceNewCluster {
		return nil
	}
	return fmt.Errorf("%w: its cluster knows it as %s, but it would listen only on localhost; give it --join again. "+
		"To run it without, set --listen-peer-urls and --listen-client-urls", ErrLostJoin, c.Place.URL)
}

// CheckKeyIsPrivate returns ErrKeyIsPublic if every local user can read the cluster key of a new
// member. A container has no other users, and gets its secrets with such a mode. A member that has
// run must keep starting; `dolmen status --security` reports its key.
func CheckKeyIsPrivate(cfg *config.Config, isInContainer bool) error {
	isInImage := cfg.Image.Volume != "" || cfg.Image.IsBitnami || cfg.Pod.UID != ""
	if cfg.ClusterKey() == "" || isInContainer || isInImage || hasLog(cfg) || !isPublic(cfg.ClusterKey()) {
		return nil
	}
	return fmt.Errorf("%w; give the file to the member's user, and run `%s`",
		ErrKeyIsPublic, display.ShellLine("chmod", "600", absolute(cfg.ClusterKey())))
}

// isPublic reports whether all users may read a file, and search each directory above it.
func isPublic(path string) bool {
	path, err := filepath.EvalSymlinks(absolute(path))
	if err != nil {
		return false // such as a pipe
	}

	const othersRead, othersSearch = 0o004, 0o001
	for needed := os.FileMode(othersRead); ; needed, path = othersSearch, filepath.Dir(path) {
		if info, err := os.Stat(path); err != nil || info.Mode()&needed == 0 {
			return false
		}
		if filepath.Dir(path) == path {
			return true
		}
	}
}
