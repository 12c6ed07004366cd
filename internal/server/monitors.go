package server

import "github.com/dolmen-io/dolmen/internal/member"

// monitors compare this member with the others and with its limits. They hold nothing that must be
// closed.
type monitors struct {
	health   *healthMonitor
	clocks   *clocks
	versions *member.VersionMonitor
}

// newMonitors creates the monitors of health, clocks and versions, but does not start them. The
// monitors keep references to other parts of m, so these must exist already. Only the gRPC server
// may be created later, because setServing looks it up at each call.
//
// After an error, the result is incomplete and must not be used. It needs no cleanup.
func (m *Member) newMonitors() (monitors, error) {
	health := &healthMonitor{
		lg:                 m.lg,
		status:             m.cons.Status,
		installingSnapshot: m.applier.InstallingSnapshot,
		checkLeftBehind:    m.checkLeftBehind,
		setServing:         func(ok bool) { m.frontend.rpc.SetServing(ok) },
		maxLateChecks:      int(m.settings.requestTimeout / checkInterval),
	}

	clocks := newClocks(clocksConfig{
		Logger:       m.lg,
		OtherMembers: m.otherMembers,
		Difference:   m.peering.client.ClockDifference,
		Backup:       m.archiving.clock,
		ReadTarget:   m.archiving.readTargetClock,
		HasLeader:    m.requests.role.KnowsLeader,
	})

	versions, err := member.NewVersionMonitor(member.VersionConfig{
		Config:                 m.requests.config,
		ServerVersion:          serverVersion,
		Role:                   m.requests.role,
		Proposer:               m.requests.proposer,
		Reader:                 m.requests.reader,
		Lessor:                 m.lessor,
		Flusher:                m.flusher,
		DowngradeCheckInterval: m.cfg.DowngradeCheckTime,
	})
	return monitors{health: health, clocks: clocks, versions: versions}, err
}
