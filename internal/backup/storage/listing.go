package storage

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/minio/minio-go/v7"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
)

// pageObjects is the number of objects on a full page of S3's listings.
const pageObjects = 1000

// List implements archive.Target. S3 sorts listings by name, but some servers do not: `rclone serve
// s3` 1.73 sorts them by time. Such a listing must be read to its end and sorted, which is too
// expensive as a rule, because callers often need only the first objects.
//
// So List holds back one page, on which a wrong order nearly always shows. If it shows only later,
// the error is archive.ErrUnsorted. In both cases all further listings are sorted here.
func (b *bucket) List(ctx context.Context, prefix, after string, fn func(archive.Object) error) error {
	var held []archive.Object
	last, passed := after, after // the names that the server has last sent, and that fn has last got
	pass := func() error {
		slices.SortFunc(held, func(x, y archive.Object) int { return cmp.Compare(x.Name, y.Name) })
		for _, o := range held {
			if o.Name == passed { // pages may overlap
				continue
			}
			passed = o.Name
			if err := fn(o); err != nil {
				return err
			}
		}
		held = held[:0]
		return nil
	}

	err := b.listAsSent(ctx, prefix, after, func(o archive.Object) error {
		if o.Name < last {
			b.unsorted.Store(true)
		}
		last = o.Name
		switch {
		case o.Name <= after: // the server ignores where the listing should begin
			return nil
		case o.Name < passed:
			return fmt.Errorf("list %s in %s: %w", prefix, b, archive.ErrUnsorted)
		}

		held = append(held, o)
		if len(held) < pageObjects || b.unsorted.Load() {
			return nil
		}
		return pass()
	})
	if err != nil {
		return err
	}
	return pass()
}

// isListed reports whether the server lists an object.
func (b *bucket) isListed(ctx context.Context, name string) (found bool, err error) {
	err = b.listAsSent(ctx, name, "", func(o archive.Object) error {
		found = found || o.Name == name
		return nil
	})
	return found, err
}

// listAsSent calls fn for the objects with a prefix, in the order of the server. The server may
// leave out the names up to after.
func (b *bucket) listAsSent(ctx context.Context, prefix, after string, fn func(archive.Object) error) error {
	o := minio.ListObjectsOptions{Prefix: b.prefix + prefix, Recursive: true}
	if after != "" {
		// If an object had this name, rclone would leave out all older objects, whatever their
		// names. The added character is in no name, and sorts before all characters of names.
		o.StartAfter = b.prefix + after + "!"
	}

	for object := range b.client.ListObjectsIter(ctx, b.name, o) {
		if object.Err != nil {
			return b.explain("list", prefix, object.Err)
		}
		noteProgress(ctx)

		if strings.HasSuffix(object.Key, "/") { // some servers list directories too
			continue
		}
		if !strings.HasPrefix(object.Key, o.Prefix) {
			return b.explain("list", prefix, answerError(fmt.Sprintf(
				"has the object %q, which was not asked for; check any cache before the server", object.Key)))
		}
		if err := fn(archive.Object{Name: strings.TrimPrefix(object.Key, b.prefix), Size: object.Size}); err != nil {
			return err
		}
	}

	// If ctx has ended, the listing may be incomplete.
	return ctx.Err()
}
