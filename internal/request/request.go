// Package request holds the definitions that the transport, the services and the member share about
// a request: a proposed write and its result, the errors, the time spent in each stage, and the
// batching of responses, and the memory budgets of requests and responses.
package request

import (
	"context"
	"errors"
	"fmt"
	"time"

	"go.etcd.io/etcd/api/v3/etcdserverpb"
)

// Errors of requests that the member has not carried out, or not in time.
var (
	// ErrWouldBlock says that a step of a request would block or take long, although MayBlock
	// reports false. The request then runs again on a worker goroutine.
	ErrWouldBlock = errors.New("the request has to wait")
	// ErrTimeout says that the request was not decided in time.
	ErrTimeout = errors.New("request timed out")
	// ErrTimeoutLeaderFail is an ErrTimeout whose likely cause is that the request was sent to a
	// leader that failed.
	ErrTimeoutLeaderFail = fmt.Errorf("%w, possibly due to previous leader failure", ErrTimeout)
	// ErrTimeoutConnectionLost is an ErrTimeout whose likely cause is a lost connection to other
	// members.
	ErrTimeoutConnectionLost = fmt.Errorf("%w, possibly due to connection lost", ErrTimeout)
	// ErrTooLarge says that a request exceeds the size limit of the log.
	ErrTooLarge = errors.New("request is too large")
	// ErrCanceled says that the client canceled a write, which may still be applied.
	ErrCanceled = errors.New("request canceled")
	// ErrFilesGone says that the member's files were deleted or replaced. A write with this error
	// may still have been applied.
	ErrFilesGone = errors.New("the files of this member are gone; save a snapshot now, do not restart")
	// ErrNoLeader says that the cluster has no leader.
	ErrNoLeader = errors.New("no leader")
	// ErrApplyTimeout says that this member did not apply committed entries in time.
	ErrApplyTimeout = errors.New("applying takes too long")
	// ErrTransferTimeout says that the transfer of leadership did not finish before the request
	// ended.
	ErrTransferTimeout = errors.New("leader transfer took too long")
)

// MayBlock reports whether the code that handles the request of a context may block. It must not
// block on the reader of a connection, nor on a goroutine that answers many calls one after the
// other. The contexts of such requests have the method MustNotBlock.
func MayBlock(ctx context.Context) bool {
	_, must := ctx.(interface{ MustNotBlock() })
	return !must
}

// Proposal is a write whose result is passed to a callback.
type Proposal struct {
	// Request is proposed in the name of the user in its header. The member sets its ID. After that
	// it must not be changed.
	Request *etcdserverpb.InternalRaftRequest

	// Body is the request as the client encoded it. It may be zero.
	Body Body

	// Receiver receives the result.
	Receiver ResultReceiver

	// Deadline is the client's deadline, zero for none.
	Deadline time.Time
}

// Body is the protobuf encoding of a request, in Buffer[From:To]. The space around it is free, so
// that the body becomes an entry of the log without a copy; see state.EncodeEntry. The zero value
// stands for no body.
type Body struct {
	Buffer   []byte
	From, To int
}

// ResultReceiver receives the result of a write.
type ResultReceiver interface {
	// Done is called once, possibly before the proposal returns, and must not block. If err is set,
	// the result is unknown or there is none, and the member may still read the request. Otherwise
	// it does not read the request any more. batch, which may be nil, collects responses that are
	// sent together.
	Done(res Result, err error, batch *ResponseBatch)

	// IsCanceled reports whether the client has given up. It is called only before Done, and must
	// not block.
	IsCanceled() bool
}

// Result is the result of a request that was applied, or of a transaction that only reads. The type
// of Response depends on the kind of request; package state has these types. Response is nil if Err
// is set or if this kind has no response of its own.
type Result struct {
	// Err is set if the request was rejected.
	Err error

	// Index is the index of the request's entry in the log.
	Index uint64

	// Revision is the revision of the store, for the response header.
	Revision int64

	Response any
}

// WaitingRead is a linearizable read that waits without occupying a goroutine.
type WaitingRead interface {
	// Done is called once, when the read may be answered from the newest view or with an error, and
	// must not block. batch, which may be nil, collects responses that are sent together.
	Done(err error, batch *ResponseBatch)
	// Deadline returns the client's deadline, zero for none.
	Deadline() time.Time
}

// ResponseBatch batches the responses that one goroutine produces for many connections, so that
// each connection sends its responses in one write. The zero value is an empty batch. Only that
// goroutine may use it.
type ResponseBatch struct{ sends []func() }

// Add adds a function that the next Send calls. The transport adds one for each connection.
func (b *ResponseBatch) Add(send func()) { b.sends = append(b.sends, send) }

// Send sends all batched responses.
func (b *ResponseBatch) Send() {
	for i, send := range b.sends {
		send()
		b.sends[i] = nil
	}
	b.sends = b.sends[:0]
}

// Header identifies the answering member in a response.
type Header struct{ Cluster, Member, Term uint64 }

// MemberStatus is the status of a member for Maintenance.Status.
type MemberStatus struct {
	Version, StorageVersion string
	DiskBytes, LiveBytes    int64
	QuotaBytes              int64
	Leader                  uint64
	RaftIndex, RaftApplied  uint64
	IsLearner               bool
	DowngradeEnabled        bool
	DowngradeTarget         string

	// DiskProblems names the members whose disks are nearly full.
	DiskProblems []string

	// FilesGone says that files of this member were deleted or replaced.
	FilesGone bool
	// IsQuorumLostWithFiles says that no majority can commit, and that some member's files are
	// gone.
	IsQuorumLostWithFiles bool
}

// Stages holds the time that a request spent in each stage. A request passes the stages in this
// order; reads and writes each use some of them.
type Stages struct {
	Queue time.Duration // a write: until raft accepted the proposal
	Fsync time.Duration // until the entry was durable on this member
	Raft  time.Duration // a write: until the entry was committed; a read: until the index that it must see was applied
	Apply time.Duration // until the entry was applied, together with the others of its batch
	Read  time.Duration // reading the requested keys

	// Memory is how long the request waited for the memory of its response.
	Memory time.Duration

	// Compact is how long a physical compaction took to remove old revisions.
	Compact time.Duration
}

type stagesKey struct{}

// WithStages returns a context with new Stages, and these Stages.
func WithStages(ctx context.Context) (context.Context, *Stages) {
	s := &Stages{}
	return context.WithValue(ctx, stagesKey{}, s), s
}

// StagesOf returns the Stages of a request's context. The code that measures a stage sets its
// field, on the request's goroutine. For a context without Stages it returns new ones, which are
// discarded.
func StagesOf(ctx context.Context) *Stages {
	if s, ok := ctx.Value(stagesKey{}).(*Stages); ok {
		return s
	}
	return &Stages{}
}

// IsOpenEnd reports whether the end of a range is a single zero byte, which stands for the end of
// the key space.
func IsOpenEnd(end []byte) bool { return len(end) == 1 && end[0] == 0 }
