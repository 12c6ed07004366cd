package reader

import (
	"context"
	"fmt"
	"io"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
	"github.com/dolmen-io/dolmen/internal/backup/storage"
)

// parallelCalls limits the concurrent calls to the target. No command makes so many.
const parallelCalls = 16

// Open opens the archive at a URL and reads its outline.
func Open(ctx context.Context, url string, o storage.Options, warnings io.Writer, call Call) (*Archive, error) {
	target, err := storage.Open(url, o)
	if err != nil {
		return nil, err
	}

	a := &Archive{Target: BoundTarget(target, warnings), Warnings: warnings, Notes: io.Discard, Call: call}
	if a.Catalog, err = archive.ReadOutline(ctx, a.Target); err != nil {
		return nil, err
	}
	return a, nil
}

// BoundTarget returns a target whose calls fail if the server does not answer for long. Some time
// before that, it writes to announcements that the command waits.
func BoundTarget(t archive.Target, announcements io.Writer) archive.Target {
	report := func() { fmt.Fprintf(announcements, "Waiting for %s: %v\n", t, storage.ErrSilent) }
	return storage.NewBounded(t, storage.NewCalls(parallelCalls, report))
}
