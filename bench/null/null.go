// Package null is the control for measurements of latency: a server that does only what no server
// can omit. It appends puts to a file, syncs them in groups and answers. It answers a get with the
// requested key and a value of zeros. Its latency is therefore that of the machine, the disk and
// the load generator.
//
// It knows just enough HTTP/2 for package load, and ignores the client's flow control.
package null

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"sync"
	"sync/atomic"

	"golang.org/x/sys/unix"
)

// logSize is the size of the file. It is filled in advance and used as a ring, so that a sync does
// not have to commit the file system's journal.
const logSize = 16 << 20

// server is the state that all connections share.
type server struct {
	value  []byte        // of every key
	wake   chan struct{} // has a value if puts may be waiting
	synced atomic.Uint64 // number of durable puts, which is the revision

	mu      sync.Mutex
	waiting group
}

// group is the puts of one sync.
type group struct {
	data []byte
	puts []stream
}

// stream identifies a request.
type stream struct {
	conn *conn
	id   uint32
}

// Serve answers the clients of l until ctx ends or an error occurs, and closes l. It creates its
// log at path. Gets return values of valueSize bytes.
func Serve(ctx context.Context, l net.Listener, path string, valueSize int) error {
	var running sync.WaitGroup
	defer running.Wait()
	ctx, fail := context.WithCancelCause(ctx)
	defer fail(nil)
	context.AfterFunc(ctx, func() { _ = l.Close() })

	log, err := os.OpenFile(path, os.O_WRONLY|os.O_CREATE|os.O_EXCL|unix.O_DSYNC, 0o600)
	if err != nil {
		return err
	}
	if err := fillLog(path); err != nil {
		return errors.Join(err, log.Close())
	}
	s := &server{value: make([]byte, valueSize), wake: make(chan struct{}, 1)}
	running.Go(func() { fail(errors.Join(s.syncGroups(ctx, log), log.Close())) })

	for {
		nc, err := l.Accept()
		if err != nil {
			fail(err)
			return context.Cause(ctx)
		}
		context.AfterFunc(ctx, func() { _ = nc.Close() })
		running.Go(func() {
			_ = newConn(s, nc).serve() // the client reports a broken connection
			_ = nc.Close()
		})
	}
}

// fillLog fills the file with zeros, and syncs it. It writes single pages. After larger writes the
// kernel would cache the file in larger units, and write a whole one back for each sync.
func fillLog(path string) error {
	f, err := os.OpenFile(path, os.O_WRONLY, 0)
	if err != nil {
		return err
	}
	page := make([]byte, os.Getpagesize())
	for size := 0; size < logSize && err == nil; size += len(page) {
		_, err = f.Write(page)
	}
	return errors.Join(err, f.Sync(), f.Close())
}

// appendPut adds a part of a put to the next group. The last part makes it wait for its answer.
func (s *server) appendPut(put stream, part []byte, last bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.waiting.data = append(s.waiting.data, part...)
	if last {
		s.waiting.puts = append(s.waiting.puts, put)
	}
}

// requestSync makes syncGroups take the waiting puts.
func (s *server) requestSync() {
	select {
	case s.wake <- struct{}{}:
	default:
	}
}

// syncGroups writes and answers one group after the other, until ctx ends. Each write to log syncs.
func (s *server) syncGroups(ctx context.Context, log *os.File) error {
	var g group
	var offset int64
	for {
		select {
		case <-s.wake:
		case <-ctx.Done():
			return nil
		}
		s.mu.Lock()
		g, s.waiting = s.waiting, group{g.data[:0], g.puts[:0]}
		s.mu.Unlock()

		if offset+int64(len(g.data)) > logSize {
			offset = 0
		}
		if _, err := log.WriteAt(g.data, offset); err != nil {
			return fmt.Errorf("append puts: %w", err)
		}
		offset += int64(len(g.data))

		revision := s.synced.Add(uint64(len(g.puts)))
		for _, put := range g.puts {
			put.conn.answer(put.id, revision, nil)
		}
		for _, put := range g.puts {
			put.conn.flush()
		}
	}
}
