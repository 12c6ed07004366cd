package reader

import (
	"fmt"
	"io"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
	"github.com/dolmen-io/dolmen/internal/backup/storage"
)

// parallelCalls limits the concurrent calls to the target. No command makes so many.
const parallelCalls = 16

// BoundTarget returns a target whose calls fail if the server does not answer for long. Some time
// before that, it writes to announcements that the command waits.
func BoundTarget(t archive.Target, announcements io.Writer) archive.Target {
	report := func() { fmt.Fprintf(announcements, "Waiting for %s: %v\n", t, storage.ErrSilent) }
	return storage.NewBounded(t, storage.NewCalls(parallelCalls, report))
}
