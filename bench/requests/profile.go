package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"sync"
	"time"

	"github.com/google/pprof/profile"

	"github.com/dolmen-io/dolmen/bench/parts"
	"github.com/dolmen-io/dolmen/bench/server"
)

// startProfile records a CPU profile of each server of a target for some time. The channel receives
// the outcome. Without a directory for profiles nothing is recorded.
func (b *bench) startProfile(ctx context.Context, s *scenario, round int, t *target, long time.Duration) <-chan error {
	done := make(chan error, 1)
	if b.profile == "" {
		done <- nil
		return done
	}
	go func() { done <- recordProfiles(ctx, t, long, b.profilePath(s, t.subject, round)) }()
	return done
}

// recordProfiles writes the sum of the profiles of a target's servers to a file. Each sample
// has the label "member".
func recordProfiles(ctx context.Context, t *target, long time.Duration, path string) error {
	var all sync.WaitGroup
	profiles, failures := make([]*profile.Profile, len(t.addresses)), make([]error, len(t.addresses))
	for i, address := range t.addresses {
		all.Go(func() { profiles[i], failures[i] = server.RecordProfile(ctx, address, long) })
	}
	all.Wait()
	if err := errors.Join(failures...); err != nil {
		return fmt.Errorf("get a profile of %s: %w", t.subject, err)
	}

	for i, p := range profiles {
		p.SetLabel("member", []string{string(rune('a' + i))})
	}
	merged, err := profile.Merge(profiles)
	if err != nil {
		return fmt.Errorf("merge the profiles: %w", err)
	}
	return writeProfile(merged, path)
}

func writeProfile(p *profile.Profile, path string) error {
	var encoded bytes.Buffer
	if err := p.Write(&encoded); err != nil {
		return err
	}
	return os.WriteFile(path, encoded.Bytes(), 0o644)
}

func (b *bench) profilePath(s *scenario, subject string, round int) string {
	return filepath.Join(b.profile, fmt.Sprintf("%s-%s-%d.cpu", s.name, subject, round+1))
}

// readProfiles returns Dolmen's profiles of all rounds of a scenario.
func (b *bench) readProfiles(s *scenario) (profiles []*profile.Profile, err error) {
	for round := range b.rounds {
		text, err := os.ReadFile(b.profilePath(s, ours, round))
		if err != nil {
			return nil, err
		}
		p, err := profile.ParseData(text)
		if err != nil {
			return nil, fmt.Errorf("read the profile of %s: %w", s.name, err)
		}
		profiles = append(profiles, p)
	}
	return profiles, nil
}

// writeCompilerProfile merges Dolmen's profiles of all scenarios into one for profile-guided
// optimization. It omits the paths of this machine, which the compiler does not need.
func (b *bench) writeCompilerProfile() error {
	var all []*profile.Profile
	for _, s := range scenarios() {
		if b.report.FindRow(cpuGroup, s.title) == nil && b.report.FindRow(s.title, updateCPU) == nil {
			continue
		}
		profiles, err := b.readProfiles(&s)
		if err != nil {
			return err
		}
		for _, p := range profiles {
			p.RemoveLabel("member")
		}
		all = append(all, profiles...)
	}
	merged, err := profile.Merge(all)
	if err != nil {
		return fmt.Errorf("merge the profiles: %w", err)
	}
	for _, m := range merged.Mapping {
		m.File = ""
	}
	for _, f := range merged.Function {
		f.Filename = ""
	}
	return writeProfile(merged, b.pgo)
}

// writeDivision writes the division of the CPU time of Dolmen's requests. It omits scenarios
// with three members.
func (b *bench) writeDivision() error {
	r := parts.Report{Date: b.report.Date, Machine: b.report.Machine}
	for _, s := range scenarios() {
		row := b.report.FindRow(cpuGroup, s.title)
		if row == nil || s.servers.members > 0 {
			continue
		}
		profiles, err := b.readProfiles(&s)
		if err != nil {
			return err
		}
		each, _ := row.Median(ours)
		divided, err := parts.DivideTime(s.title, each, profiles...)
		if err != nil {
			return err
		}
		r.Scenarios = append(r.Scenarios, divided)
	}
	return os.WriteFile(b.parts, []byte(r.Markdown()), 0o644)
}
