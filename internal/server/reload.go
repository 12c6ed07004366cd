package server

import (
	"crypto/tls"

	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/certs"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/server/start"
)

// Reload applies those settings of cfg that may change while the member runs, and ignores the
// others. If it returns an error, it has changed nothing. Calls must not overlap.
func (m *Member) Reload(cfg *config.Config) error {
	settings, err := checkedLiveSettings(cfg)
	if err != nil {
		return err
	}
	if err := m.readQuotaUse().checkNext(settings.QuotaBytes); err != nil {
		return err
	}
	previous := m.settings.reloaded.Load()
	if err := m.auditor.RecordReload(previous, cfg, settings.Audit); err != nil {
		return err
	}

	m.settings.reloaded.Store(new(*cfg))
	m.settings.live.Store(&settings)

	m.recorders.Update(cfg)
	if previous.ForceNewCluster && !cfg.ForceNewCluster {
		if err := (start.Starter{Config: m.cfg, Disk: m.disk}).EndForce(); err != nil {
			m.lg.Warn("the next start with --force-new-cluster will ignore that flag", zap.Error(err))
		}
	}

	// Tell the parts that keep something derived from the settings.
	m.serving.prefixes.LoadRules()
	m.settingsCheck.Reload(cfg)
	m.archiving.Reload()

	// Generation is called for its side effect: it reads certificate files that have changed. So
	// errors in them are logged now, and not at the next TLS handshake.
	for _, store := range []*certs.Store{m.frontend.ClientTLS, m.frontend.PeerTLS} {
		if store != nil {
			store.Generation()
		}
	}
	return nil
}

// ReportConfigFile records for the status page why the member could not start with its present
// configuration file. err is nil if it could.
func (m *Member) ReportConfigFile(err error) { m.settings.fileError.Store(&err) }

// ReportWaitingSettings records for the status page which changes in the configuration file only a
// restart applies.
func (m *Member) ReportWaitingSettings(changes []config.Change) {
	var keys []string
	for _, c := range changes {
		keys = append(keys, c.Key)
	}
	m.settings.waiting.Store(&keys)
}

// LoopbackTLS returns the TLS configuration for connections of this process to its own client URLs,
// nil if none has TLS.
func (m *Member) LoopbackTLS() *tls.Config {
	if m.frontend.ClientTLS == nil {
		return nil
	}
	return m.frontend.ClientTLS.LoopbackConfig()
}
