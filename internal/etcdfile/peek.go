package etcdfile

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"

	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/state/auth"
)

// Overview is the result of Peek. Its Contents have only the versions, the position in the raft
// log, the members and Size.
type Overview struct {
	Contents
	Accounts *auth.View
}

// Peek reads the database of an etcd member without taking its lock, so that member may be running.
// The error is ErrVersion if a member cannot start with this version of the database.
func Peek(ctx context.Context, path string) (_ *Overview, err error) {
	f, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer func() { err = wrapPath(path, errors.Join(err, f.Close())) }()

	// bbolt reuses the pages of a transaction only after a later one has written a meta page. So a
	// read is consistent if the meta pages have not changed meanwhile.
	for ctx.Err() == nil {
		before, err := readMetaPages(f)
		if err != nil {
			return nil, err
		}
		c, readErr := peekOnce(ctx, f, int64(len(before)/metaPages))
		after, err := readMetaPages(f)
		if err != nil {
			return nil, err
		}
		if bytes.Equal(before, after) {
			return c, readErr
		}
	}
	return nil, ctx.Err()
}

// maxPageSize is far above the page size of any machine.
const maxPageSize = 1 << 20

// readMetaPages returns the bytes of both meta pages.
func readMetaPages(r io.ReaderAt) ([]byte, error) {
	head := make([]byte, pageHeader+metaSize)
	if _, err := r.ReadAt(head, 0); err != nil && !errors.Is(err, io.EOF) {
		return nil, err
	}
	pageSize := int(binary.NativeEndian.Uint32(head[pageHeader+8:]))
	if pageSize < sectorSize || pageSize > maxPageSize {
		pageSize = os.Getpagesize() // the first page is damaged, but the second may be valid
	}

	pages := make([]byte, metaPages*pageSize)
	if _, err := r.ReadAt(pages, 0); err != nil && !errors.Is(err, io.EOF) {
		return nil, err
	}
	return pages, nil
}

// peekOnce is one attempt of Peek. A concurrent write can make the file look damaged.
func peekOnce(ctx context.Context, f *os.File, pageSize int64) (*Overview, error) {
	info, err := f.Stat()
	if err != nil {
		return nil, err
	}
	p := &pageChecker{r: f, size: info.Size(), pageSize: pageSize}
	root, _, used, err := p.readLayout()
	if err != nil {
		return nil, err
	}
	p.seen = make([]uint64, p.end/64+1)

	s, all := newScanner(ctx, used), allBuckets()
	var accounts engine.Batch
	s.fn = func(table byte, key, value []byte) error {
		if engineKey := engine.TableKey(table, key); auth.IsRecord(engineKey) {
			accounts.Put(engineKey, bytes.Clone(value))
		}
		return nil
	}
	wanted := []string{bucketMeta, "cluster", "members", "members_removed", "auth", "authRoles", "authUsers"}
	var kind bucket
	p.visit = visitor{
		bucket: func(name []byte) error {
			if !slices.Contains(wanted, string(name)) {
				return errSkipBucket
			}
			kind = all[slices.IndexFunc(all, func(b bucket) bool { return b.name == string(name) })]
			return nil
		},
		record: func(key, value []byte) error { return s.scanRecord(kind, key, value) },
	}
	const inRootBucket = true
	if err := p.checkTree(root, 0, inRootBucket, &keyOrder{}); err != nil {
		return nil, err
	}

	c := &s.contents
	if err := errors.Join(c.checkPosition(), c.checkFormatVersion(), c.CheckClusterVersion()); err != nil {
		return nil, err
	}
	users, err := auth.LoadRecords(accounts.Ops())
	if err != nil {
		return nil, fmt.Errorf("%w: %w", ErrDamaged, err)
	}
	return &Overview{*c, users}, nil
}
