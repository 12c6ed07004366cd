package etcdapi

import (
	"context"
	"fmt"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/dolmen-io/dolmen/internal/protocol"
	"github.com/dolmen-io/dolmen/internal/request"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/state/site"
	"github.com/dolmen-io/dolmen/internal/watch"
)

// Site is the member's part in one of two sites. *standby.Site implements and documents it.
type Site interface {
	Call(ctx context.Context, method protocol.SiteMethod, request []byte) ([]byte, error)
	AwaitSource(ctx context.Context) error
	Watches() context.Context
}

// isSiteEvent reports whether a method of the service for sites is audited at every level. Only the
// polls count as reads.
func isSiteEvent(path string) bool {
	method, found := strings.CutPrefix(path, "/"+protocol.SiteService+"/")
	return found && protocol.SiteMethod(method) != protocol.SitePosition
}

// RegisterSite adds the service for sites to a server.
func (s *Services) RegisterSite(r grpc.ServiceRegistrar) {
	desc := &grpc.ServiceDesc{ServiceName: protocol.SiteService, HandlerType: (*any)(nil)}
	for _, method := range []protocol.SiteMethod{
		protocol.SitePosition, protocol.SiteAttach, protocol.SiteYield, protocol.SiteResume, protocol.SiteSupersede,
		protocol.SiteTakeOver, protocol.SiteCancel, protocol.SiteFollow, protocol.SiteFence, protocol.SiteForget,
	} {
		desc.Methods = append(desc.Methods, unaryMethod(desc, string(method),
			func(s *Services, ctx context.Context, req *wrapperspb.BytesValue) (any, error) {
				if err := s.authorizeAdmin(ctx); err != nil {
					return nil, err
				}
				answer, err := s.options.Site.Call(ctx, method, req.GetValue())
				return wrapperspb.Bytes(answer), err
			}))
	}
	r.RegisterService(desc, s)
}

// readKeys is readView for a read of keys. At a standby, a linearizable one also waits for the
// writes that the source has acknowledged.
func (s *Services) readKeys(ctx context.Context, linearizable bool) (*state.View, error) {
	v, err := s.readView(ctx, linearizable)
	if err != nil || v.Site.ServesAll() {
		return v, err
	}

	err = s.checkStandbyReader(ctx, v)
	if err == nil && !linearizable {
		return v, nil
	}
	v.Release()
	switch {
	case err != nil:
		return nil, err
	case !request.MayBlock(ctx):
		return nil, request.ErrWouldBlock
	}

	if err := s.options.Site.AwaitSource(ctx); err != nil {
		return nil, err
	}
	return s.readKeys(ctx, localRead)
}

// checkStandbyReader refuses a reader while the data or the permissions of a standby are not those
// of its source.
func (s *Services) checkStandbyReader(ctx context.Context, v *state.View) error {
	switch following := &v.Site.Following; {
	case following.IsClosed:
		return v.Site.CheckWritable()
	case following.NeedsCopy:
		return status.Errorf(codes.Unavailable, "dolmen: this standby is fetching a copy of %v", v.Site.Other)
	case !following.IsRootOnly:
		return nil
	}

	who, err := s.identifyCaller(ctx, v.Auth)
	if err != nil || v.Auth.IsAdmin(who.User) {
		return err
	}
	return site.RoleError(
		fmt.Sprintf("this standby serves only root until it has the current users of %v", v.Site.Other))
}

// admitStandbyReader is checkStandbyReader for a request that needs no view.
func (s *Services) admitStandbyReader(ctx context.Context) error {
	v, err := s.member.Read(ctx, localRead)
	if err != nil {
		return err
	}
	defer v.Release()
	return s.checkStandbyReader(ctx, v)
}

// errSiteChanged ends a watch stream. Clients then resume their watches, which are checked anew.
var errSiteChanged = status.Error(codes.Unavailable, "dolmen: the role or the data of this site has changed")

// admitWatchStream refuses a stream that this site must not serve. Otherwise it arranges for
// endStream to be called if that may have changed. The caller must call stop.
func (s *Services) admitWatchStream(ctx context.Context, endStream func(error)) (stop func() bool, err error) {
	watches := s.options.Site.Watches() // before the check, so that no change is missed
	v, err := s.member.Read(ctx, localRead)
	if err != nil {
		return nil, err
	}
	defer v.Release()

	if err := v.Site.CheckCurrent(); err != nil {
		return nil, err
	}
	if v.Site.Following.IsRootOnly {
		s.awaitToken(ctx)
	}
	if err := s.checkStandbyReader(ctx, v); err != nil {
		return nil, err
	}

	lineage := v.Site.Lineage
	return context.AfterFunc(watches, func() {
		if now, _ := s.readSite(ctx); now.Following.NeedsCopy || now.Lineage != lineage {
			endStream(errHistoryReplaced)
		} else {
			endStream(errSiteChanged)
		}
	}), nil
}

// errHistoryReplaced is errSiteChanged for watches that must not be resumed.
var errHistoryReplaced = fmt.Errorf("another history replaces the data: %w", errSiteChanged)

// readSite returns the record of the site, and the current revision. Both are zero if the member
// stops.
func (s *Services) readSite(ctx context.Context) (*site.Record, int64) {
	v, err := s.member.Read(ctx, localRead)
	if err != nil {
		return &site.Record{}, 0
	}
	defer v.Release()
	return v.Site, v.KV.CurrentRevision()
}

// endAsCompacted tells the client that all watches of a stream are compacted, so that it reads its
// keys again. The stream's responses must have ended.
func (s *Services) endAsCompacted(call pb.Watch_WatchServer, stream *watch.Stream) {
	ids := stream.IDs()
	stream.Close()
	_, current := s.readSite(call.Context())
	for _, id := range ids {
		if call.Send(&pb.WatchResponse{
			Header: s.responseHeader(noRevision), WatchId: id, Canceled: true, CompactRevision: current + 1,
		}) != nil {
			return // the client is gone
		}
	}
}
