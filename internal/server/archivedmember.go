package server

import (
	"context"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
	"github.com/dolmen-io/dolmen/internal/backup/writer"
	"github.com/dolmen-io/dolmen/internal/member/datacheck"
	"github.com/dolmen-io/dolmen/internal/snapshots"
	"github.com/dolmen-io/dolmen/internal/standby"
	"github.com/dolmen-io/dolmen/internal/state/membership"
	"github.com/dolmen-io/dolmen/internal/state/site"
)

// archivedMember implements writer.Member. It passes each call to the part that has its subject.
type archivedMember struct {
	*localCopy
	roster   membership.Roster
	requests *requests
	backups  *snapshots.Backup
	site     *standby.Site
	checks   *datacheck.Checks
}

// IsLeader implements writer.Member.
func (a *archivedMember) IsLeader() bool { return a.requests.role.IsLeader() }

// IsAlone implements writer.Member.
func (a *archivedMember) IsAlone() bool { return len(a.roster.Partners()) == 0 }

// IsCorrupt implements writer.Member.
func (a *archivedMember) IsCorrupt() bool { return a.isCorrupt() || a.isOutvoted.Load() }

// CheckData implements writer.Member.
func (a *archivedMember) CheckData(ctx context.Context) error { return a.checks.CheckBeforeBackup(ctx) }

// Site implements writer.Member.
func (a *archivedMember) Site() *site.Record { return a.storage.state.Site() }

// AwaitsFirstCopy implements writer.Member.
func (a *archivedMember) AwaitsFirstCopy() bool { return a.site.AwaitsFirstCopy() }

// AwaitCommitted implements writer.Member.
func (a *archivedMember) AwaitCommitted(ctx context.Context) error {
	return a.requests.reader.ReadIndex(ctx)
}

// AppendEntry implements writer.Member. It appends a request for the alarms, which changes nothing.
func (a *archivedMember) AppendEntry(ctx context.Context) error {
	return a.requests.proposer.Commit(ctx,
		&pb.InternalRaftRequest{Alarm: &pb.AlarmRequest{Action: pb.AlarmRequest_GET}})
}

// Snapshot implements writer.Member. It returns all data of the member for a full snapshot in the
// archive.
func (a *archivedMember) Snapshot(ctx context.Context) (*writer.Snapshot, error) {
	s, err := a.backups.OpenPositioned(ctx)
	if err != nil {
		return nil, err
	}
	return &writer.Snapshot{
		ReadCloser: s.ReadCloser,
		Index:      s.Applied.Index,
		Term:       s.Applied.Term,
		Revision:   s.Revision,
		Compacted:  s.Compacted,
	}, nil
}

// HashKV implements writer.Member. The result says for which entry and revision the checksum is.
func (a *archivedMember) HashKV(ctx context.Context) (archive.Check, error) {
	v := a.storage.state.AcquireView()
	defer v.Release()
	h, err := v.KV.HashCurrent(ctx)
	return archive.Check{Index: v.Applied.Index, Revision: h.Revision, Compacted: max(h.Compacted, 0), Hash: h.Sum}, err
}
