package peers

import (
	"errors"
	"io"
	"net"
	"slices"
	"sync"
	"time"

	"go.etcd.io/etcd/server/v3/etcdserver/api/rafthttp"
	"go.etcd.io/raft/v3/raftpb"

	"github.com/dolmen-io/dolmen/internal/base/chans"
	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/base/socket"
	"github.com/dolmen-io/dolmen/internal/consensus"
)

const (
	// maxDirectBytes is the most entry data that the caller of send writes itself. For more, waking
	// the writer costs little in comparison, and the caller has better things to do.
	maxDirectBytes = 32 << 10

	// maxQueuedMessages bounds the queue of a link, as rafthttp bounds that of a stream. raft
	// bounds the bytes of the entries in flight.
	maxQueuedMessages = 4096

	// writeBytes is the size at which writeSome stops adding frames to one write.
	writeBytes = 256 << 10

	// linkReadBytes is the size of the buffer from which frames are read.
	linkReadBytes = 64 << 10

	// For backlogTime after a sign of a backlog, data may still wait in the kernel or in a
	// proxy. In that time, rafthttp carries a copy of one heartbeat in each heartbeatCopyPause.
	backlogTime        = 30 * time.Second
	heartbeatCopyPause = 50 * time.Millisecond
)

// link is one connection between two members of Dolmen. It carries raft messages in both
// directions, each in the order in which they were sent. After an error it is not used again.
//
// The caller of send usually writes its messages itself, which wakes no goroutine. It never waits
// for the other member: the socket keeps the data that the kernel does not accept. The link's
// writer goroutine sends that rest, large messages, and messages that had to queue behind them.
type link struct {
	conn    net.Conn     // with TLS, if the peer URL has it
	socket  *socket.Conn // below conn
	out     io.Writer    // writes to conn
	frames  frameReader  // only greet and then run use it
	limits  deadline.Limits
	metrics linkMetrics
	opened  time.Time

	wake chan struct{} // of capacity 1: a token makes the writer look at the queue and the socket

	// writing is held while conn is written, and while messages are between the queue and conn. It
	// guards buffer. send only tries to lock it.
	writing sync.Mutex
	buffer  []byte

	mu struct {
		sync.Mutex
		queue []*raftpb.Message
		err   error // the first reason for the end

		backlog backlog

		// lastAppend identifies the last MsgApp with entries that relieve has let pass.
		lastAppend appendStart
	}
}

// backlog estimates whether data of a link waits in the kernel or in a proxy.
type backlog struct {
	// bytes is the entry data that was sent in the second that began at counted.
	bytes   int
	counted time.Time

	suspected time.Time // the last sign of a backlog
	copied    time.Time // the last copy of a heartbeat
}

// addEntries records that n bytes of entries are being sent.
func (b *backlog) addEntries(now time.Time, n int) {
	if now.Sub(b.counted) >= time.Second {
		b.bytes, b.counted = 0, now
	}
	b.bytes += n
}

// noteQueued records that messages had to queue. With little traffic and room in the socket, that
// is no sign of a backlog: two goroutines have only sent at the same moment.
func (b *backlog) noteQueued(now time.Time, isSocketFull bool) {
	if isSocketFull || b.bytes > maxDirectBytes && now.Sub(b.counted) < time.Second {
		b.suspected = now
	}
}

// takeCopy reports whether a heartbeat needs a copy now, and then records that copy.
func (b *backlog) takeCopy(now time.Time) bool {
	if now.Sub(b.suspected) > backlogTime || now.Sub(b.copied) < heartbeatCopyPause {
		return false
	}
	b.copied = now
	return true
}

// newLink returns a link on a connection whose handshake is complete. in reads from conn, with the
// read limit. raw is the socket below conn.
func newLink(conn net.Conn, raw *socket.Conn, in io.Reader, limits deadline.Limits, metrics linkMetrics) *link {
	raw.BufferWrites()
	return &link{
		conn:    conn,
		socket:  raw,
		out:     socket.JoinRecords(conn),
		frames:  frameReader{from: in},
		limits:  limits,
		metrics: metrics,
		opened:  time.Now(),
		wake:    make(chan struct{}, 1),
	}
}

// greet proves to both members that frames pass in both directions. An upgrade alone does not: a
// proxy may pass nothing after it, or deliver a request that its sender has long given up. So the
// members exchange three empty frames: the member that has dialed sends the first and the third,
// and the other member sends the second.
func (l *link) greet(hasDialed bool) error {
	l.writing.Lock()
	defer l.writing.Unlock()

	send := func() error {
		_, err := l.writeSome([]*raftpb.Message{nil}) // nil becomes an empty frame
		return err
	}
	receive := func() error {
		_, _, err := l.frames.next()
		return err
	}

	steps := []func() error{receive, send, receive}
	if hasDialed {
		steps = []func() error{send, receive, send}
	}
	for _, step := range steps {
		if err := step(); err != nil {
			return err
		}
	}
	return nil
}

// send sends messages without blocking, and does not keep the slice. It returns false if it has
// dropped them because the queue is full even without its superseded messages.
func (l *link) send(msgs []*raftpb.Message) bool {
	size, now := entryBytes(msgs), time.Now()
	l.mu.Lock()
	l.mu.backlog.addEntries(now, size)

	// Write on the caller's goroutine if no queued message must go first, if the messages are
	// small, and if no other goroutine is writing.
	mayBypassQueue := len(l.mu.queue) == 0 && size <= maxDirectBytes
	if mayBypassQueue && l.writing.TryLock() {
		l.mu.Unlock() // a failed write closes the link, which takes l.mu
		isWritten := l.writeDirectly(msgs)
		l.writing.Unlock()
		if isWritten {
			return true
		}
		l.mu.Lock() // earlier data waits in the socket, so the messages queue after all
	}
	defer l.mu.Unlock()

	// Queue the messages for the writer goroutine. Both paths to this point hold l.mu.
	l.mu.backlog.noteQueued(now, l.socket.IsFull())
	if len(l.mu.queue) >= maxQueuedMessages {
		if l.mu.queue = consensus.DropSuperseded(l.mu.queue); len(l.mu.queue) >= maxQueuedMessages {
			return false
		}
	}
	l.mu.queue = append(l.mu.queue, msgs...)
	l.wakeWriter()
	return true
}

// appendStart is the term of a MsgApp, and the index after which its entries begin.
type appendStart struct{ term, index uint64 }

// relieve removes the messages from msgs that must not queue behind a full socket, and returns the
// rest. It appends heartbeats and the messages of reads to forRafthttp. They need no order with the
// entries, and would wait for seconds on a slow network.
//
// A leader repeats its probe of up to a megabyte at each response to a heartbeat. These responses
// no longer wait for the first probe, so relieve drops the repetitions.
func (l *link) relieve(msgs, forRafthttp []*raftpb.Message) (rest, _ []*raftpb.Message) {
	l.mu.Lock()
	defer l.mu.Unlock()

	rest = msgs[:0]
	for _, m := range msgs {
		start := appendStart{m.GetTerm(), m.GetIndex()}
		switch {
		case mayOvertake(m):
			forRafthttp = append(forRafthttp, m)
		case m.GetType() != raftpb.MsgApp || len(m.GetEntries()) == 0:
			rest = append(rest, m)
		case start != l.mu.lastAppend:
			rest, l.mu.lastAppend = append(rest, m), start
		}
	}
	return rest, forRafthttp
}

func mayOvertake(m *raftpb.Message) bool {
	switch m.GetType() {
	case raftpb.MsgHeartbeat, raftpb.MsgHeartbeatResp, raftpb.MsgReadIndex, raftpb.MsgReadIndexResp:
		return true
	}
	return false
}

// pickHeartbeat returns a heartbeat from msgs that the caller should also send through rafthttp. It
// returns nil if msgs has none, or if no copy is needed now.
//
// On a slow network, a heartbeat can wait behind the link's entries for longer than an election
// timeout, even if the kernel or a proxy has room for them. The follower would then give up its
// leader, and reads would stall. The copy avoids the wait, because rafthttp has a separate
// connection for heartbeats. raft tolerates the duplicate.
func (l *link) pickHeartbeat(msgs []*raftpb.Message) *raftpb.Message {
	at := slices.IndexFunc(msgs, func(m *raftpb.Message) bool { return m.GetType() == raftpb.MsgHeartbeat })
	if at < 0 {
		return nil
	}

	l.mu.Lock()
	defer l.mu.Unlock()
	if !l.mu.backlog.takeCopy(time.Now()) {
		return nil
	}
	return msgs[at]
}

// writeDirectly writes messages on the goroutine of send. If earlier data still waits in the
// socket, it writes nothing and returns false. Otherwise it returns true, even if the write fails:
// it then closes the link, and raft tolerates the lost messages. The caller holds l.writing.
func (l *link) writeDirectly(msgs []*raftpb.Message) bool {
	if l.socket.HasUnsent() {
		return false
	}

	for len(msgs) > 0 {
		var err error
		if msgs, err = l.writeSome(msgs); err != nil {
			l.close(err)
			break
		}
	}

	// Wake the writer for data that the kernel has not accepted. That is harmless after an error.
	if l.socket.HasUnsent() {
		l.wakeWriter()
	}
	return true
}

func entryBytes(msgs []*raftpb.Message) (n int) {
	for _, m := range msgs {
		for _, e := range m.GetEntries() {
			n += len(e.GetData())
		}
	}
	return n
}

func (l *link) wakeWriter() { chans.Wake(l.wake) }

// writeSome encodes messages from the front of msgs until their frames reach writeBytes or msgs
// ends. It passes these frames to the connection in one write, and returns the remaining messages.
// It does not block, because the socket buffers writes. The caller holds l.writing.
func (l *link) writeSome(msgs []*raftpb.Message) (rest []*raftpb.Message, err error) {
	b := l.buffer[:0]
	for ; len(msgs) > 0 && len(b) < writeBytes; msgs = msgs[1:] {
		if b, err = appendFrame(b, msgs[0]); err != nil {
			return nil, err
		}
	}
	if cap(b) <= keptBufferBytes {
		l.buffer = b // reuse the buffer, unless a large message has made it too large to keep
	}

	if _, err := l.out.Write(b); err != nil {
		return nil, err
	}
	l.metrics.sentBytes.Add(float64(len(b)))
	return msgs, nil
}

// run passes each message that arrives to receive, until the link fails or is closed. It returns
// the reason, after the writer has ended too.
func (l *link) run(receive func(*raftpb.Message)) error {
	ended := make(chan struct{})
	var writer sync.WaitGroup
	writer.Go(func() { l.close(l.runWriter(ended)) })

	l.close(l.readFrames(receive))
	close(ended)
	writer.Wait()

	l.mu.Lock()
	defer l.mu.Unlock()
	return l.mu.err
}

// readFrames passes each message that arrives to receive. It returns when a read fails or a
// snapshot message arrives.
func (l *link) readFrames(receive func(*raftpb.Message)) error {
	for {
		m, size, err := l.frames.next()
		if err != nil {
			return err
		}
		l.metrics.receivedBytes.Add(float64(size))

		// A correct peer sends snapshot messages only through rafthttp, together with their data.
		// isSnapshot is false for nil.
		if isSnapshot(m) {
			return errors.New("a snapshot has arrived without its data")
		}
		if m != nil { // an empty frame has no message
			receive(m)
		}
	}
}

// runWriter writes the queue until ended is closed or a write fails. It also sends empty frames,
// because the other member closes a link that is silent for longer than its read timeout.
func (l *link) runWriter(ended <-chan struct{}) error {
	// Send at least three empty frames per read timeout, so that one may be late. The other
	// member's timeout is unknown here, so assume the default, which is the least that
	// --raft-read-timeout allows. A fifth of it is a second, at which the process wakes anyway. If
	// this link was given an even shorter timeout, as in a test, assume that one.
	emptyFrames := deadline.NewTicker(min(l.limits.Read/3, rafthttp.DefaultConnReadTimeout/5))
	defer emptyFrames.Stop()

	for {
		isEmptyFrameDue := false
		select {
		case <-ended:
			return net.ErrClosed
		case <-emptyFrames.C:
			isEmptyFrameDue = true
		case <-l.wake:
		}
		if err := l.writeQueue(isEmptyFrameDue); err != nil {
			return err
		}
	}
}

// writeQueue blocks until the kernel has the socket's unsent data and the queued messages. If
// withEmptyFrame is true, an empty frame follows the messages.
func (l *link) writeQueue(withEmptyFrame bool) error {
	// Lock l.writing before the queue is emptied. Otherwise send could find the queue empty, and
	// write newer messages before those that were taken from the queue.
	l.writing.Lock()
	defer l.writing.Unlock()

	l.mu.Lock()
	msgs := l.mu.queue
	l.mu.queue = nil
	l.mu.Unlock()
	if withEmptyFrame {
		msgs = append(msgs, nil) // nil becomes an empty frame
	}

	// writeSome never blocks: the socket buffers the data that the kernel does not accept. Flush
	// waits until that buffer is empty. It runs before each write, which bounds the buffer, and
	// once more after the last write.
	for {
		err := l.socket.Flush(l.limits.Write)
		if err != nil || len(msgs) == 0 {
			return err
		}
		if msgs, err = l.writeSome(msgs); err != nil {
			return err
		}
	}
}

// close ends the link for a reason, unless it has ended already. It does not wait for the other
// member.
func (l *link) close(reason error) {
	l.mu.Lock()
	isFirst := l.mu.err == nil
	if isFirst {
		l.mu.err = reason
	}
	l.mu.Unlock()

	if isFirst {
		_ = l.conn.Close() // raft repeats lost messages
	}
}
