package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"

	"github.com/dolmen-io/dolmen/bench/measure"
	"github.com/dolmen-io/dolmen/bench/server"
	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
	"github.com/dolmen-io/dolmen/tests/harness/proc"
)

// subject is etcd or Dolmen with the data of a table, and a client of it.
type subject struct {
	ctx          context.Context //nolint:containedctx // it keeps the rows short, and ends with the run
	name, dir    string
	program, ctl string
	utl          string // the program that restores a snapshot

	keys     int   // the size of the store
	filledAt int64 // the revision of the last of these keys
	turns    atomic.Int64

	server   *server.Server // nil if the member is embedded
	embedded *embedded
	proxy    *proc.Process
	client   *clientv3.Client
}

// newSubject starts and fills a member.
func newSubject(ctx context.Context, o options, name string, t table, keys int) (s *subject, err error) {
	s = &subject{ctx: ctx, name: name, keys: keys, program: o.programs.Dolmen, ctl: o.programs.Dolmen}
	s.utl = o.programs.Dolmen
	if name == measure.Reference {
		s.program, s.ctl, s.utl = o.programs.Etcd, o.etcdctl, o.etcdutl
	}
	if s.dir, err = os.MkdirTemp(o.dir, name); err != nil {
		return nil, err
	}
	if t.isEmbedded {
		s.embedded, err = newEmbedded(name, s.dir+"/a")
	} else {
		s.server, err = server.New(s.program, s.dir, server.LargeQuota)
	}
	if err != nil {
		return nil, err
	}

	for _, step := range append([]action{(*subject).start}, t.setup...) {
		if err := step(s); err != nil {
			return nil, errors.Join(err, s.close())
		}
	}
	return s, nil
}

// start starts the member, and connects the client.
func (s *subject) start() (err error) {
	if s.embedded != nil {
		s.client, err = s.embedded.start()
		return err
	}
	if _, err := s.server.Start(s.ctx); err != nil {
		return err
	}
	return s.connect(clientv3.Config{Endpoints: []string{s.server.Address()}})
}

// connect replaces the client.
func (s *subject) connect(cfg clientv3.Config) (err error) {
	s.disconnect()
	cfg.Logger = zap.NewNop()
	cfg.DialOptions = []grpc.DialOption{grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(1 << 30))}
	s.client, err = clientv3.New(cfg)
	return err
}

func (s *subject) disconnect() {
	if s.client != nil {
		_ = s.client.Close() // etcd's embedded client always returns its context's error
		s.client = nil
	}
}

// stop stops the member and its proxy.
func (s *subject) stop() error {
	s.disconnect()
	if s.proxy != nil {
		s.proxy.Kill()
		s.proxy = nil
	}
	if s.embedded != nil {
		s.embedded.stop()
		return nil
	}
	return s.server.Stop()
}

// restart stops and starts the member, which empties its caches.
func (s *subject) restart() error { return errors.Join(s.stop(), s.start()) }

// wipe stops the member and removes its data.
func (s *subject) wipe() error { return errors.Join(s.stop(), os.RemoveAll(s.dir+"/a")) }

func (s *subject) close() error { return errors.Join(s.stop(), os.RemoveAll(s.dir)) }

// settle waits for the end of the member's background work.
func (s *subject) settle() error { return server.Settle(s.ctx, s.server) }

// startProxy starts a command of the program that listens at --listen-addr, and connects to it.
func (s *subject) startProxy(args ...string) (err error) {
	address, err := servertest.TakeAddress()
	if err != nil {
		return err
	}
	args = append(args, "--listen-addr="+address, "--endpoints="+s.server.Address())
	if s.proxy, err = proc.Start(s.command(s.program, args...)); err != nil {
		return err
	}
	if err := s.connect(clientv3.Config{Endpoints: []string{address}}); err != nil {
		return err
	}
	_, err = s.client.Get(s.ctx, "a") // waits until the proxy listens
	return err
}

func (s *subject) command(program string, args ...string) *exec.Cmd {
	cmd := exec.CommandContext(s.ctx, program, args...)
	cmd.Dir, cmd.Env = s.dir, append(proc.PlainEnvironment(), "ETCDCTL_ENDPOINTS="+s.server.Address())
	return cmd
}

// nextKey returns a key of the store. Successive ones are far apart.
func (s *subject) nextKey() string { return keyOf(int(s.turns.Add(1) * 7919 % int64(s.keys))) }

// newKey returns a key that has not been used, outside the prefix of the store's keys.
func (s *subject) newKey() string { return fmt.Sprint("/new/", s.turns.Add(1)) }

// prefix is that of the store's keys.
const prefix = "/keys/"

func keyOf(i int) string { return fmt.Sprintf("%s%08d", prefix, i) }

// newValue returns random letters, which the engines cannot compress.
func newValue(size int) []byte {
	value := make([]byte, size)
	for i := range value {
		value[i] = 'a' + byte(rand.IntN(26))
	}
	return value
}

// fill writes keys in random order, perTxn of them in each request.
func (s *subject) fill(keys, perTxn int, get func(i int) (key, value []byte), options ...clientv3.OpOption) error {
	order := rand.New(rand.NewPCG(1, 2)).Perm(keys)
	var next atomic.Int64
	const writers = 128
	err := inParallel(max(writers/perTxn, 2), func() error {
		for {
			end := int(next.Add(int64(perTxn)))
			if end-perTxn >= keys {
				return nil
			}
			var puts []clientv3.Op
			for _, i := range order[end-perTxn : min(end, keys)] {
				key, value := get(i)
				puts = append(puts, clientv3.OpPut(string(key), string(value), options...))
			}
			if perTxn > 1 {
				puts[0] = clientv3.OpTxn(nil, append([]clientv3.Op(nil), puts...), nil)
			}
			if _, err := s.client.Do(s.ctx, puts[0]); err != nil {
				return err
			}
		}
	})
	if err != nil {
		return err
	}
	s.filledAt, err = s.readRevision()
	return err
}

func (s *subject) readRevision() (int64, error) {
	got, err := s.client.Get(s.ctx, "a")
	return (*pb.RangeResponse)(got).GetHeader().GetRevision(), err
}

func inParallel(callers int, fn func() error) error {
	var all sync.WaitGroup
	failures := make([]error, callers)
	for i := range callers {
		all.Go(func() { failures[i] = fn() })
	}
	all.Wait()
	return errors.Join(failures...)
}

// cost is what one call takes.
type cost struct {
	cpu, elapsed time.Duration
	memory       float64 // 0 if no process is left to measure
}

func (c cost) addTo(r *measure.Report, subject, row string) {
	r.Add(cpuGroup, subject, measure.Figure{Name: row, Unit: "us", Value: c.cpu.Seconds() * 1e6})
	r.Add(elapsedGroup, subject, measure.Figure{Name: row, Unit: "ms", Value: c.elapsed.Seconds() * 1e3})
	if c.memory > 0 {
		r.Add(memoryGroup, subject, measure.Figure{Name: row, Unit: "MiB", Value: c.memory / (1 << 20)})
	}
}

// measure returns the mean cost of a row's call.
func (s *subject) measure(r row, least time.Duration) (c cost, err error) {
	for _, step := range r.before {
		if err := step(s); err != nil {
			return c, err
		}
		least = 0 // the call has used up what was prepared
	}

	cpuBefore, _, err := s.readUse()
	if err != nil {
		return c, err
	}
	began := time.Now()
	var calls atomic.Int64
	err = inParallel(max(r.callers, 1), func() error {
		for {
			calls.Add(1)
			if err := r.call(s); err != nil || time.Since(began) >= least {
				return err
			}
		}
	})
	c.elapsed = time.Since(began) / time.Duration(calls.Load())
	if err == nil && r.settles {
		err = s.settle()
	}
	if err != nil {
		return c, err
	}

	c.cpu, c.memory, err = s.readUse()
	c.cpu = (c.cpu - cpuBefore) / time.Duration(calls.Load())
	return c, err
}

// readUse returns the anonymous memory of the subject's processes, and a clock of their CPU time.
// The clock includes all processes that have ended, so it also counts commands and restarts.
func (s *subject) readUse() (cpu time.Duration, memory float64, err error) {
	if s.embedded != nil {
		return measure.SelfCPU(), 0, nil
	}
	var ended syscall.Rusage
	if err := syscall.Getrusage(syscall.RUSAGE_CHILDREN, &ended); err != nil {
		return 0, 0, err
	}
	cpu = time.Duration(ended.Utime.Nano() + ended.Stime.Nano())

	var running []int
	if s.client != nil {
		running = append(running, s.server.Pid())
	}
	if s.proxy != nil {
		running = append(running, s.proxy.Pid())
	}
	for _, pid := range running {
		used, errCPU := measure.ProcessCPU(pid)
		anonymous, _, errMemory := measure.ResidentMemory(pid)
		cpu, memory, err = cpu+used, memory+anonymous, errors.Join(err, errCPU, errMemory)
	}
	return cpu, memory, err
}
