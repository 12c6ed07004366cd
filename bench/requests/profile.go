package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"

	"github.com/google/pprof/profile"

	"github.com/dolmen-io/dolmen/bench/parts"
)

// startProfile records a CPU profile of a target's first server during the measurement. The channel
// receives the outcome. Without a directory for profiles nothing is recorded.
func (b *bench) startProfile(ctx context.Context, s *scenario, round int, t *target) <-chan error {
	done := make(chan error, 1)
	if b.profile == "" {
		done <- nil
		return done
	}
	seconds := max(int(b.time.Seconds()), 1)
	go func() {
		url := fmt.Sprintf("http://%s/debug/pprof/profile?seconds=%d", t.addresses[0], seconds)
		if err := downloadFile(ctx, url, b.profilePath(s, t.subject, round)); err != nil {
			done <- fmt.Errorf("get a profile of %s: %w", t.subject, err)
			return
		}
		done <- nil
	}()
	return done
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
		if b.report.FindRow(cpuGroup, s.title) == nil {
			continue
		}
		profiles, err := b.readProfiles(&s)
		if err != nil {
			return err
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
	var encoded bytes.Buffer
	if err := merged.Write(&encoded); err != nil {
		return err
	}
	return os.WriteFile(b.pgo, encoded.Bytes(), 0o644)
}

// writeDivision writes the division of the processor time of Dolmen's requests. It omits scenarios
// with three members, for which only one member has a profile.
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
	return r.WriteFile(b.parts)
}

// downloadFile saves the response of a URL to a file.
func downloadFile(ctx context.Context, url, path string) (err error) {
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
	if err != nil {
		return err
	}
	response, err := http.DefaultClient.Do(request)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, response.Body.Close()) }()
	if response.StatusCode != http.StatusOK {
		return errors.New(response.Status)
	}
	out, err := os.Create(path)
	if err != nil {
		return err
	}
	_, err = io.Copy(out, response.Body)
	return errors.Join(err, out.Close())
}
