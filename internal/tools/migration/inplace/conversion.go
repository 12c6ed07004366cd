package inplace

import (
	"cmp"
	"errors"
	"io/fs"
	"slices"
	"strings"
	"time"

	"github.com/dolmen-io/dolmen/internal/base/errs"
	"github.com/dolmen-io/dolmen/internal/base/units"
	"github.com/dolmen-io/dolmen/internal/certs"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/etcdfile"
	"github.com/dolmen-io/dolmen/internal/server"
	"github.com/dolmen-io/dolmen/internal/server/start"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// recordDirectoryError records why the data directory could not be inspected.
func (r *Report) recordDirectoryError(err error) {
	switch {
	case errors.Is(err, datadir.ErrBelongsToDolmen):
		r.record(checkData, Unchecked, "%v", err)
		r.Next = "This member is already swapped. Check it with `dolmen status`."
	case errors.Is(err, datadir.ErrNoEtcdData):
		r.record(checkData, Unchecked, "%v, so Dolmen would start empty\n"+
			"run this command on etcd's machine, in its working directory, with all of its settings\n"+
			"for a container, add --volume HOST-PATH:CONTAINER-PATH", err)
	case errors.Is(err, etcdfile.ErrDamaged):
		r.record(checkData, Failed, "%v", err)
	default:
		r.record(checkData, Unchecked, "%v", explainAccess(err))
	}
}

// recordConversion sorts the findings of the start's own checks into the report.
func (r *Report) recordConversion(cfg *config.Config, found *server.ConversionCheck, now time.Time) {
	hasCertificates := true
	for _, problem := range found.Problems {
		name, result := classifyProblem(problem), Failed
		if errors.Is(problem, fs.ErrPermission) { // the member may run as another user
			result = Unchecked
		}
		r.record(name, result, "%v", explainAccess(problem))
		hasCertificates = hasCertificates && name != checkCertificates
	}
	if hasCertificates {
		r.checkValidity(cfg, now)
	}
	if found.MemberID == 0 {
		return // a problem has ended the inspection early
	}

	r.record(checkData, OK, "%s has the member %x of the cluster %x", cfg.DataDir, found.MemberID, found.ClusterID)
	r.record(checkV2, OK, "none")
	r.recordSpace(&found.EtcdDirectory)
	if hasCertificates { // without them, the other members were not asked
		r.recordCluster(found)
		r.recordPermissions(found)
	}
	for _, conflict := range found.Conflicts {
		r.record(checkFlags, Failed, "%v", conflict)
	}
	if cfg.ForceNewCluster && len(found.Members) > 1 {
		r.record(checkFlags, Failed, "--force-new-cluster asks the next start to drop the other members; remove it")
	}
}

// classifyProblem returns the check to which a problem of server.CheckConversion belongs.
func classifyProblem(problem error) string {
	startErr, hasPart := errors.AsType[*server.StartError](problem)
	switch {
	case hasPart && startErr.Part == server.PartCertificates:
		return checkCertificates
	case errs.IsAny(problem, etcdfile.ErrVersion, start.ErrOldPeer):
		return checkVersion
	case errors.Is(problem, etcdfile.ErrV2Keys):
		return checkV2
	case isNoRoom(problem):
		return checkSpace
	}
	return checkData
}

// checkValidity looks for expired certificates. They stop neither a start nor etcd's open
// connections, but the swap makes all clients and members connect anew.
func (r *Report) checkValidity(cfg *config.Config, now time.Time) {
	peer := cfg.PeerTLS
	pairs := [][2]string{{peer.CertFile, peer.KeyFile}, {peer.ClientCertFile, peer.ClientKeyFile}}
	if cfg.ServesTLS() {
		pairs = append(pairs, [2]string{cfg.ClientTLS.CertFile, cfg.ClientTLS.KeyFile})
	}

	r.record(checkCertificates, OK, "no certificate files are in use")
	for _, names := range pairs {
		if names[0] == "" {
			continue
		}
		switch pair, err := certs.ReadKeyPair(names[0], names[1]); {
		case err != nil:
			r.record(checkCertificates, Unchecked, "read the expiry of %s: %v", names[0], err)
		case now.After(pair.Leaf.NotAfter):
			r.record(checkCertificates, Failed, "%s expired %s ago, so new connections will fail; renew it",
				names[0], units.FormatAge(now.Sub(pair.Leaf.NotAfter)))
		default:
			r.record(checkCertificates, OK, "the files load, and the member's certificates have not expired")
		}
	}
}

// recordCluster records the version of the cluster and the answers of its other members. A start
// ignores a silent member, but the swap may then cost the cluster its majority. A cluster of
// etcd 3.5 is the exception: its members must be stopped.
func (r *Report) recordCluster(found *server.ConversionCheck) {
	if found.ClusterVersion == "" {
		r.record(checkVersion, Unchecked, "etcd has not stored the cluster's version yet; wait until it serves")
	}
	r.record(checkVersion, OK, "the cluster has version %s", strings.TrimSuffix(found.ClusterVersion, ".0"))

	needsFullStop := membership.WritesV2Requests("", found.ClusterVersion)
	var answers []string
	otherVoters := 0
	for _, p := range found.Peers {
		if p.Member.IsReplica() { // the swap does not depend on it
			continue
		}
		name := cmp.Or(p.Member.Name, strings.Join(p.Member.PeerURLs, ","))
		switch {
		case p.Err == nil:
			answers = append(answers, name+" answers as "+p.Server)
		case needsFullStop && p.IsStopped():
			answers = append(answers, name+" is stopped")
		case needsFullStop:
			r.record(checkVersion, Unchecked, "the version of %s is unknown", name)
			r.record(checkMembers, Unchecked, "%s cannot be reached; make sure that its etcd is stopped (%v)", name, p.Err)
		default:
			r.record(checkVersion, Unchecked, "the version of %s is unknown", name)
			r.record(checkMembers, Unchecked,
				"%s does not answer, so the swap may cost the majority; start or remove it (%v)", name, p.Err)
		}
		if !p.Member.IsLearner {
			otherVoters++
		}
	}
	r.record(checkMembers, OK, "%s", cmp.Or(strings.Join(answers, ", "), "this is the only member"))
	switch {
	case needsFullStop && len(found.Peers) > 0:
		r.Notes = append(r.Notes, "a cluster of etcd 3.5 serves again when Dolmen runs on most members; start etcd on none")
	case otherVoters < 2:
		r.Notes = append(r.Notes, "a cluster of one or two voters serves no clients while a voter is being swapped")
	}
}

// recordPermissions looks for releases of etcd that apply requests of users which Dolmen rejects. A
// start accepts them, but the members may then differ.
func (r *Report) recordPermissions(found *server.ConversionCheck) {
	hasUsers := found.Accounts != nil && found.Accounts.Enabled()
	if !hasUsers || membership.VersionsCompatible(found.ClusterVersion, "3.7.0") {
		return
	}
	if members, release := start.LenientMembers(found.Peers); members != "" {
		r.record(checkVersion, Failed, "authentication is on, and %s, which acknowledges some writes that Dolmen "+
			"would reject; first install etcd %s or a later patch release on all members", members, release)
		return
	}

	// The release of a stopped member is unknown. It matters only for the entries that this member
	// has not applied yet.
	if !slices.ContainsFunc(found.Peers, func(p start.PeerVersion) bool { return p.Err == nil }) {
		r.Notes = append(r.Notes, "authentication is on: etcd before "+membership.FirstStrict35+" or "+
			membership.FirstStrict36+" acknowledges some writes that Dolmen rejects when it finds them in the log; "+
			"install such a patch release first, or stop the writers before you stop etcd with SIGTERM")
	}
}
