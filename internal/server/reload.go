package server

import (
	"crypto/tls"

	"github.com/dolmen-io/dolmen/internal/certs"
	"github.com/dolmen-io/dolmen/internal/config"
)

// Reload applies those settings of cfg that may change while the member runs, and ignores the
// others. If it returns an error, it has changed nothing. Calls must not overlap.
func (m *Member) Reload(cfg *config.Config) error {
	settings, err := checkedLiveSettings(cfg)
	if err != nil {
		return err
	}
	if err := m.auditor.RecordReload(m.settings.reloaded.Load(), cfg, settings.Audit); err != nil {
		return err
	}

	m.settings.reloaded.Store(new(*cfg))
	m.settings.live.Store(&settings)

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
