package writer

import (
	"errors"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"
)

func (c *cluster) writeAlarm(action pb.AlarmRequest_AlarmAction, kind pb.AlarmType, named uint64) {
	c.writeData(1, raftpb.EntryNormal, func(index uint64) []byte {
		data, err := proto.Marshal(&pb.InternalRaftRequest{
			Header: &pb.RequestHeader{ID: index}, Alarm: &pb.AlarmRequest{Action: action, Alarm: kind, MemberID: named},
		})
		require.NoError(c.t, err)
		return data
	})
	c.pass(time.Minute)
}

// startTwo returns a cluster whose member 1 has written the only full snapshot.
func startTwo(t *testing.T) *cluster {
	c := newCluster(t)
	c.addMember(true)
	c.addMember(false)
	c.pass(time.Minute)
	c.requireArchived(1, 1)
	return c
}

// TestFullAfterAlarm: one new full snapshot follows the end of an alarm that concerns the last one.
func TestFullAfterAlarm(t *testing.T) {
	for name, test := range map[string]struct {
		kind                      pb.AlarmType
		named                     uint64
		leader, fulls, suspicions int
	}{
		"the writer":             {kind: pb.AlarmType_CORRUPT, named: 1, leader: 1, fulls: 2, suspicions: 2},
		"all members":            {kind: pb.AlarmType_CORRUPT, named: 0, leader: 0, fulls: 2, suspicions: 2},
		"the writer still leads": {kind: pb.AlarmType_CORRUPT, named: 1, leader: 0, fulls: 1, suspicions: 2},
		"another member":         {kind: pb.AlarmType_CORRUPT, named: 2, leader: 0, fulls: 1, suspicions: 2},
		"another alarm":          {kind: pb.AlarmType_NOSPACE, named: 1, leader: 1, fulls: 1},
	} {
		t.Run(name, func(t *testing.T) {
			c := startTwo(t)
			c.elect(test.leader)
			c.writeAlarm(pb.AlarmRequest_ACTIVATE, test.kind, test.named)
			c.requireArchived(1, 1)
			c.writeAlarm(pb.AlarmRequest_DEACTIVATE, test.kind, test.named)
			c.requireArchived(1, test.fulls)
			c.writeAlarm(pb.AlarmRequest_GET, test.kind, test.named)
			require.Len(t, c.requireArchived(1, test.fulls).Suspicions, test.suspicions)
		})
	}
}

// TestFullByNextLeader: a member learns from the archive of an alarm that another one has archived.
func TestFullByNextLeader(t *testing.T) {
	c := startTwo(t)
	c.writeAlarm(pb.AlarmRequest_DEACTIVATE, pb.AlarmType_CORRUPT, 1)
	c.elect(1)
	c.pass(time.Minute)
	require.EqualValues(t, 2, c.requireArchived(1, 2).Fulls[1].Member)
}

func TestFullAfterRemoval(t *testing.T) {
	c := startTwo(t)
	c.elect(1)
	c.removed = 1
	for range 2 {
		c.write(1)
		c.pass(time.Minute)
		require.EqualValues(t, 2, c.requireArchived(1, 2).Fulls[1].Member)
	}
}

// TestCorruptMember: it archives the alarm, but none of its data.
func TestCorruptMember(t *testing.T) {
	c := startTwo(t)
	m := c.members[0]
	m.corrupt = true
	c.writeAlarm(pb.AlarmRequest_ACTIVATE, pb.AlarmType_CORRUPT, m.id)
	c.pass(7 * time.Hour)
	l := c.requireArchived(1, 1)
	require.Len(t, l.Suspicions, 1)
	require.Len(t, l.Checks, 1)
	require.Equal(t, m.id, l.Segments[len(l.Segments)-1].Member)
	require.Contains(t, m.archiver.Status(c.now).FullError, "CORRUPT")
}

// TestRemovalAfterAlarm: a removal is noted only if an alarm has concerned that member.
func TestRemovalAfterAlarm(t *testing.T) {
	removal, err := proto.Marshal(&raftpb.ConfChange{
		Id: new(uint64(1)), Type: raftpb.ConfChangeRemoveNode.Enum(), NodeId: new(uint64(2)),
	})
	require.NoError(t, err)
	for named, want := range map[uint64]int{0: 2, 2: 2, 3: 1} {
		c := startTwo(t)
		c.writeAlarm(pb.AlarmRequest_DEACTIVATE, pb.AlarmType_CORRUPT, named)
		c.removed = 2
		c.writeData(1, raftpb.EntryConfChange, func(uint64) []byte { return removal })
		c.pass(time.Minute)
		require.Len(t, c.catalog().Timelines[0].Suspicions, want, "alarm for %d", named)
	}
}

// TestOutvotedMember: it archives no more data, and its last entry puts its earlier data in doubt.
func TestOutvotedMember(t *testing.T) {
	c := startTwo(t)
	m := c.members[0]
	m.dataErr = errors.New("outvoted")
	c.write(1)
	c.pass(7 * time.Hour)
	require.Len(t, c.requireArchived(1, 1).Checks, 1)
	require.Contains(t, m.archiver.Status(c.now).FullError, "outvoted")

	c.writeAlarm(pb.AlarmRequest_DEACTIVATE, pb.AlarmType_CORRUPT, m.id)
	c.elect(1)
	c.pass(2 * fullPause)
	l := c.requireArchived(1, 2)
	require.EqualValues(t, 2, l.Fulls[1].Member)
	require.Equal(t, m.id, l.Suspicions[0].Member)
}
