// Package snapfile lets several members restore the same snapshot file. A point ID names the data
// of the file, and an Inbox accepts only complete copies with that data.
package snapfile

import (
	"context"
	"errors"
	"fmt"

	"github.com/dolmen-io/dolmen/internal/etcdfile"
)

// PointID is the point ID of a snapshot file. Hash and Revision identify its data. A restore raises
// the revision by Bump.
type PointID struct {
	Hash           uint32
	Revision, Bump int64
}

const pointFormat = "file-%08x.%d.%d"

func (p PointID) String() string { return fmt.Sprintf(pointFormat, p.Hash, p.Revision, p.Bump) }

// ParsePointID parses the result of PointID.String, and reports whether text has that form.
func ParsePointID(text string) (p PointID, ok bool) {
	// Sscanf ignores trailing text, so the ID must also print as it was given.
	_, err := fmt.Sscanf(text, pointFormat, &p.Hash, &p.Revision, &p.Bump)
	return p, err == nil && p.String() == text && p.Bump >= 0
}

// PointOf returns the ID of a file's data, without a bump.
func PointOf(c *etcdfile.Contents) PointID {
	// A compaction may have removed the records of the newest revision. So the revisions of the
	// scheduled and the finished compaction count too.
	return PointID{Hash: c.StateHash, Revision: max(c.Revision, c.Scheduled, c.Finished)}
}

// HasSameData reports whether two IDs differ at most in their bumps.
func (p PointID) HasSameData(other PointID) bool {
	return p.Hash == other.Hash && p.Revision == other.Revision
}

// FirstRevision returns the revision at which the restored cluster begins.
func (p PointID) FirstRevision() int64 { return p.Revision + p.Bump }

// Verify reads a whole file, and returns an error unless it is a complete snapshot with the data of
// point.
func Verify(ctx context.Context, path string, point PointID) (err error) {
	file, err := etcdfile.Open(ctx, path)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, file.Close()) }()

	if !file.HasTrailer() {
		return fmt.Errorf(`%w: it has no checksum at its end, so it is truncated or not from "snapshot save"`,
			etcdfile.ErrDamaged)
	}
	if err := file.VerifyTrailer(ctx, nil); err != nil {
		return err
	}

	contents, err := file.Scan(ctx, nil, nil)
	if err != nil {
		return err
	}
	if found := PointOf(contents); !found.HasSameData(point) {
		return fmt.Errorf("%s is the ID of a different snapshot: this file has the hash %08x and revision %d",
			point, found.Hash, found.Revision)
	}
	return nil
}
