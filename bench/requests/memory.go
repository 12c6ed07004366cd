package main

import (
	"context"
	"fmt"
	"sync/atomic"
	"time"

	"github.com/dolmen-io/dolmen/bench/goals"
	"github.com/dolmen-io/dolmen/bench/load"
	"github.com/dolmen-io/dolmen/bench/measure"
)

// pacedServers get their puts at a rate that all subjects can sustain.
var pacedServers = serverKind{members: 3, alone: true, putRate: 5000}

// emptyServers get only new keys. Like all servers, they have no memory limit, so a cache that
// follows the machine's memory shows here.
var emptyServers = serverKind{alone: true, empty: true}

// limited is a caller of a load with a limited number of requests.
type limited struct {
	load.Caller
	left *atomic.Int64 // shared by all callers of the load
	// unanswered is set from a request to its response. The repetition of a refused request does
	// not count.
	unanswered bool
}

func (l *limited) NextRequest(b []byte) (*load.Method, []byte) {
	if !l.unanswered && l.left.Add(-1) < 0 {
		return nil, b
	}
	l.unanswered = true
	return l.Caller.NextRequest(b)
}

func (l *limited) CheckResponse(answer []byte) error {
	l.unanswered = false
	return l.Caller.CheckResponse(answer)
}

// startLimited connects callers that make as many puts as the scenario "memory" needs.
func startLimited(ctx context.Context, s *scenario, o *options, t *target) (runner, error) {
	left := &atomic.Int64{}
	left.Store(int64(o.countPuts(s.servers)))
	return connectCallers(ctx, s, o, t, func(d dataset, p callerState) load.Caller {
		return &limited{Caller: s.caller(d, p), left: left}
	})
}

// creator is a putter whose every put creates a key.
type creator struct {
	*putter
	created *atomic.Int64 // shared by all callers of the load
}

func (c creator) NextRequest(b []byte) (*load.Method, []byte) {
	c.beginRequest()
	c.setKey(int(c.created.Add(1)), c.random)
	return methodPut, append(b, c.message...)
}

// startCreators is startLimited for the scenario "memory-new-keys".
func startCreators(ctx context.Context, s *scenario, o *options, t *target) (runner, error) {
	created, creating := &atomic.Int64{}, *s
	creating.caller = func(d dataset, p callerState) load.Caller { return creator{newPutter(d, p).(*putter), created} }
	return startLimited(ctx, &creating, o, t)
}

// countPuts returns the number of puts after which the memory of some servers is read.
func (o *options) countPuts(servers serverKind) int {
	if servers.empty {
		return o.newKeys
	}
	return o.memoryPuts
}

// measureMemory makes the puts and reads the resident memory right after them.
func (s *session) measureMemory() error {
	puts := s.countPuts(s.scenario.servers)
	limit, rate := 10*time.Minute, s.scenario.servers.putRate
	if rate > 0 {
		limit = time.Duration(puts) * time.Second / time.Duration(rate)
	}
	result, err := s.Run(limit, float64(rate))
	if err != nil {
		return err
	}
	if n := result.Latencies.Count(); n != puts {
		return fmt.Errorf("%d puts in %v, want %d", n, limit, puts)
	}
	memory, anonymous, err := s.target.residentMemory()
	if err != nil {
		return err
	}
	s.logProgress("  %s: %.0f MiB", s.target.subject, memory/(1<<20))
	name := fmt.Sprintf("after %d puts", puts)
	if s.scenario.servers.empty {
		name += goals.ToNewKeys
	}
	if members := len(s.target.servers); members > 1 {
		name += fmt.Sprintf(", %d members", members)
	}
	if rate > 0 {
		name += fmt.Sprintf(", %d a second", rate)
	}
	s.report.Add(goals.Resident, s.target.subject,
		measure.Figure{
			Name:   name,
			Unit:   "MiB",
			Value:  memory / (1 << 20),
			Target: 1.3,
		})
	s.report.Add(goals.Resident, s.target.subject,
		measure.Figure{Name: name + goals.WithoutFiles, Unit: "MiB", Value: anonymous / (1 << 20)})
	return nil
}
