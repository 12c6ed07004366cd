package server

import (
	"sync/atomic"
	"time"

	"github.com/dolmen-io/dolmen/internal/base/machine"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/config/live"
	"github.com/dolmen-io/dolmen/internal/member"
	"github.com/dolmen-io/dolmen/internal/server/archiving"
)

// settings are the values that a member derives from its configuration.
type settings struct {
	// live has the settings that Reload changes.
	live *live.Current

	// reloaded is the configuration of the last Reload, or of the start.
	reloaded atomic.Pointer[config.Config]

	fileError atomic.Pointer[error]    // see Member.ReportConfigFile
	waiting   atomic.Pointer[[]string] // see Member.ReportWaitingSettings

	// requestTimeout is the timeout of a request.
	requestTimeout time.Duration

	memory machine.Budget
}

// newSettings returns the settings of a member that starts on a machine with the given memory.
func newSettings(cfg *config.Config, memory machine.Memory) (*settings, error) {
	current, err := checkedLiveSettings(cfg)
	if err != nil {
		return nil, err
	}
	s := &settings{
		live:           live.New(current),
		requestTimeout: member.RequestTimeout(cfg.ElectionTimeout),
		memory:         divideMemory(cfg, memory),
	}
	s.reloaded.Store(new(*cfg))
	return s, nil
}

// embeddedCacheBudget is the budget from which an embedded member derives its default caches.
const embeddedCacheBudget = 32 << 20

// divideMemory returns the memory budget of a member. Without --memory-budget, an embedded member
// gets small caches, because the memory of the process belongs to its host. The other parts decide
// which requests wait or are refused, so they keep their sizes.
func divideMemory(cfg *config.Config, has machine.Memory) machine.Budget {
	b := machine.DivideMemory(cfg.MemoryBudget, has)
	if cfg.IsEmbedded && cfg.MemoryBudget == 0 {
		small := machine.DivideMemory(embeddedCacheBudget, has)
		b.BlockCache, b.MemTables, b.Values = small.BlockCache, small.MemTables, small.Values
	}
	return b
}

// checkedLiveSettings returns the settings of cfg that may change while the member runs, or an
// error if the member cannot use them.
func checkedLiveSettings(cfg *config.Config) (live.Settings, error) {
	current, err := cfg.LiveSettings()
	if err != nil {
		return live.Settings{}, err
	}
	return current, archiving.CheckTarget(&current.Backup)
}

// backup returns the present settings of the continuous backup.
func (s *settings) backup() *live.Backup { return &s.live.Load().Backup }

// hasForceFlag reports whether --force-new-cluster is set, and no reload has ended it.
func (s *settings) hasForceFlag() bool { return s.reloaded.Load().ForceNewCluster }
