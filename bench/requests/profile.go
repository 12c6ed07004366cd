package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"time"

	"github.com/google/pprof/profile"

	"github.com/dolmen-io/dolmen/bench/goals"
	"github.com/dolmen-io/dolmen/bench/parts"
	"github.com/dolmen-io/dolmen/bench/server"
)

// startProfile profiles the CPU time of a target's servers for some time, and their allocations
// until finish is called. That writes both. Without a directory for profiles nothing is recorded.
func (b *bench) startProfile(
	ctx context.Context, s *scenario, round int, t *target, long time.Duration,
) (finish func() error) {
	if b.profile == "" || t.subject == goals.Null {
		return func() error { return nil }
	}
	earlier, err := t.sumProfiles(ctx, server.ReadAllocations)
	if err != nil {
		return func() error { return err }
	}

	path, done := b.profilePath(s, t.subject, round), make(chan error, 1)
	go func() {
		cpu, err := t.sumProfiles(ctx, func(ctx context.Context, address string) (*profile.Profile, error) {
			return server.RecordProfile(ctx, address, long)
		})
		if err == nil {
			err = writeProfile(cpu, path)
		}
		done <- err
	}()
	return func() error {
		if err := <-done; err != nil {
			return err
		}
		return t.writeAllocations(ctx, earlier, strings.TrimSuffix(path, "cpu")+"allocs")
	}
}

// writeAllocations writes the profile of the allocations since an earlier one.
func (t *target) writeAllocations(ctx context.Context, earlier *profile.Profile, path string) error {
	all, err := t.sumProfiles(ctx, server.ReadAllocations)
	if err != nil {
		return err
	}
	earlier.Scale(-1)
	since, err := profile.Merge([]*profile.Profile{all, earlier})
	if err != nil {
		return fmt.Errorf("subtract the profiles: %w", err)
	}
	since.DefaultSampleType = "alloc_space"
	return writeProfile(since, path)
}

// sumProfiles returns the sum of a profile of each server. Each sample has the label "member".
func (t *target) sumProfiles(
	ctx context.Context, get func(ctx context.Context, address string) (*profile.Profile, error),
) (*profile.Profile, error) {
	var all sync.WaitGroup
	profiles, failures := make([]*profile.Profile, len(t.addresses)), make([]error, len(t.addresses))
	for i, address := range t.addresses {
		all.Go(func() { profiles[i], failures[i] = get(ctx, address) })
	}
	all.Wait()
	if err := errors.Join(failures...); err != nil {
		return nil, fmt.Errorf("get a profile of %s: %w", t.subject, err)
	}

	for i, p := range profiles {
		p.SetLabel("member", []string{string(rune('a' + i))})
	}
	return profile.Merge(profiles)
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
