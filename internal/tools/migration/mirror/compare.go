package mirror

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"math"
	"slices"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/dolmen-io/dolmen/internal/client/rpcerr"
)

const (
	// pageBytes limits the size of a page of keys in a response. A page of one key may be larger.
	pageBytes = 32 << 20
	// firstPage and maxPage limit the number of keys in a page. Pages grow while they are small,
	// because etcd walks all following keys for each page.
	firstPage, maxPage = 256, 10_000
)

// compareKeys compares the keys of both clusters at a revision, page by page, and returns how many
// keys it has compared. It reports its progress between pages. After maxPages pages it stops
// without an error, even if keys remain.
//
// Errors: ErrDiverged if only one cluster has a key or any field of a key differs, ErrCompacted if
// a cluster has compacted the revision.
func (m *mirror) compareKeys(ctx context.Context, revision int64, maxPages int) (keys int, err error) {
	defer func() { m.compared = 0 }() // later progress reports must not show this comparison

	pageKeys := int64(firstPage)
	pageStart := []byte{0} // the lowest possible key
	for range maxPages {
		oldPage, err := m.readPage(ctx, m.from, revision, pageStart, &pageKeys)
		if err != nil {
			return 0, fmt.Errorf("read the keys of the old cluster: %w", err)
		}
		newPage, err := m.readPage(ctx, m.to, revision, pageStart, &pageKeys)
		if err != nil {
			return 0, fmt.Errorf("read the keys of the new cluster: %w", err)
		}

		// Compare only as many keys as both pages have. Even with equal clusters the second page
		// can be shorter, because readPage may have lowered pageKeys for it.
		inBoth := min(len(oldPage.Kvs), len(newPage.Kvs))
		for i, kv := range oldPage.Kvs[:inBoth] {
			if !proto.Equal(kv, newPage.Kvs[i]) {
				return 0, differenceError(kv, newPage.Kvs[i])
			}
		}
		keys += inBoth

		// The comparison ends if neither cluster has more pages, or if one has no keys left. Pages
		// of different lengths then mean that one cluster has extra keys.
		areLastPages := !oldPage.More && !newPage.More
		isEitherEmpty := inBoth == 0
		if areLastPages || isEitherEmpty {
			if len(oldPage.Kvs) != len(newPage.Kvs) {
				return 0, divergedError("at revision %d it has %d keys from %q on, and the old one %d", revision,
					len(newPage.Kvs), pageStart, len(oldPage.Kvs))
			}
			return keys, nil
		}

		pageStart = nextKey(oldPage.Kvs[inBoth-1].GetKey())
		// A page that is far below pageBytes has room for twice as many keys.
		if proto.Size(newPage) < pageBytes/8 {
			pageKeys = min(2*pageKeys, maxPage)
		}

		m.compared = keys
		m.reportProgress()
	}
	return keys, nil
}

// differenceError describes how the key-value now of the new cluster differs from old, the
// key-value at its place in the old cluster.
func differenceError(old, now *mvccpb.KeyValue) error {
	if !bytes.Equal(old.GetKey(), now.GetKey()) {
		return divergedError("one has the key %q where the other has %q", old.GetKey(), now.GetKey())
	}
	return divergedError(
		"the key %q has mod revision %d, create revision %d, version %d and lease %x in the old one, and %d, %d, %d and %x in the new one, or the values differ",
		old.GetKey(), old.GetModRevision(), old.GetCreateRevision(), old.GetVersion(), old.GetLease(),
		now.GetModRevision(), now.GetCreateRevision(), now.GetVersion(), now.GetLease())
}

// readPage reads at most *pageKeys keys of a cluster at a revision, beginning at the key from. If
// the response exceeds pageBytes, it lowers *pageKeys for this page and the next ones. It returns
// ErrCompacted if the cluster has compacted the revision.
func (m *mirror) readPage(
	ctx context.Context, client *clientv3.Client, revision int64, from []byte, pageKeys *int64,
) (*pb.RangeResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, startTimeout)
	defer cancel()
	for {
		maxBytes := pageBytes
		if *pageKeys == 1 { // a single key cannot be split, so accept any size
			maxBytes = math.MaxInt32
		}
		res, err := clientv3.RetryKVClient(client).Range(ctx, &pb.RangeRequest{
			Key:      from,
			RangeEnd: []byte{0}, // no upper bound
			Revision: revision,
			Limit:    *pageKeys,
		}, grpc.MaxCallRecvMsgSize(maxBytes))

		switch {
		case errors.Is(rpctypes.Error(err), rpctypes.ErrCompacted):
			return nil, rpcerr.Final(fmt.Errorf("%w: revision %d", ErrCompacted, revision))
		case err != nil && rpcerr.IsTooLarge(err) && *pageKeys != 1:
			*pageKeys /= 2 // try again with a smaller page
		default:
			return res, err
		}
	}
}

// compareUsers warns of users and roles that differ between the clusters, and if authentication is
// on in only one of them. The new cluster has the users of the snapshot that it was restored from.
// The mirror does not copy later changes, because a watch does not report them and passwords cannot
// be read. A changed password goes unnoticed.
//
// With m.CutOver, compareUsers returns an error if authentication is on only in the old cluster.
func (m *mirror) compareUsers(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, startTimeout)
	defer cancel()
	inOld, err := describeAccounts(ctx, m.from)
	if err != nil {
		return fmt.Errorf("read the users of the old cluster: %w", err)
	}
	inNew, err := describeAccounts(ctx, m.to)
	if err != nil {
		return fmt.Errorf("read the users of the new cluster: %w", err)
	}

	if m.CutOver && inOld[authentication] == "on" && inNew[authentication] == "off" {
		return errors.New(
			"authentication is on in the old cluster and off in the new one, where every client would have all permissions: restore it from a snapshot of the old one, " +
				"which has the users, or create them there and run `dolmen ctl auth enable` at the new cluster")
	}

	for _, name := range slices.Sorted(maps.Keys(inOld)) {
		if inNew[name] != inOld[name] {
			m.OnWarning(fmt.Sprintf(
				"%s is %s in the old cluster and %s in the new one; change the new one with `dolmen ctl user`, `role` and `auth`",
				name, cmp.Or(inOld[name], "missing"), cmp.Or(inNew[name], "missing")))
		}
		delete(inNew, name)
	}

	// Only the entries that the old cluster lacks are left.
	for _, name := range slices.Sorted(maps.Keys(inNew)) {
		m.OnWarning(fmt.Sprintf("%s is not in the old cluster, and %s in the new one", name, inNew[name]))
	}
	return nil
}

// authentication is the entry in accounts that tells whether authentication is on.
const authentication = "authentication"

// describeAccounts describes the users and roles of a cluster in texts that are equal for equal
// accounts. The result maps "user NAME" to the user's roles, "role NAME" to the role's permissions,
// and the constant authentication to "on" or "off".
func describeAccounts(ctx context.Context, client *clientv3.Client) (map[string]string, error) {
	status, err := client.AuthStatus(ctx)
	if err != nil {
		return nil, err
	}
	all := map[string]string{authentication: "off"}
	if status.Enabled {
		all[authentication] = "on"
	}

	users, err := client.UserList(ctx)
	if err != nil {
		return nil, err
	}
	for _, name := range users.Users {
		user, err := client.UserGet(ctx, name)
		if err != nil {
			return nil, err
		}
		slices.Sort(user.Roles)
		all["user "+name] = "with the roles " + strings.Join(user.Roles, ", ")
	}

	roles, err := client.RoleList(ctx)
	if err != nil {
		return nil, err
	}
	for _, name := range roles.Roles {
		role, err := client.RoleGet(ctx, name)
		if err != nil {
			return nil, err
		}
		var permissions []string
		for _, p := range role.Perm {
			permissions = append(permissions, fmt.Sprintf("%s %q to %q", p.GetPermType(), p.GetKey(), p.GetRangeEnd()))
		}
		slices.Sort(permissions)
		all["role "+name] = "with the permissions " + strings.Join(permissions, ", ")
	}
	return all, nil
}
