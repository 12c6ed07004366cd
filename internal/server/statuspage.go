package server

import (
	"crypto/x509"
	"fmt"
	"net/http"
	"os"
	"slices"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/types"

	"github.com/dolmen-io/dolmen/internal/api/etcdapi"
	"github.com/dolmen-io/dolmen/internal/api/httpapi"
	"github.com/dolmen-io/dolmen/internal/audit"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/consensus"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/member"
	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/server/addresschange"
	"github.com/dolmen-io/dolmen/internal/server/archiving"
	"github.com/dolmen-io/dolmen/internal/server/health"
	"github.com/dolmen-io/dolmen/internal/server/listeners"
	"github.com/dolmen-io/dolmen/internal/server/metrics"
	"github.com/dolmen-io/dolmen/internal/server/settingscheck"
	"github.com/dolmen-io/dolmen/internal/server/start"
	"github.com/dolmen-io/dolmen/internal/standby"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/telemetry"
)

// statusPages describes the member to `dolmen status`, `dolmen top` and the console.
type statusPages struct {
	*localCopy
	listeners     *listeners.Set
	network       *network
	cons          *consensus.Node
	serving       *serving
	quota         *member.Quota
	health        *health.Monitor
	mover         *addresschange.Mover
	settingsCheck *settingscheck.Checker
	audit         *audit.Log
	site          *standby.Site
	services      *etcdapi.Services
	top           *telemetry.TopTable
	metrics       *metrics.Recorder
	archiving     *archiving.Job

	started      time.Time
	hasRunBefore bool

	// runID is random, and new at each start. It tells two members with the same ID apart.
	runID string
}

// statusPage returns the parts of the status page that the sender of a request may see.
//
// The sender's standing is one of these, and each includes the ones before it:
//   - Any sender gets the IDs, also those of the voters, the revision, the term, the ages, the
//     space, the booleans for problems, and a redacted SitePage.
//   - An authenticated user also gets the members, and the identifier of the last line of the audit
//     log. If the query asks for the samples of the console's charts, the user gets them too, with
//     the name of the cluster. A user that is no administrator gets the usage of its own prefixes.
//   - An administrator also gets the settings, the top requests, the security facts, the summary
//     of the key prefixes, the expiring certificates of clients and the use of the cluster key.
//     While authentication is off, every sender is an administrator.
func (s *statusPages) statusPage(r *http.Request) *protocol.StatusPage {
	standing, who := s.services.StandingOf(httpapi.WithPeer(r), r)
	page := &protocol.StatusPage{
		Cluster:         types.ID(s.id.Cluster).String(),
		Member:          types.ID(s.id.Member).String(),
		Term:            s.cons.Status().Term,
		Ages:            s.measureAges(),
		Run:             s.runID,
		Move:            s.mover.Describe(standing >= etcdapi.User),
		Force:           s.describeForce(standing == etcdapi.Administrator),
		AcceptsLoss:     s.cfg.AcceptDataLoss,
		SettingsDiffer:  s.settingsCheck.Differ(),
		AuditBlocks:     s.audit.IsBlocking(),
		Site:            s.site.Page(),
		Faults:          s.health.Faults(),
		Forwards:        s.serving.forwarder.IsForwarding(),
		NeededEtcdPatch: s.network.neededEtcdPatch(),
		WrongPassword:   standing == etcdapi.WrongPassword,
		Refusals:        s.describeRefusals(standing >= etcdapi.User),
	}
	if s.repairer != nil {
		page.Repair = s.repairer.Page(standing == etcdapi.Administrator)
	}
	if err := s.settings.fileError.Load(); err != nil && *err != nil {
		page.ConfigInvalid = true
		if standing == etcdapi.Administrator {
			page.ConfigError = (*err).Error()
		}
	}

	view := s.storage.state.AcquireView()
	page.Revision = view.KV.CurrentRevision()
	page.Space, page.CompactsBySize = new(s.quota.SpaceOf(view)), s.cfg.AutoCompactionMode == config.CompactionSize
	if standing >= etcdapi.User {
		page.Compactor = s.findCompactor(view)
	}
	for _, m := range view.Members.Members() {
		if !m.IsLearner {
			page.Voters = append(page.Voters, types.ID(m.ID).String())
		}
	}
	for _, id := range view.Outvoted {
		page.Outvoted = append(page.Outvoted, types.ID(id).String())
	}
	view.Release()

	if standing >= etcdapi.User {
		head := s.audit.Head()
		page.AuditHead = &head
		if leader := s.cons.Status().Lead; leader != 0 {
			page.Leader = types.ID(leader).String()
		}
		page.RoundTrips = map[string]float64{}
		for id, took := range s.serving.forwarder.RoundTrips() {
			page.RoundTrips[types.ID(id).String()] = took.Seconds()
		}
		for _, listed := range s.appliedMembers() {
			page.Members = append(page.Members, protocol.ListedMember{
				ID:         listed.ID,
				Name:       listed.Name,
				PeerURLs:   listed.PeerURLs,
				ClientURLs: listed.ClientURLs,
				IsLearner:  listed.IsLearner,
			})
		}
	}

	if standing >= etcdapi.User && r.URL.Query().Has(protocol.SamplesParameter) {
		page.Samples = s.metrics.Sampler.Samples()
		// --initial-cluster-token serves as the name of the cluster, unless it is the default.
		if s.cfg.InitialClusterToken != config.Default().InitialClusterToken {
			page.Name = s.cfg.InitialClusterToken
		}
	}

	if standing == etcdapi.User {
		page.OwnPrefixes = s.ownPrefixPage(who)
	}
	if standing == etcdapi.Administrator {
		page.Settings, page.Top = s.settingsCheck.All(), s.topPage()
		page.Security, page.Prefixes = s.securityFacts(r), s.prefixPage().Summary()
		for _, cert := range s.listeners.ClientTLS.ExpiringClients() {
			page.ClientCertificates = append(page.ClientCertificates, protocol.ClientCertificate(cert))
		}
		for _, cert := range s.listeners.ClientTLS.RevokedClients() {
			page.RevokedClients = append(page.RevokedClients, protocol.ClientCertificate(cert))
		}
		page.ClusterKey, page.ConfigSlips = s.describeClusterKey(), s.listSlips()
		page.OldCopies = datadir.FindAside(s.disk.FileSystem(), s.cfg.DataDir)
		if keys := s.settings.waiting.Load(); keys != nil {
			page.AwaitRestart = *keys
		}
	} else {
		page.Site = page.Site.Redacted()
	}
	return page
}

// listSlips returns StatusPage.ConfigSlips.
func (s *statusPages) listSlips() []string {
	cfg, users := s.settings.reloaded.Load(), s.storage.state.Users()
	var idle []string
	for _, l := range cfg.ClientLimits {
		for name := range l.ByUser {
			if !users.Enabled() {
				idle = append(idle, "limits by user apply only with authentication")
			} else if !users.HasUser(name) {
				idle = append(idle, fmt.Sprintf("a limit names %q, which is no user", name))
			}
		}
	}
	slices.Sort(idle)
	return append(cfg.Slips(), slices.Compact(idle)...)
}

// describeClusterKey returns StatusPage.ClusterKey.
func (s *statusPages) describeClusterKey() *protocol.KeyUse {
	use := s.listeners.ClientTLS.DescribeKeys()
	if use == nil {
		return nil
	}
	told := &protocol.KeyUse{Keys: use.Keys, Newest: use.Newest}
	for _, cert := range use.OldClients {
		told.OldClients = append(told.OldClients, protocol.ClientCertificate(cert))
	}
	return told
}

// findCompactor returns StatusPage.Compactor.
func (s *statusPages) findCompactor(v *state.View) string {
	// API servers agree on their compactions through this key.
	if _, isKubernetes := v.KV.ValueSize([]byte("compact_rev_key")); isKubernetes || !v.Site.IsWritable() {
		return protocol.CompactorOther
	}
	if retention, _ := s.cfg.CompactionRetention(); retention > 0 { // the start has checked it
		return protocol.CompactorRetention
	}
	return protocol.CompactorNone
}

// measureAges returns StatusPage.Ages.
func (s *statusPages) measureAges() protocol.Ages {
	since := func(t time.Time) protocol.Number {
		if t.IsZero() {
			return 0
		}
		return protocol.Number(time.Since(t).Seconds())
	}
	ages := protocol.Ages{
		Start: since(s.started), NewLeader: since(s.cons.Status().LeaderSince),
		BackupGap: since(s.archiving.Status().LastGap),
	}
	if s.hasRunBefore {
		ages.Restart = ages.Start
	}
	return ages
}

// securityFacts returns the facts that "dolmen status --security" needs besides the settings on the
// status page. One of them is whether the peer port accepts certificates that are meant for the
// client port. r is the request for the page. Its certificate, if any, serves as an example of a
// client's certificate.
func (s *statusPages) securityFacts(r *http.Request) *protocol.SecurityFacts {
	var presented []*x509.Certificate
	if r.TLS != nil {
		presented = r.TLS.PeerCertificates
	}

	isUser := func(name string) bool { return s.cfg.ClientTLS.NamesUsers() && s.storage.state.Users().HasUser(name) }

	clientTLS, peerTLS := s.listeners.ClientTLS, s.listeners.PeerTLS
	return &protocol.SecurityFacts{
		Authentication:  s.hasUsers(),
		SharedAuthority: clientTLS != nil && peerTLS != nil && peerTLS.AcceptsClientsOf(clientTLS, presented, isUser),
		KeyFile:         checkKeyFile(s.cfg.ClusterKey()),
		HTTPURLs:        types.URLs(s.cfg.ListenClientHTTPURLs).StringSlice(),
		ClearBackup:     s.archiving.Status().ClearText,
		MetricsURLs:     types.URLs(s.cfg.ListenMetricsURLs).StringSlice(),

		RefusesEmptyPasswords: true,
	}
}

// checkKeyFile returns SecurityFacts.KeyFile for the path of --cluster-key. The file's group may
// have access, because that is how a pod reads its secret.
func checkKeyFile(path string) protocol.Exposure {
	const othersReadOrWrite = 0o006
	switch info, err := os.Stat(path); {
	case err != nil: // also without a key
		return ""
	case info.Mode()&othersReadOrWrite != 0:
		return protocol.Open
	}
	return protocol.Closed
}

// describeRefusals returns StatusPage.Refusals. Their errors can have names and addresses, which
// only users may see.
func (s *statusPages) describeRefusals(isUser bool) map[string]protocol.HandshakeFailure {
	all := map[string]protocol.HandshakeFailure{}
	for id, refusal := range s.serving.handshakes.Refusals() {
		if !isUser {
			refusal.Error = ""
		}
		all[types.ID(id).String()] = refusal
	}
	return all
}

// describeForce returns the state of --force-new-cluster for the status page, nil without the flag.
func (s *statusPages) describeForce(isAdministrator bool) *protocol.UsedForce {
	if !s.cfg.ForceNewCluster || !s.settings.hasForceFlag() {
		return nil
	}
	force := &protocol.UsedForce{Refused: s.origin.forceRefused}
	if isAdministrator {
		force.Record = start.Starter{Config: s.cfg}.ForceRecordPath()
	}
	return force
}

// topPage returns the content of /debug/top: the requests that keep this member busy, what
// clients have open, and where the other members are.
func (s *statusPages) topPage() *telemetry.TopPage {
	urls := map[string][]string{}
	for _, m := range s.appliedMembers() {
		urls[types.ID(m.ID).String()] = m.ClientURLs
	}
	w := s.serving.hub.Stats()
	return &telemetry.TopPage{
		Member:     s.cfg.Name,
		MemberID:   fmt.Sprintf("%x", s.id.Member),
		Report:     s.top.Report(time.Now()),
		Watches:    telemetry.Watches{Streams: w.Streams, Watches: w.Watchers, Behind: w.Slow, Waiting: w.Pending},
		Holders:    s.services.Holders(),
		Leases:     int64(s.storage.state.Leases().Len()),
		ClientURLs: urls,
	}
}
