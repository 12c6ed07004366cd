package peers

import (
	"context"
	"fmt"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/raft/v3/raftpb"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/consensus"
	"github.com/dolmen-io/dolmen/internal/member"
	"github.com/dolmen-io/dolmen/internal/state/lease"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

const (
	// These messages have the bodies of renewAllPath as their Context, and a random Index that pairs
	// them. The LogTerm of a msgRenew is the term of its sender's witness. Like
	// consensus.MsgBoundProp, they are ignored by etcd and older versions.
	msgRenew, msgRenewResp raftpb.MessageType = 101, 102

	// maxRenewMessages bounds both the msgRenew that wait and those that are being answered.
	maxRenewMessages = 64
)

// Renewer passes the renewals of leases to the leader, in one of two ways. A request works with any
// leader and does not wait behind entries, but may need a new connection. A message arrives whenever
// raft's do. A second renewal does no harm, so if the way that has worked last is slow, Renewer tries
// both.
type Renewer struct {
	client    *Client
	transport *Transport
	patience  time.Duration // before the second way begins

	prefersMessages atomic.Bool
	awaited         sync.Map // the channel for each msgRenewResp, by its Index
	received        chan *raftpb.Message
}

// NewRenewer returns a Renewer. It answers other members while Serve runs.
func NewRenewer(c *Client, t *Transport, patience time.Duration) *Renewer {
	return &Renewer{client: c, transport: t, patience: patience, received: make(chan *raftpb.Message, maxRenewMessages)}
}

// Renew is Client.Renew, but it returns only when the leader has answered or ctx ends.
func (r *Renewer) Renew(
	ctx context.Context, leader membership.Member, ids []int64, w consensus.Witness,
) (ttls []int64, err error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()

	var first sync.Once
	try := func(isByMessage bool) {
		way := r.renewByRequest
		if isByMessage {
			way = r.renewByMessage
		}
		result, failure := way(ctx, leader, ids, w)
		first.Do(func() {
			ttls, err = result, failure
			r.prefersMessages.Store(isByMessage && failure == nil)
			cancel()
		})
	}

	preferred := r.prefersMessages.Load()
	second := time.AfterFunc(r.patience, func() { try(!preferred) })
	defer second.Stop()
	try(preferred)
	return ttls, err
}

func (r *Renewer) renewByRequest(
	ctx context.Context, leader membership.Member, ids []int64, w consensus.Witness,
) ([]int64, error) {
	for {
		ttls, err := r.client.Renew(ctx, leader, ids, w)
		if member.IsAnswerOfLeader(err) || !deadline.Sleep(ctx, member.LeaderPoll) {
			return ttls, err
		}
	}
}

func (r *Renewer) renewByMessage(
	ctx context.Context, leader membership.Member, ids []int64, w consensus.Witness,
) ([]int64, error) {
	index, answer := rand.Uint64(), make(chan *raftpb.Message, 1)
	r.awaited.Store(index, answer)
	defer r.awaited.Delete(index)
	r.transport.Send([]*raftpb.Message{{
		Type: msgRenew.Enum(), From: &r.transport.cfg.MemberID, To: &leader.ID, Index: &index,
		LogTerm: &w.Term, Context: encodeNumbers(ids),
	}})

	select {
	case m := <-answer:
		if m.GetReject() {
			return nil, lease.ErrNotPrimary
		}
		return decodeTTLs(m.GetContext(), len(ids))
	case <-ctx.Done():
		return nil, fmt.Errorf("renew leases: %w", ctx.Err())
	}
}

// Receive takes a message if it is about renewals, and reports whether it was. It does not block.
func (r *Renewer) Receive(m *raftpb.Message) bool {
	switch m.GetType() {
	case msgRenew:
		if len(m.GetContext()) <= MaxRenewals*numberSize {
			select {
			case r.received <- m:
			default: // the sender retries
			}
		}
	case msgRenewResp:
		if answer, found := r.awaited.LoadAndDelete(m.GetIndex()); found {
			answer.(chan *raftpb.Message) <- m
		}
	default:
		return false
	}
	return true
}

// Serve answers the messages of other members with renew, as HandlerConfig.Renew, until ctx ends.
func (r *Renewer) Serve(ctx context.Context, renew RenewFunc) error {
	var answering sync.WaitGroup
	defer answering.Wait()
	slots := make(chan struct{}, maxRenewMessages)
	for {
		select {
		case <-ctx.Done():
			return nil
		case m := <-r.received:
			slots <- struct{}{}
			answering.Go(func() {
				defer func() { <-slots }()
				numbers, err := decodeNumbers(m.GetContext())
				if err == nil {
					numbers, err = renew(ctx, numbers, consensus.Witness{Member: m.GetFrom(), Term: m.GetLogTerm()})
				}
				r.transport.Send([]*raftpb.Message{{
					Type: msgRenewResp.Enum(), From: m.To, To: m.From, Index: m.Index,
					Reject: new(err != nil), Context: encodeNumbers(numbers),
				}})
			})
		}
	}
}
