package start

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"net/url"
	"slices"

	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/state/membership"
	"github.com/dolmen-io/dolmen/internal/wal"
)

var (
	// ErrNeedsInsecure means that --join would open a port without the operator's word.
	ErrNeedsInsecure = errors.New("this member has neither a cluster key nor certificates for one of its ports")

	// ErrWouldAdmitAll means that a member has lost the settings that demand certificates.
	ErrWouldAdmitAll = errors.New("this member has demanded certificates, but would now serve every TLS client")

	// ErrWouldAdmitMore means that a member has lost a setting that refuses some certificates.
	ErrWouldAdmitMore = errors.New("this member would admit clients that it has refused so far")

	// ErrWouldLockOut means that a setting which used to be ignored would now take effect.
	ErrWouldLockOut = errors.New("the start would lock out the clients of this member")
)

// Past reads what a member has left in its data directory.
type Past struct {
	Files files.System

	// HasAuthentication reports whether authentication is on in the data. It is called only for a
	// member that has run.
	HasAuthentication func() (bool, error)
}

// CheckPast compares the protections in a completed configuration with those that the member has
// had. It changes nothing, and the member may be running. Its refusals are ErrWouldOpen,
// ErrWouldAdmitAll, ErrWouldAdmitMore, ErrNeedsInsecure and ErrWouldLockOut.
func CheckPast(cfg *config.Config, past Past) error {
	open := cmp.Or(cfg.OpenByDefault.Clients, cfg.OpenByDefault.Peers)
	had, err := datadir.ReadTLSRecord(past.Files, datadir.MemberDir(cfg.DataDir))
	mayLower := open != "" ||
		admitsAll(&cfg.ClientTLS, clientListenURLs(cfg)) || admitsAll(&cfg.PeerTLS, cfg.ListenPeerURLs)
	if err != nil && mayLower {
		return fmt.Errorf("%w; give the member its cluster key or certificates, or remove the file "+
			"if it may serve without them", files.ExplainAccess(err))
	}
	if err := checkNotLowered(cfg, had); err != nil {
		return err
	}

	// The other rules depend on whether the member is new, which only its raft log tells.
	opensByJoin := open != "" && len(cfg.Join) > 0 && !cfg.Insecure
	gainsTLS := cfg.Image.AddsTLS && !had.Clients
	gainsPassword := cfg.RootPassword.WasIgnored && !had.RootPassword
	if !opensByJoin && !gainsTLS && !gainsPassword {
		return nil
	}
	hasRun, err := hasRun(past.Files, datadir.WALDir(cfg.DataDir, cfg.WALDir))
	switch {
	case err != nil:
		return err
	case opensByJoin && (!hasRun || had.NeverOpen):
		return fmt.Errorf("%w: --join would serve all data at %s; give it --cluster-key (see `dolmen certs create`), "+
			"or --insecure if only trusted machines can reach it", ErrNeedsInsecure, open)
	case gainsTLS && hasRun:
		return fmt.Errorf("%w: it has run without TLS, but has a certificate and no --listen-client-urls; "+
			"set that to https://0.0.0.0:2379 for TLS, to http://0.0.0.0:2379 for none, or to both while clients move",
			ErrWouldLockOut)
	case gainsPassword && hasRun:
		return checkHasAuthentication(past)
	}
	return nil
}

// checkNotLowered returns an error if a missing setting would take a recorded protection away.
func checkNotLowered(cfg *config.Config, had datadir.TLSRecord) error {
	const (
		lostTLS = "%w: it would serve its data at %s; %s. To serve without TLS, write http:// in each URL of %s"
		lostCA  = "%[1]w; give it its --cluster-key again, or %[2]strusted-ca-file and a certificate file. " +
			"To serve without this check, set %[2]sclient-cert-auth=false"
	)
	switch open := cfg.OpenByDefault; {
	case had.Peers && open.Peers != "":
		return fmt.Errorf(lostTLS, ErrWouldOpen, open.Peers, membership.RestoreTLSAdvice, "--listen-peer-urls")
	case had.Clients && open.Clients != "":
		flags := "--listen-client-urls"
		if len(cfg.ListenClientHTTPURLs) > 0 {
			flags += " and --listen-client-http-urls"
		}
		return fmt.Errorf(lostTLS, ErrWouldOpen, open.Clients,
			"give it its --cluster-key again, or --cert-file, --key-file and any --trusted-ca-file", flags)
	case had.ClientCertificates && admitsAll(&cfg.ClientTLS, clientListenURLs(cfg)):
		return fmt.Errorf(lostCA, ErrWouldAdmitAll, "--")
	case had.PeerCertificates && admitsAll(&cfg.PeerTLS, cfg.ListenPeerURLs):
		return fmt.Errorf(lostCA, ErrWouldAdmitAll, "--peer-")
	}

	for _, check := range cfg.CertificateChecks() {
		// A program that embeds a member has its settings in code, and loses no line.
		if check.IsLost && hasHad(had, check) && !cfg.IsEmbedded {
			return fmt.Errorf("%[1]w: it has had %[2]s; set that again, or confirm its end with "+
				"--removed-settings=%[2]s", ErrWouldAdmitMore, check.Flag)
		}
	}
	return nil
}

// admitsAll reports whether a port serves TLS clients without a certificate, although the operator
// has not said so.
func admitsAll(t *config.TLS, listen []url.URL) bool {
	return slices.ContainsFunc(listen, config.UsesTLS) && !t.VerifiesClients() && !t.WaivesClientCert
}

// checkHasAuthentication returns ErrWouldLockOut unless authentication is on already.
func checkHasAuthentication(past Past) error {
	const variables = "DOLMEN_ROOT_PASSWORD, ETCD_ROOT_PASSWORD and their _FILE variants"
	isOn, err := past.HasAuthentication()
	if err != nil {
		return fmt.Errorf("read whether authentication is on: %w; the member starts without %s", err, variables)
	}
	if !isOn {
		return fmt.Errorf("%w: it has run without authentication, which a root password would turn on; unset %s. "+
			"When the clients have logins, run `dolmen ctl user add root` and `dolmen ctl auth enable`",
			ErrWouldLockOut, variables)
	}
	return nil
}

// hasRun reports whether the member of a raft log has seen an election. The log of a new or
// restored member has at most term 1. Each segment begins with the term, so the search is short.
func hasRun(fsys files.System, logDir string) (bool, error) {
	if _, err := fsys.ReadDir(logDir); errors.Is(err, fs.ErrPermission) {
		return false, files.ExplainAccess(err)
	}
	if !wal.Exist(fsys, logDir) {
		return false, nil
	}

	// The end of a log that is being written looks like that of a copy.
	errFound := errors.New("a later term")
	_, err := wal.Scan(logDir, wal.Options{Files: fsys, Copied: true}, func(r wal.Record) error {
		if r.HardState.GetTerm() > 1 {
			return errFound
		}
		return nil
	})
	if err == nil || errors.Is(err, errFound) {
		return err != nil, nil
	}
	return false, fmt.Errorf("read whether the member has run: %w", err)
}
