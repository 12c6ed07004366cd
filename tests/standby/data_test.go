//go:build outages

package standby

import (
	"context"
	"errors"
	"fmt"
	"hash/crc32"
	"math/rand/v2"
	"reflect"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/protocol"
)

// copyLine is what the leader of a standby logs when it begins a full copy.
const copyLine = "fetching a full copy of the source"

// contents is the data of a member, as clients see it.
type contents struct {
	Revision, Compacted int64
	Hash                uint32
	Keys                []string        // with all their fields
	Leases              map[int64]int64 // the granted TTLs
}

func describeKey(kv *mvccpb.KeyValue) string {
	return fmt.Sprintf("%s=%08x create=%d mod=%d version=%d lease=%x",
		kv.Key, crc32.ChecksumIEEE(kv.Value), kv.CreateRevision, kv.ModRevision, kv.Version, kv.Lease)
}

// readContents needs no contact with the other site.
func (m *member) readContents(ctx context.Context) (*contents, error) {
	client := m.client()
	all, err := client.Get(ctx, "", clientv3.WithPrefix(), clientv3.WithSerializable())
	if err != nil {
		return nil, err
	}
	hash, err := pb.NewMaintenanceClient(client.ActiveConnection()).HashKV(ctx, &pb.HashKVRequest{})
	if err != nil {
		return nil, err
	}
	c := &contents{
		Revision: all.Header.Revision, Compacted: max(hash.CompactRevision, 0), Hash: hash.Hash,
		Leases: map[int64]int64{},
	}
	for _, kv := range all.Kvs {
		c.Keys = append(c.Keys, describeKey(kv))
	}

	list, err := client.Leases(ctx)
	if err != nil {
		return nil, err
	}
	for _, l := range list.Leases {
		lease, err := client.TimeToLive(ctx, l.ID)
		if err != nil {
			return nil, err
		}
		c.Leases[int64(l.ID)] = lease.GrantedTTL
	}
	return c, nil
}

// contents returns the data of the leader.
func (c *cluster) contents() (data *contents) {
	c.w.t.Helper()
	leader := c.leader()
	c.w.await(leader.Name+" tells its data", func(ctx context.Context) (err error) {
		data, err = leader.readContents(ctx)
		return err
	})
	return data
}

// awaitEqual waits until the site follows, and each running member has the data of the source.
func (c *cluster) awaitEqual() {
	c.w.t.Helper()
	c.awaitFollowing()
	source := c.other().leader()
	for _, m := range c.running() {
		c.w.await(m.Name+" equals its source", func(ctx context.Context) error {
			want, err := source.readContents(ctx)
			if err != nil {
				return err
			}
			got, err := m.readContents(ctx)
			if err == nil && !reflect.DeepEqual(want, got) {
				err = fmt.Errorf("\n%s has %+v\n%s has %+v", source.Name, want, m.Name, got)
			}
			return err
		})
	}
}

// awaitBreak waits until a standby has given up its connections to the source. Until then, TCP
// would deliver the events of its watch after the break.
func (c *cluster) awaitBreak() {
	c.w.t.Helper()
	c.w.await(c.name+" notices the break", func(ctx context.Context) error {
		return c.leader().checkPage(ctx, func(p *protocol.SitePage) bool { return p.Standby.Error != "" })
	})
}

// write repeats a request until the site has accepted it. An election can fail any request.
func (c *cluster) write(request func(context.Context, *clientv3.Client) error) {
	c.w.t.Helper()
	c.w.await(c.name+" accepts a write", func(ctx context.Context) error {
		return request(ctx, c.running()[0].client())
	})
}

// commit commits a transaction, and returns the revision afterwards.
func (c *cluster) commit(ops ...clientv3.Op) (revision int64) {
	c.w.t.Helper()
	c.write(func(ctx context.Context, client *clientv3.Client) error {
		response, err := client.Txn(ctx).Then(ops...).Commit()
		if err == nil {
			revision = response.Header.Revision
		}
		return err
	})
	return revision
}

func (c *cluster) put(key, value string, options ...clientv3.OpOption) (revision int64) {
	c.w.t.Helper()
	return c.commit(clientv3.OpPut(key, value, options...))
}

func (c *cluster) grant(ttl int64) (id clientv3.LeaseID) {
	c.w.t.Helper()
	c.write(func(ctx context.Context, client *clientv3.Client) error {
		lease, err := client.Grant(ctx, ttl)
		if err == nil {
			id = lease.ID
		}
		return err
	})
	return id
}

func (c *cluster) compact(revision int64) {
	c.w.t.Helper()
	_, err := c.leader().client().Compact(c.w.t.Context(), revision, clientv3.WithCompactPhysical())
	require.NoError(c.w.t, err)
}

// churn makes about 30 revisions of all kinds, and returns the last one, which deletes keys. It
// leaves a lease with keys and one without.
func (c *cluster) churn() (revision int64) {
	c.w.t.Helper()
	c.grant(3000)
	kept, revoked := c.grant(3600), c.grant(1800)
	for range 8 {
		group := fmt.Sprintf("/data/%d/", rand.N(8))
		c.put(group+"plain", fmt.Sprint(rand.Int()))
		c.commit(
			clientv3.OpPut(group+"revoked", "v", clientv3.WithLease(revoked)),
			clientv3.OpPut(group+"kept", "", clientv3.WithLease(kept)),
			clientv3.OpDelete(group+"sub/", clientv3.WithPrefix()))
		c.commit(clientv3.OpTxn(
			[]clientv3.Cmp{clientv3.Compare(clientv3.Version(group+"plain"), "<", 3)},
			[]clientv3.Op{clientv3.OpPut(group+"sub/b", "v"), clientv3.OpPut(group+"sub/a", "v")},
			[]clientv3.Op{clientv3.OpDelete(group, clientv3.WithPrefix())}))
	}

	c.write(func(ctx context.Context, client *clientv3.Client) error {
		if _, err := client.Revoke(ctx, revoked); !errors.Is(err, rpctypes.ErrLeaseNotFound) {
			return err
		}
		return nil
	})
	c.commit(clientv3.OpPut("/last/a", "v"), clientv3.OpPut("/last/b", "v"))
	return c.commit(clientv3.OpDelete("/last/", clientv3.WithPrefix()))
}

// requireRefusal fails unless each running member refuses a put with a text.
func (c *cluster) requireRefusal(text string) {
	c.w.t.Helper()
	for _, m := range c.running() {
		_, err := m.client().Put(c.w.t.Context(), "refused", "v")
		require.ErrorContains(c.w.t, err, text, m.Name)
	}
}

// awaitKeyGone waits until a key does not exist.
func (c *cluster) awaitKeyGone(key string) {
	c.w.t.Helper()
	c.w.await(key+" is gone at "+c.name, func(ctx context.Context) error {
		found, err := c.running()[0].client().Get(ctx, key)
		if err == nil && found.Count > 0 {
			err = errors.New("it exists")
		}
		return err
	})
}
