package compat

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

func (p *pair) createWatch(step Step, req *pb.WatchCreateRequest) error {
	stream := step.Stream
	resp, err := p.mustCallBoth(func(s *side) (proto.Message, error) {
		if s.logs[stream] == nil {
			log, err := openWatchLog(withToken(s.ctx, s.userTokens(), step.User), s.conn, step.User)
			if err != nil {
				return nil, err
			}
			s.logs[stream] = log
		}
		return s.logs[stream].create(req)
	})
	if err != nil {
		return err
	}
	created := resp.(*pb.WatchResponse)
	if created.Canceled {
		return nil
	}
	if req.StartRevision > 0 && req.StartRevision < p.compacted {
		return p.endCompacted(stream, created.WatchId)
	}
	if p.watches[stream] == nil {
		p.watches[stream] = map[int64]*liveWatch{}
	}
	p.watches[stream][created.WatchId] = &liveWatch{start: req.StartRevision}
	return nil
}

// endCompacted waits for the cancellation of a watch that starts below the compacted revision, and
// frees its id.
func (p *pair) endCompacted(stream string, id int64) error {
	for _, end := range []func(*watchLog) (*pb.WatchResponse, error){
		func(w *watchLog) (*pb.WatchResponse, error) { return w.awaitCanceled(id) },
		func(w *watchLog) (*pb.WatchResponse, error) { return w.cancel(id) },
	} {
		if _, err := p.mustCallBoth(func(s *side) (proto.Message, error) { return end(s.logs[stream]) }); err != nil {
			return err
		}
	}
	return nil
}

// cancelWatch cancels a watch if it exists. Servers do not respond to an unknown ID.
func (p *pair) cancelWatch(stream string, id int64) error {
	if p.watches[stream][id] == nil {
		return nil
	}
	settled, err := p.compareWatches(stream)
	if err != nil {
		return err
	}
	_, err = p.mustCallBoth(func(s *side) (proto.Message, error) { return s.logs[stream].cancel(id) })
	if err != nil {
		return err
	}
	delete(p.watches[stream], id)
	want, got := p.oracle.logs[stream].takeEvents(id), p.subject.logs[stream].takeEvents(id)
	if !settled {
		return nil // events may have been on their way
	}
	return compareEvents(stream, id, want, got)
}

// closeEndangeredStreams compares and closes the streams from which a request may take access away.
// Only in etcd would they go on.
func (p *pair) closeEndangeredStreams(req proto.Message) error {
	for _, stream := range slices.Sorted(maps.Keys(p.oracle.logs)) {
		if !mayTakeAccess(req, p.oracle.logs[stream].user) {
			continue
		}
		if _, err := p.compareWatches(stream); err != nil {
			return err
		}

		delete(p.watches, stream)
		for _, s := range []*side{p.oracle, p.subject} {
			s.logs[stream].close()
			delete(s.logs, stream)
		}
	}
	return nil
}

// mayTakeAccess reports whether a request can take access away from a stream of the user.
func mayTakeAccess(req proto.Message, user string) bool {
	switch r := req.(type) {
	case *pb.AuthEnableRequest:
		return true
	case *pb.AuthUserDeleteRequest, *pb.AuthUserChangePasswordRequest, *pb.AuthUserRevokeRoleRequest:
		return r.(interface{ GetName() string }).GetName() == user
	case *pb.AuthRoleDeleteRequest, *pb.AuthRoleRevokePermissionRequest, *pb.AuthRoleGrantPermissionRequest:
		return user != "root" // a grant can replace the permission to read
	}
	return false
}

func (p *pair) compareAllWatches() error {
	for _, stream := range slices.Sorted(maps.Keys(p.watches)) {
		if _, err := p.compareWatches(stream); err != nil {
			return err
		}
	}
	return nil
}

// compareWatches waits for the events of all watches of a stream and compares them. It returns
// false for a stream with a watch that starts at a future revision, which cannot report progress
// yet. compareWatches first writes a key, because a progress notification with the new revision
// cannot be an old one.
func (p *pair) compareWatches(stream string) (settled bool, err error) {
	watches := p.watches[stream]
	if len(watches) == 0 {
		return true, nil
	}
	for _, w := range watches {
		if w.start > p.current {
			return false, nil
		}
	}
	if err := p.withoutAlarms(func() error {
		mark := &pb.PutRequest{Key: []byte("settled")}
		resp, err := p.mustCallBoth(func(s *side) (proto.Message, error) { return s.callAsRoot(mark) })
		p.learnRevisions(mark, resp)
		return err
	}); err != nil {
		return false, err
	}
	_, err = p.mustCallBoth(func(s *side) (proto.Message, error) {
		return nil, s.logs[stream].awaitProgress(p.current)
	})
	if err != nil {
		return false, fmt.Errorf("stream %s with watches %v: %w", stream, slices.Sorted(maps.Keys(watches)), err)
	}
	for id := range watches {
		err := compareEvents(stream, id, p.oracle.logs[stream].takeEvents(id), p.subject.logs[stream].takeEvents(id))
		if err != nil {
			return false, err
		}
	}
	if w, g := p.oracle.replaceAliases(p.oracle.logs[stream].unexpectedCancel()),
		p.subject.replaceAliases(p.subject.logs[stream].unexpectedCancel()); w != g {
		return false, &difference{"cancellation on stream " + stream + ": " + w, g}
	}
	return true, nil
}

// withoutAlarms clears the alarms, which refuse writes, calls do, and raises them again.
func (p *pair) withoutAlarms(do func() error) error {
	if !p.alarmed {
		return do()
	}
	set := func(action pb.AlarmRequest_AlarmAction, alarms []*pb.AlarmMember) error {
		for _, a := range alarms {
			req := &pb.AlarmRequest{Action: action, MemberID: a.MemberID, Alarm: a.Alarm}
			if _, err := p.mustCallBoth(func(s *side) (proto.Message, error) { return s.callAsRoot(req) }); err != nil {
				return err
			}
		}
		return nil
	}
	resp, err := p.mustCallBoth(func(s *side) (proto.Message, error) { return s.callAsRoot(&pb.AlarmRequest{}) })
	if err != nil {
		return err
	}
	alarms := resp.(*pb.AlarmResponse).Alarms
	if err := set(pb.AlarmRequest_DEACTIVATE, alarms); err != nil {
		return err
	}
	if err := do(); err != nil {
		return err
	}
	p.alarmed = len(alarms) > 0
	return set(pb.AlarmRequest_ACTIVATE, alarms)
}

func compareEvents(stream string, id int64, want, got []string) error {
	if diff := diffLines(want, got); diff != "" {
		return &difference{
			want: fmt.Sprintf("watch %d on stream %s had %d events", id, stream, len(want)),
			got:  fmt.Sprintf("%d events:\n%s", len(got), strings.TrimRight(diff, "\n")),
		}
	}
	return nil
}
