package diagnosis

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/dolmen-io/dolmen/internal/base/machine"
	"github.com/dolmen-io/dolmen/internal/prefix"
	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/state/membership"
	"github.com/dolmen-io/dolmen/internal/state/mvcc/retention"
	"github.com/dolmen-io/dolmen/internal/state/site"
	"github.com/dolmen-io/dolmen/internal/telemetry"
)

// mishaps returns what TestGolden does to a member in each setup.
func mishaps() []change {
	all := slices.Concat(memberMishaps(), dataMishaps(), metricMishaps(), pageMishaps(), prefixMishaps(), siteMishaps())
	for _, names := range []string{
		"down + unit", "down + corrupt", "down + outvoted earlier", "down + other corrupt", "down + other down",
		"down + other without files", "down + no peer URL", "down + others without files", "down + being replaced",
		"unknown authority + corrupt", "unknown authority + connected", "unknown authority + outvoted earlier",
		"other key + corrupt", "other key + connected", "other key + outvoted earlier", "down + connected",
		"down + connected + hidden list", "down + hidden list", "corrupt + other down", "corrupt + other corrupt",
		"outvoted + other down", "corrupt + last two", "outvoted + last two", "corrupt + last two + other corrupt",
		"no reads + other corrupt", "no reads + other corrupt + last two", "files gone + other without files",
		"files gone + no leader", "files gone + dolmen_backup_failing", "files gone + other down",
		"disk full + other down", "moved + no leader", "moved + link cut", "all moved + other down",
		"all moved + obstacle", "all moved + moved, hidden", "swapped + other URL", "one swapped + other down",
		"nospace + compacted", "nospace + history", "nospace + by size", "nospace + prefix grows",
		"quota + history", "quota + by size", "quota + prefix grows", "quota + prefix full",
		"old revisions + compacted", "pods 1 and 2 down + forced", "forced + refuses others",
		"pods 1 and 2 down + refuses others", "cluster key + refuses others", "other rules + other quota",
		"source silent + redacted", "standby stopped + redacted",
	} {
		var steps []change
		for name := range strings.SplitSeq(names, " + ") {
			steps = append(steps, all[slices.IndexFunc(all, func(c change) bool { return c.name == name })])
		}
		all = append(all, change{names, func(m *actor) {
			for _, step := range steps {
				step.apply(m)
			}
		}})
	}
	return all
}

func memberMishaps() []change {
	stranger := func(m *actor, address string) {
		m.scene.strangers = append(m.scene.strangers, Answer{
			Address: address, ID: "99", Cluster: "c2", Serves: true, Metrics: Metrics{},
		})
	}
	move := func(m *actor) { m.Page.Move = &protocol.Move{URL: "https://new-" + m.listed.Name} }
	takeURL := func(m, owner *actor) { m.Page.Move = &protocol.Move{URL: strings.Join(owner.listed.PeerURLs, ",")} }
	return []change{
		{"down", (*actor).stop},
		{"other down", func(m *actor) { m.other(1).stop() }},
		{"connected", func(m *actor) { m.isConnected = true }},
		{"unit", func(m *actor) { m.configure(protocol.SystemdUnit, "dolmen.service") }},
		{"no peer URL", func(m *actor) { m.listed.PeerURLs = nil }},
		{"last two", func(m *actor) { m.other(1).listed.IsLearner = true }},
		{"pods 1 and 2 down", func(m *actor) {
			m.runInPods(1, 2, 0)
			m.other(0).stop()
			m.other(1).stop()
			m.loseLeader()
		}},
		{"hangs", func(m *actor) { m.Error, m.Hangs = NoResponse, true }},
		{"unknown authority", func(m *actor) { m.Error = UnknownAuthority }},
		{"other key", func(m *actor) { m.Error = OtherClusterKey }},
		{"no reads", (*actor).failReads},
		{"no leader", (*actor).loseLeader},
		{"no metrics", func(m *actor) { m.Unread = "EOF" }},
		{"other URL", func(m *actor) { m.Address = "https://elsewhere" }},
		{"hidden list", func(m *actor) { m.scene.hidesList = true }},
		{"wrong endpoints", func(m *actor) {
			m.scene.strangers = append(m.scene.strangers, Answer{Address: "x", Error: "refused", IsEndpoint: true},
				Answer{Address: "y", Error: NeedsTLS, IsEndpoint: true})
		}},
		{"refused certificate", func(m *actor) { m.all(func(o *actor) { o.Error = RefusedCertificate }) }},
		{"other cluster", func(m *actor) { stranger(m, "https://z") }},
		{"displaced", func(m *actor) { m.stop(); stranger(m, m.Address) }},
		{"other displaced", func(m *actor) {
			m.other(0).stop()
			stranger(m, m.other(0).Address)
			m.scene.strangers[0].Serves = false
		}},
		{"removed", func(m *actor) {
			m.scene.strangers = append(m.scene.strangers, Answer{Address: "https://z", ID: "98", Metrics: Metrics{}})
		}},
		{"never ran", func(m *actor) { m.stop(); m.listed.Name = "" }},
		{"other never ran", func(m *actor) { m.other(1).stop(); m.other(1).listed.Name = "" }},
		{"being replaced", func(m *actor) { m.listed.PeerURLs = []string{"http://127.0.0.1:0"} }},
		{"other version", func(m *actor) { m.Build = "v1.6.0" }},
		{"link cut", func(m *actor) { m.set("etcd_network_active_peers", 0, "Remote", m.other(1).ID) }},
		{"refuses others", func(m *actor) {
			m.Page.Refusals = map[string]protocol.HandshakeFailure{m.other(0).ID: {Error: "bad certificate"}}
		}},
		{"refused by etcd", func(m *actor) {
			m.other(0).runsEtcd = true
			m.Page.Refusals = map[string]protocol.HandshakeFailure{m.other(0).ID: {Error: "alert", IsOwn: true}}
		}},
		{"far leader", func(m *actor) {
			m.other(0).Page.RoundTrips = map[string]float64{m.ID: 0.1, m.other(1).ID: 0.1}
			m.Page.RoundTrips = map[string]float64{m.other(1).ID: 0.001}
		}},
		{"clock", func(m *actor) { m.other(0).set("dolmen_peer_clock_difference_seconds", 7, "To", m.ID) }},
		{"moved", move},
		{"moved, hidden", func(m *actor) { m.all(func(o *actor) { o.Page.Move = &protocol.Move{} }) }},
		{"all moved", func(m *actor) { m.all(func(o *actor) { move(o); o.loseLeader() }) }},
		{"obstacle", func(m *actor) { m.all(func(o *actor) { move(o); o.Page.Move.Obstacle = "b differs" }) }},
		{"swapped", func(m *actor) { takeURL(m, m.other(1)); takeURL(m.other(1), m) }},
		{"one swapped", func(m *actor) { takeURL(m, m.other(1)) }},
		{"TLS lost", func(m *actor) { m.Page.Move = &protocol.Move{URL: "http://c:2380"} }},
		{"TLS lost locally", func(m *actor) { m.Page.Move = &protocol.Move{URL: "http://localhost:2380"} }},
	}
}

func dataMishaps() []change {
	loseFiles := func(m *actor) { m.set("dolmen_disk_fault", 1, "fault", protocol.FilesGone) }
	fill := func(level, free float64) func(*actor) {
		return func(m *actor) {
			m.set("dolmen_member_disk_level", level, "server_id", m.ID)
			m.set("dolmen_disk_free_bytes", free)
			m.set("dolmen_disk_reserve_bytes", 200<<20)
			m.set(bytesInUse, 100<<20)
		}
	}
	everywhere := func(f func(*actor)) func(*actor) { return func(m *actor) { m.all(f) } }
	const fileSize = "etcd_mvcc_db_total_size_in_bytes"
	damage := func(state protocol.RepairState) func(*actor) {
		return func(m *actor) { m.Page.Faults, m.Page.Repair = membership.Damaged, &protocol.RepairPage{State: state} }
	}
	lose := func(lost protocol.LostValues) func(*actor) {
		return func(m *actor) {
			damage(protocol.RepairIsAlone)(m)
			m.Page.Repair.Lost = &lost
		}
	}
	repairAtStart := func(repair protocol.RepairPage) func(*actor) {
		return func(m *actor) { m.Error, m.Repair = Repairs, &repair }
	}
	return []change{
		{"damaged", damage(protocol.RepairRuns)},
		{"damaged, needs a restart", damage(protocol.RepairNeedsRestart)},
		{"damaged, lacks a source", damage(protocol.RepairLacksSource)},
		{"damaged, lacks room", damage(protocol.RepairLacksRoom)},
		{"damaged, cannot start", damage(protocol.RepairCannotStart)},
		{"damaged, not repaired", damage(protocol.RepairRefused)},
		{"damaged, alone", damage(protocol.RepairIsAlone)},
		{"damaged, lost keys", lose(protocol.LostValues{Keys: 2, Names: []string{"/a", "/b"}})},
		{"damaged, lost keys without names", lose(protocol.LostValues{Keys: 2})},
		{"damaged, lost keys with a backup", func(m *actor) {
			lose(protocol.LostValues{Keys: 2, Names: []string{"/a"}})(m)
			m.set("dolmen_backup_last_full_timestamp_seconds", 1)
		}},
		{"damaged, lost keys with an unread backup", func(m *actor) {
			lose(protocol.LostValues{Keys: 2, Names: []string{"/a"}})(m)
			m.set("dolmen_backup_last_full_timestamp_seconds", 0)
		}},
		{"damaged, lost versions", lose(protocol.LostValues{OldVersions: 1})},
		{"damaged, nothing lost", lose(protocol.LostValues{})},
		{"damaged log", func(m *actor) { m.Page.Faults = membership.DamagedLog }},
		{"repairs at a start", repairAtStart(protocol.RepairPage{State: protocol.RepairRuns, Fetched: 1 << 30, Total: 4 << 30})},
		{"lacks a source at a start", repairAtStart(protocol.RepairPage{State: protocol.RepairLacksSource})},
		{"lacks a source that has just started", func(m *actor) {
			repairAtStart(protocol.RepairPage{State: protocol.RepairLacksSource})(m)
			m.other(0).Build, m.other(0).Page.Ages.Start = "1.6.0", 5
		}},
		{"repaired", func(m *actor) { m.Page.Repair = &protocol.RepairPage{Age: 7200} }},
		{"corrupt", func(m *actor) { m.raise("CORRUPT", m.ID) }},
		{"other corrupt", func(m *actor) { m.raise("CORRUPT", m.other(0).ID) }},
		{"all corrupt", func(m *actor) { m.raise("CORRUPT", "0") }},
		{"former member corrupt", func(m *actor) { m.raise("CORRUPT", "77") }},
		{"unknown alarm", func(m *actor) { m.raise("OTHER", m.ID) }},
		{"outvoted", func(m *actor) { m.set("dolmen_backup_outvoted", 1) }},
		{"outvoted earlier", func(m *actor) { m.other(0).Page.Outvoted = []string{m.ID} }},
		{"stale read", func(m *actor) { m.isStale = true }},
		{"files gone", loseFiles},
		{"other without files", func(m *actor) { loseFiles(m.other(0)) }},
		{"others without files", func(m *actor) { loseFiles(m.other(0)); loseFiles(m.other(1)) }},
		{"unwritable", func(m *actor) { m.set("dolmen_disk_fault", 1, "fault", protocol.Unwritable) }},
		{"few inodes", func(m *actor) { m.set("dolmen_disk_fault", 1, "fault", protocol.FewInodes) }},
		{"disk full", fill(diskLevelFull, 1<<20)},
		{"disk low", fill(diskLevelNearlyFull, 300<<20)},
		{"fenced", func(m *actor) { m.raise("NOSPACE", fmt.Sprintf("%x", uint64(site.FenceID))) }},
		{"nospace", func(m *actor) { m.raise("NOSPACE", m.ID) }},
		{"quota", func(m *actor) { m.set(bytesInUse, 1e9); m.set(fileSize, 1e9) }},
		{"free pages", func(m *actor) { m.set(fileSize, 1e9) }},
		{"compacted", everywhere(func(m *actor) { m.set("etcd_debugging_mvcc_compact_revision", 9) })},
		{"by size", everywhere(func(m *actor) { m.Page.CompactsBySize = true })},
		{"history", everywhere(func(m *actor) {
			m.Page.Space, m.Page.Compactor = &retention.Space{Quota: 100, Used: 60, History: 50}, protocol.CompactorNone
		})},
		{"backup ended", everywhere(func(m *actor) {
			m.set("dolmen_backup_enabled", 0)
			m.set("dolmen_backup_ended", 1)
		})},
		{"no backup", everywhere(func(m *actor) { m.set("dolmen_backup_enabled", 0) })},
	}
}

func metricMishaps() (all []change) {
	for _, metric := range []string{
		"dolmen_disk_stalled", "dolmen_disk_slow_writes_ratio", "dolmen_cpu_throttled_ratio",
		"etcd_server_proposals_committed_total", "dolmen_tls_file_outdated", "dolmen_backup_lag_seconds",
		"dolmen_backup_failing", "dolmen_backup_beside_data", "dolmen_backup_keep_without_unit",
		"dolmen_backup_keep_shortening",
		"dolmen_backup_drill_failed", "dolmen_tls_client_certificate_expiry_seconds", protocol.PrefixShareMetric,
	} {
		all = append(all, change{metric, func(m *actor) { m.set(metric, 1e6) }})
	}
	return append(all, change{"certificate expired", func(m *actor) { m.CertificateEnd = time.Unix(1, 0) }},
		change{"certificate expires", func(m *actor) { m.CertificateEnd = time.Unix(2e6, 0) }},
		change{"few resources", func(m *actor) {
			for _, name := range []string{
				machine.SystemMemory, machine.AddressSpace, machine.Threads, machine.SystemFiles, machine.FileSize,
				machine.CPUTime,
			} {
				m.set("dolmen_resource_used_ratio", 1, "resource", name)
			}
			for _, name := range []string{"os_fd_limit", "go_gc_gomemlimit_bytes", "dolmen_engine_memory_bytes"} {
				m.set(name, 1)
			}
			m.set("dolmen_engine_heap_bytes", 0)
			m.set("os_fd_used", 1)
			m.set("process_resident_memory_bytes", 9)
		}})
}

func pageMishaps() []change {
	useKeys := func(newest string, old ...protocol.ClientCertificate) func(*actor) {
		return func(m *actor) {
			m.all(func(o *actor) {
				o.Page.ClusterKey = &protocol.KeyUse{Keys: []string{"k1", "k2"}, Newest: newest, OldClients: old}
			})
		}
	}
	connect := func(expires int64) func(*actor) {
		return func(m *actor) {
			m.set("dolmen_tls_client_certificate_expiry_seconds", 1)
			m.Page.ClientCertificates = []protocol.ClientCertificate{{Subject: "app", Expires: time.Unix(expires, 0)}}
		}
	}
	differ := func(flag, usual, own string) func(*actor) {
		return func(m *actor) {
			m.all(func(o *actor) { o.configure(flag, usual) })
			m.configure(flag, own)
		}
	}
	return []change{
		{"forced", func(m *actor) { m.Page.Force = &protocol.UsedForce{Record: "/data/forced"} }},
		{"force refused", func(m *actor) { m.Page.Force = &protocol.UsedForce{Refused: true} }},
		{"no renewals", func(m *actor) { m.Page.Faults |= membership.CannotRenew }},
		{"over quota", func(m *actor) { m.Page.Faults |= membership.OverQuota }},
		{"audit blocks", func(m *actor) { m.Page.AuditBlocks = true }},
		{"old etcd", func(m *actor) { m.Page.NeededEtcdPatch = "3.6.11" }},
		{"bad file", func(m *actor) { m.Page.ConfigInvalid, m.Page.ConfigError = true, "line 3" }},
		{"changed file", func(m *actor) { m.Page.AwaitRestart = []string{"snapshot-count", "name"} }},
		{"old copies", func(m *actor) { m.Page.OldCopies = []string{"/data/removed.first"} }},
		{"unknown key", func(m *actor) { m.Page.ConfigSlips = []string{"the key backup is unknown"} }},
		{"shorter audit log", func(m *actor) { m.set("dolmen_audit_keep_shortening", 1) }},
		{"audit ended", func(m *actor) { m.set("dolmen_audit_ended", 1) }},
		{"other quota", differ("quota-backend-bytes", "1", "2")},
		{"other rules", differ("prefix-limits", "/a=1MiB", "/a=2MiB")},
		{"cluster key", differ("cluster-key", "key", "key")},
		{"plain URL", func(m *actor) { m.Address, m.listed.ClientURLs = "http://c", []string{"http://c"} }},
		{"hidden settings", func(m *actor) {
			m.all(func(o *actor) { o.Page.Settings, o.Page.SettingsDiffer = nil, true })
		}},
		{"shared authority", func(m *actor) {
			m.configure("cors", "")
			m.Page.Security = &protocol.SecurityFacts{SharedAuthority: true}
		}},
		{"client expires", connect(2e6)},
		{"client expired", connect(1)},
		{"client revoked", func(m *actor) {
			m.Page.RevokedClients = []protocol.ClientCertificate{{Subject: "shop", Host: "192.0.2.1"}}
		}},
		{"new key added", useKeys("k2")},
		{"new key signs", useKeys("k1")},
		{"old clients", useKeys("k2", protocol.ClientCertificate{Host: "10.0.0.1"})},
		{"keys differ", func(m *actor) { useKeys("k2")(m); m.Page.ClusterKey.Keys = []string{"k1"} }},
		{"events", func(m *actor) {
			m.Page.Ages = protocol.Ages{Restart: 60, NewLeader: 70, BackupGap: 80}
			m.set("etcd_server_leader_changes_seen_total", 3)
		}},
		{"flood", func(m *actor) {
			m.Page.Top = &telemetry.TopPage{Report: &telemetry.Report{Clients: make([]telemetry.NameStats, 1)}}
			m.Page.Top.Clients[0].Name, m.Page.Top.Clients[0].Requests = "app", 1e6
		}},
	}
}

func prefixMishaps() []change {
	limit := prefix.Limit{Bytes: 100 << 20, Keys: 10}
	rules := []prefix.Rule{{Pattern: "/*/", Limit: limit}}
	use := func(rules []prefix.Rule, prefixes ...protocol.PrefixUsage) func(*actor) {
		return func(m *actor) {
			m.Page.Prefixes = &protocol.PrefixPage{Rules: rules, Prefixes: prefixes}
			m.all(func(o *actor) { o.set(protocol.PrefixRulesMetric, float64(len(rules))) })
		}
	}
	full := protocol.PrefixUsage{Prefix: "/a/", Bytes: 100 << 20, Limit: &limit, Full: true}
	old := protocol.PrefixUsage{Prefix: "/b/", Bytes: 200 << 20, OldBytes: 150 << 20, Limit: &limit, Full: true}
	near := protocol.PrefixUsage{Prefix: "/c/", Keys: 9, Limit: &limit}
	oldAndNear := old
	oldAndNear.Full = false
	return []change{
		{"prefix full", use(rules, full)},
		{"old revisions", use(rules, old, oldAndNear)},
		{"many prefixes full", use(rules, full, old, full, full)},
		{"prefix fills", use(rules, near)},
		{"prefix shared", use(rules, protocol.PrefixUsage{Prefix: "/*/", Shared: true, Limit: &limit})},
		{"prefix grows", use(nil, protocol.PrefixUsage{Prefix: "/a/", Bytes: 900 << 20, GrownBytes: 500 << 20})},
		{"limit dropped", use(append(rules, prefix.Rule{Pattern: "/a/", Limit: prefix.Limit{Keys: 5}}))},
		{"limit high", use([]prefix.Rule{{Pattern: "/a/", Limit: prefix.Limit{Bytes: 300 << 20}}})},
		{"limit too high", use([]prefix.Rule{{Pattern: "/a/", Limit: prefix.Limit{Bytes: 600 << 20}}})},
	}
}

func siteMishaps() (all []change) {
	add := func(name string, page *protocol.SitePage) {
		all = append(all, change{name, func(m *actor) { m.all(func(o *actor) { o.Page.Site = page }) }})
	}
	with := func(page *protocol.SitePage, f func(*protocol.SitePage)) *protocol.SitePage { f(page); return page }
	after := func(role site.Role, fork int64) *protocol.SitePage {
		return &protocol.SitePage{Role: site.Primary, Other: otherSite(role), Fork: fork}
	}
	ofEtcd := func(p *protocol.SitePage) { p.Other.IsEtcd = true }
	standby := func(s protocol.StandbyState) *protocol.SitePage { return standbyOf(site.Primary, s) }
	faulty := protocol.StandbyState{
		LagSeconds: 60, IsRootOnly: true, Risks: []string{"r1", "r2"}, LockOuts: []string{"l1"}, GatewayError: "404",
	}

	add("two primaries", after(site.Primary, 0))
	add("third site", with(after(site.Standby, 0), func(p *protocol.SitePage) { p.Other.Error = "it follows c3" }))
	add("old site silent", after("", 0))
	add("old site fenced", after(site.Fenced, 0))
	add("old site forked", after(site.Fenced, 7))
	add("etcd fenced", with(after(site.Fenced, 0), ofEtcd))
	add("etcd forked", with(after(site.Fenced, 7), ofEtcd))
	add("etcd went on", with(after(site.Fenced, 7), func(p *protocol.SitePage) {
		p.Missed, p.EtcdPassedFork = &protocol.MissedDeletions{Count: 2, Keys: []string{"k"}, HasGap: true}, true
	}))
	add("site fenced", &protocol.SitePage{Role: site.Fenced})
	add("site forked", &protocol.SitePage{Role: site.Fenced, Fork: 7})
	add("drill", &protocol.SitePage{Role: site.Drill})
	add("switching", standby(protocol.StandbyState{IsSwitching: true, Error: "timeout"}))
	add("yielded", standby(protocol.StandbyState{IsSwitching: true, HasYielded: true}))
	add("switch canceled", standby(protocol.StandbyState{IsSwitching: true, IsCanceled: true}))
	add("first copy", standby(protocol.StandbyState{IsEmpty: true}))
	add("no first copy", standbyOf("", protocol.StandbyState{IsEmpty: true}))
	add("too open", standby(protocol.StandbyState{IsEmpty: true, Error: protocol.TooOpen + ": no TLS. " + protocol.CloseStandbyAdvice}))
	add("unconfirmed", standby(protocol.StandbyState{IsEmpty: true, Error: protocol.AwaitsConfirmation}))
	add("source replaced", with(standby(faulty), func(p *protocol.SitePage) { p.Successor = otherSite(site.Primary) }))
	add("etcd replaced", with(standbyOf("", faulty), func(p *protocol.SitePage) { p.Successor = &protocol.OtherSite{} }))
	add("login refused", with(standbyOf("", faulty), func(p *protocol.SitePage) { p.Other.RefusesLogin = true }))
	add("source silent", standbyOf("", faulty))
	add("standby stopped", standby(protocol.StandbyState{Stopped: "outdated"}))
	add("standby fails", standby(protocol.StandbyState{Error: "disk full"}))
	add("standby copies", standby(protocol.StandbyState{NeedsCopy: true, Copying: "10%"}))
	add("standby faulty", standby(faulty))
	add("its standby faulty", sourceOf(1, faulty))
	add("its standby lost", sourceOf(60, faulty))

	redact := func(m *actor) { m.Page.Site = m.Page.Site.Redacted() }
	return append(all, change{"redacted", func(m *actor) { m.all(redact) }},
		change{"standby open", func(m *actor) { m.Page.Site = &protocol.SitePage{Role: site.Standby, Opening: "no TLS"} }},
		change{"member without source", func(m *actor) {
			m.all(func(o *actor) { o.Page.Site = standby(protocol.StandbyState{}) })
			m.Page.Site = standbyOf("", protocol.StandbyState{})
		}})
}
