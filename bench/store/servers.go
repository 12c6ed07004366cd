package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"strings"
	"time"

	"github.com/dolmen-io/dolmen/bench/measure"
	"github.com/dolmen-io/dolmen/bench/server"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/testkit/linked"
)

// loadedServer is a server with keys. The channel memory receives its resident memory after an idle
// time.
type loadedServer struct {
	*server.Server
	subject string
	dir     string
	memory  chan memoryUse
}

type memoryUse struct {
	anon, file float64
	err        error
}

// measureServers measures whole servers: it loads and restarts them. Each round loads them one
// after the other. While one is idle before its memory is read, the next one is loaded.
func (b *bench) measureServers() error {
	b.logProgress("build the servers")
	ctx := context.Background()
	programs := server.Programs{Dolmen: b.dolmen, Etcd: b.etcd}
	if err := programs.Build(ctx, strings.Join(linked.BuildTags(), ",")); err != nil {
		return err
	}
	for round := range b.rounds {
		if err := b.serverRound(ctx, programs, round); err != nil {
			return err
		}
	}
	return nil
}

func (b *bench) serverRound(ctx context.Context, programs server.Programs, round int) (err error) {
	var all []*loadedServer
	defer func() {
		for _, s := range all {
			err = errors.Join(err, s.Kill(), os.RemoveAll(s.dir))
		}
	}()
	for _, subject := range b.subjectOrder(round) {
		b.logProgress("round %d of %d: %d keys into the server %s", round+1, b.rounds, b.serverKeys, subject)
		s, err := b.newServer(programs, subject)
		if err != nil {
			return err
		}
		all = append(all, s)
		if err := b.loadServer(ctx, s); err != nil {
			return fmt.Errorf("%s: %w", subject, err)
		}
	}
	for _, s := range all {
		m := <-s.memory
		if m.err != nil {
			return m.err
		}
		n := float64(b.serverKeys)
		for _, f := range []measure.Figure{
			{Name: "RssAnon", Unit: "B/key", Value: m.anon / n},
			{Name: "RssFile", Unit: "B/key", Value: m.file / n},
			{
				Name:     "RssAnon and RssFile",
				Unit:     "B/key",
				Value:    (m.anon + m.file) / n,
				Target:   1,
				TargetOf: []string{config.EnginePebble},
			},
			{
				Name:  "data directory",
				Unit:  "B per byte of data",
				Value: measure.DiskBytes(s.DataDir) / n / float64(keySize+b.valueSize),
			},
		} {
			b.report.Add(serversGroup, s.subject, f)
		}
	}
	for _, s := range all { // so that no other server uses the processor during a restart
		if err := s.Kill(); err != nil {
			return err
		}
	}
	for _, s := range all {
		b.logProgress("round %d of %d: restart the server %s", round+1, b.rounds, s.subject)
		if err := b.measureRestart(ctx, s); err != nil {
			return fmt.Errorf("%s: %w", s.subject, err)
		}
	}
	return nil
}

// newServer prepares a server with the flags of all, and with some more.
func (b *bench) newServer(programs server.Programs, subject string, flags ...string) (*loadedServer, error) {
	dir, err := os.MkdirTemp(b.dir, subject+"-")
	if err != nil {
		return nil, err
	}
	binary, args := programs.Etcd, []string(nil)
	if subject != measure.Reference {
		binary, args = programs.Dolmen, []string{"--storage-engine=" + subject}
	}
	s, err := server.New(binary, dir, append(append(args, b.serverFlags...), flags...)...)
	return &loadedServer{Server: s, subject: subject, dir: dir, memory: make(chan memoryUse, 1)}, err
}

// loadServer starts a server and fills it with keys. Its memory is read after the idle time.
func (b *bench) loadServer(ctx context.Context, s *loadedServer) error {
	if _, err := s.Start(ctx); err != nil {
		return err
	}
	order := rand.New(rand.NewPCG(1, 0)).Perm(b.serverKeys)
	began := time.Now()
	err := s.PutKeys(ctx, b.serverKeys, func(i int) ([]byte, []byte) {
		return keyName(order[i]), randomValue(order[i], 0, b.valueSize)
	},
		func(done int) {
			b.logProgress("  %d keys, %.0f a second", done, float64(done)/time.Since(began).Seconds())
		})
	if err != nil {
		return err
	}
	pid := s.Pid()
	time.AfterFunc(b.idle, func() {
		var m memoryUse
		m.anon, m.file, m.err = measure.ResidentMemory(pid)
		s.memory <- m
	})
	return nil
}

// measureRestart measures the start of a server after a kill, and again after a normal stop.
func (b *bench) measureRestart(ctx context.Context, s *loadedServer) error {
	for _, after := range []string{"a kill", "a stop"} {
		took, err := s.Start(ctx)
		if err != nil {
			return err
		}
		cpu, err := measure.ProcessCPU(s.Pid())
		if err != nil {
			return err
		}
		if n, err := s.CountKeys(ctx); err != nil || n != int64(b.serverKeys) {
			return fmt.Errorf("%d keys after %s, want %d: %w", n, after, b.serverKeys, err)
		}
		b.report.Add(serversGroup, s.subject,
			measure.Figure{Name: "restart after " + after, Unit: "s", Value: took.Seconds(), Target: 1})
		b.report.Add(serversGroup, s.subject,
			measure.Figure{Name: "CPU of a restart after " + after, Unit: "s", Value: cpu.Seconds()})
		if err := s.Stop(); err != nil {
			return err
		}
	}
	return nil
}
