package standby

import (
	"encoding/json"
	"errors"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"sync"
	"time"

	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/state/site"
)

const (
	// maxStandbys bounds the ledger. Further standbys follow, but are not listed.
	maxStandbys = 16
	// saveInterval is by how much a restarted member may overstate the silence of a standby.
	saveInterval = time.Minute
)

// ledger has the last reports of the standbys that have asked this member. It is a file of the
// member, because following must add nothing to the source's log.
type ledger struct {
	lg   *zap.Logger
	path string

	saving sync.Mutex // held while the file is written, so that a slow disk does not block list

	mu struct {
		sync.Mutex
		reports map[string]report // by cluster
		saved   time.Time
	}
}

type report struct {
	protocol.KnownStandby
	Heard time.Time `json:"heard"`
}

func openLedger(lg *zap.Logger, dataDir string) *ledger {
	l := &ledger{lg: lg, path: filepath.Join(datadir.MemberDir(dataDir), datadir.StandbysFile)}
	var saved []report
	data, err := os.ReadFile(l.path)
	if err == nil {
		err = json.Unmarshal(data, &saved)
	}
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		l.warn(err)
	}

	l.mu.reports = map[string]report{}
	for _, r := range saved {
		l.mu.reports[r.Cluster] = r
	}
	return l
}

func (l *ledger) warn(err error) {
	l.lg.Warn("cannot use the list of standbys, so a lost one may go unreported", zap.String("path", l.path),
		zap.Error(err))
}

func (l *ledger) record(standby protocol.KnownStandby, now time.Time) {
	l.mu.Lock()
	_, isKnown := l.mu.reports[standby.Cluster]
	fits := isKnown || len(l.mu.reports) < maxStandbys
	if fits {
		l.mu.reports[standby.Cluster] = report{standby, now}
	}
	isDue := fits && (!isKnown || now.Sub(l.mu.saved) > saveInterval)
	l.mu.Unlock()

	if isDue {
		l.save()
	}
}

// expect notes a standby that should report, so that it counts as lost if it never does.
func (l *ledger) expect(standby site.Address, since time.Time) {
	l.mu.Lock()
	defer l.mu.Unlock()

	name := clusterName(standby.Cluster)
	if _, isKnown := l.mu.reports[name]; !isKnown && time.Since(since) > 2*requestTimeout {
		l.mu.reports[name] = report{protocol.KnownStandby{Cluster: name, Endpoints: standby.Endpoints}, since}
	}
}

// forget removes a standby, and reports whether it was known.
func (l *ledger) forget(cluster string) bool {
	l.mu.Lock()
	_, isKnown := l.mu.reports[cluster]
	delete(l.mu.reports, cluster)
	l.mu.Unlock()

	if isKnown {
		l.save()
	}
	return isKnown
}

func (l *ledger) save() {
	l.saving.Lock()
	defer l.saving.Unlock()

	l.mu.Lock()
	all := slices.Collect(maps.Values(l.mu.reports))
	l.mu.saved = time.Now()
	l.mu.Unlock()

	if err := files.WriteJSON(files.OS(), l.path, all); err != nil {
		l.warn(err)
	}
}

// addresses returns those of all standbys, including the lost ones, which may have taken over.
func (l *ledger) addresses() (all []site.Address) {
	for _, standby := range l.list(time.Time{}) {
		if standby.IsEmpty { // it cannot take over
			continue
		}
		cluster, _ := strconv.ParseUint(standby.Cluster, 16, 64) // from clusterName
		all = append(all, site.Address{Cluster: cluster, Endpoints: standby.Endpoints})
	}
	return all
}

func (l *ledger) list(now time.Time) (all []protocol.KnownStandby) {
	l.mu.Lock()
	defer l.mu.Unlock()

	for _, cluster := range slices.Sorted(maps.Keys(l.mu.reports)) {
		r := l.mu.reports[cluster]
		r.SilentSeconds = max(now.Sub(r.Heard), 0).Seconds()
		all = append(all, r.KnownStandby)
	}
	return all
}
