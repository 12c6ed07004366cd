package membership

import (
	"errors"
	"fmt"
	"slices"

	"github.com/coreos/go-semver/semver"
)

// MinVersion is the version of a cluster until the versions of all its members have been known
// once.
const MinVersion = "3.0.0"

// ErrInvalidVersion says that a text is not a valid version, or that a downgrade does not lead to
// the next lower minor version.
var ErrInvalidVersion = errors.New("membership: invalid version")

// ParseClusterVersion converts a version such as "3.6" or "3.6.1" to a cluster version, "3.6.0".
// Error: ErrInvalidVersion.
func ParseClusterVersion(text string) (string, error) {
	v, err := parseMinor(text)
	if err != nil {
		if v, err = parseMinor(text + ".0"); err != nil {
			return "", err
		}
	}
	return v.String(), nil
}

// parseMinor parses a version and sets its patch number to 0.
func parseMinor(text string) (semver.Version, error) {
	v, err := semver.NewVersion(text)
	if err != nil {
		return semver.Version{}, fmt.Errorf("%w: %q: %w", ErrInvalidVersion, text, err)
	}
	return semver.Version{Major: v.Major, Minor: v.Minor}, nil
}

// firstWithoutV2 is the first version whose members do not write requests of etcd's v2 store to the
// log.
var firstWithoutV2 = semver.Version{Major: 3, Minor: 6}

// WritesV2Requests reports whether a member writes requests of etcd's v2 store to the log, which
// etcd 3.7 cannot apply. server and cluster are the versions that the member reports of itself and
// of its cluster. The cluster version MinVersion says nothing about the members, and an unknown
// version does not count as old.
func WritesV2Requests(server, cluster string) bool {
	s, err := parseMinor(server)
	if err == nil && s.LessThan(firstWithoutV2) {
		return true
	}
	c, err := parseMinor(cluster)
	return err == nil && cluster != MinVersion && c.LessThan(firstWithoutV2)
}

// The first releases of etcd that check the permissions of a transaction as Dolmen does. Earlier
// ones ignore prev_kv and the lease of a put in it, and most also ignore nested transactions
// (etcdserver: checkTxnReqsPermission).
const (
	FirstStrict35 = "3.5.30"
	FirstStrict36 = "3.6.11"
)

// ReleaseWithSamePermissions returns the patch release that a member with a server version needs
// before it shares a log with Dolmen while authentication is on. Without it, the member applies
// entries that Dolmen rejects. The result is "" if the version suffices or is unknown.
func ReleaseWithSamePermissions(server string) string {
	v, err := semver.NewVersion(server)
	if err != nil {
		return ""
	}
	for _, release := range []string{FirstStrict35, FirstStrict36} {
		if first := semver.New(release); v.Major == first.Major && v.Minor == first.Minor && v.LessThan(*first) {
			return release
		}
	}
	return ""
}

// previousMinor returns the version to which a cluster of version v may be downgraded.
func previousMinor(v semver.Version) semver.Version {
	return semver.Version{Major: v.Major, Minor: v.Minor - 1}
}

// CanDowngrade reports whether a cluster may be downgraded from one version to another, which must
// be the next lower minor version. Both are cluster versions, such as "3.7.0".
func CanDowngrade(from, to string) bool {
	f, err := parseMinor(from)
	if err != nil {
		return false
	}
	t, err := parseMinor(to)
	return err == nil && t.Equal(previousMinor(f))
}

// VersionsCompatible reports whether a member with a server version may be in a cluster with a
// cluster version. The server must not be older; patch numbers are ignored.
func VersionsCompatible(server, cluster string) bool {
	s, err := parseMinor(server)
	if err != nil {
		return false
	}
	c, err := parseMinor(cluster)
	return err == nil && !s.LessThan(c)
}

// NextVersion returns the version that the leader should set for the cluster, or "" if it should
// not change. servers are the versions of all members, "" for an unknown one.
//
// If all versions are known, the cluster rises to the version of its oldest member, but never to
// another major version. During a downgrade, it gets the target version instead.
//
// If a version is unknown, the cluster's version changes in only two cases: a cluster without a
// version gets MinVersion, and a cluster that was converted from etcd 3.5 rises to 3.6.
//
// Error: ErrInvalidVersion if the target of a downgrade is not the next lower minor version of both
// the cluster and its oldest member. The leader then does not change the version.
func (v *View) NextVersion(servers []string) (string, error) {
	oldest, allKnown := oldestMinor(servers)
	switch {
	case v.version == "" && allKnown: // the cluster gets its first version
		return oldest.String(), nil
	case v.version == "": // the first version does not wait until all members have answered
		return MinVersion, nil
	case !allKnown && v.isLeftAtV2(servers):
		// The cluster's version is still below 3.6, although all members that answer have 3.6 or
		// later. The version rises to 3.6, so that new members can join.
		return firstWithoutV2.String(), nil
	case !allKnown: // any other change needs the versions of all members
		return "", nil
	}

	current, err := parseMinor(v.version)
	if err != nil {
		return "", err
	}

	if v.downgrade.Enabled {
		return v.downgradedVersion(oldest)
	}

	// Without a downgrade, the version only rises, and only within its major version.
	if current.Major == oldest.Major && current.LessThan(oldest) {
		return oldest.String(), nil
	}
	return "", nil
}

// downgradedVersion returns the results of NextVersion while a downgrade is in progress. oldest is
// the version of the oldest member.
func (v *View) downgradedVersion(oldest semver.Version) (string, error) {
	target := v.downgrade.TargetVersion
	switch {
	case target == v.version: // an earlier call has already lowered the cluster's version
		return "", nil
	case !CanDowngrade(v.version, target):
		return "", fmt.Errorf("%w: the cluster's version %s cannot be downgraded to %s", ErrInvalidVersion,
			v.version, target)
	case !CanDowngrade(oldest.String(), target):
		return "", fmt.Errorf("%w: a member of version %s cannot be downgraded to %s", ErrInvalidVersion,
			oldest, target)
	}
	return target, nil
}

// isLeftAtV2 reports whether the cluster still has a version before 3.6, although none of the
// members that answer is that old. This happens after a conversion from etcd 3.5.
//
// No member can join such a cluster, so a lost member could never be replaced. The cluster need not
// wait for the version of the lost member. That member cannot come back with etcd 3.5, which does
// not form a cluster with Dolmen.
func (v *View) isLeftAtV2(servers []string) bool {
	isOld := func(server string) bool { return WritesV2Requests(server, "") }
	return !v.downgrade.Enabled && WritesV2Requests("", v.version) && !slices.ContainsFunc(servers, isOld)
}

// DowngradeComplete reports whether a downgrade is in progress and all members run its target
// version.
func (v *View) DowngradeComplete(servers []string) bool {
	if !v.downgrade.Enabled {
		return false
	}
	for _, text := range servers {
		server, err := parseMinor(text)
		if err != nil || server.String() != v.downgrade.TargetVersion {
			return false
		}
	}
	return true
}

// oldestMinor returns the lowest of the members' versions, with the patch number 0. known is false
// if the version of a member is unknown.
func oldestMinor(servers []string) (oldest semver.Version, known bool) {
	for i, text := range servers {
		v, err := parseMinor(text)
		if err != nil {
			return semver.Version{}, false
		}
		if i == 0 || v.LessThan(oldest) {
			oldest = v
		}
	}
	return oldest, len(servers) > 0
}
