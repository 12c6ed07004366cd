package main

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/dolmen-io/dolmen/bench/measure"
)

// section is a part of the manual that shows figures.
type section struct {
	link    string // from REPORT.md
	reports []string
}

// sections lists where the figures of each report stand, in the order of the manual.
var sections = []section{
	{"[Failover](#failover)", []string{"failover"}},
	{"[Through kube-apiserver](#through-kube-apiserver)", []string{"apiserver"}},
	{"[Across zones and regions](#across-zones-and-regions)", []string{"distance"}},
	{"[Rented machines](#rented-machines)", []string{"rented"}},
	{"[A small cluster](#a-small-cluster)", []string{"costs", "ordinary"}},
	{"[Disk writes](#disk-writes)", []string{"wear"}},
	{"[A busy cluster](#a-busy-cluster)", []string{"costs", "kubernetes"}},
	{"[Over five minutes](#over-five-minutes)", []string{"steady"}},
	{"[Overload](#overload)", []string{"burst"}},
	{"[Full load](#full-load)", []string{"requests"}},
	{"[Memory after many puts](#memory-after-many-puts)", []string{"costs", "memory"}},
	{"[The three engines](#the-three-engines)", []string{"engines"}},
	{"[Large data](#large-data)", []string{"large"}},
	{"[Restarts](#restarts)", []string{"restarts"}},
	{"[Many members and many cores](#many-members-and-many-cores)", []string{"scale"}},
	{"[Read replicas](#read-replicas)", []string{"replicas"}},
	{"[Goals](#goals)", []string{"latency", "targets"}},
}

// describeSetup returns what all reports must have in common. Their processors and kernels may
// differ, because a row compares only within one report.
func describeSetup(r *measure.Report) string {
	m := r.Machine
	return fmt.Sprintf(
		"Dolmen is compared with etcd %s. Each test machine has %d cores and %.0f GiB of memory, and uses %s.",
		r.Etcd, m.Cores, m.Memory, m.Go)
}

// renderSetup returns the common setup, and the sections that were measured on each processor and
// kernel.
func (all reports) renderSetup() string {
	links := map[string][]string{}
	for _, s := range sections {
		platforms := all.findPlatforms(s)
		link := s.link
		if len(platforms) > 1 {
			link += " (some rows)"
		}
		for _, platform := range platforms {
			links[platform] = append(links[platform], link)
		}
	}

	text := describeSetup(all[0]) + "\nThe sections were measured on these processors and kernels:\n\n"
	for _, platform := range slices.Sorted(maps.Keys(links)) {
		text += "* " + platform + ": " + strings.Join(links[platform], ", ") + "\n"
	}
	return text
}

// findPlatforms returns the distinct processors and kernels of a section's reports.
func (all reports) findPlatforms(s section) (platforms []string) {
	for _, r := range all {
		platform := describePlatform(r)
		if slices.Contains(s.reports, r.Title) && !slices.Contains(platforms, platform) {
			platforms = append(platforms, platform)
		}
	}
	return platforms
}

func describePlatform(r *measure.Report) string { return r.Machine.CPU + ", " + r.Machine.System }
