package storage

import (
	"context"
	"fmt"
	"io"
	"sync"
	"time"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
)

// progressKey is the key of the function in a context that noteProgress calls.
type progressKey struct{}

// withProgress returns a context for calls to a target. Any goroutine may call note while such a
// call advances. So a watchdog sees the work between two results, such as the pages of a listing
// that must be sorted.
func withProgress(ctx context.Context, note func()) context.Context {
	return context.WithValue(ctx, progressKey{}, func() {
		note()
		noteProgress(ctx)
	})
}

// noteProgress tells the watchdogs of a call that it has advanced.
func noteProgress(ctx context.Context) {
	if note, ok := ctx.Value(progressKey{}).(func()); ok && ctx.Err() == nil {
		note()
	}
}

// progressReader calls noteProgress with each read.
type progressReader struct {
	ctx context.Context
	io.Reader
}

// Read implements io.Reader.
func (r progressReader) Read(p []byte) (int, error) {
	noteProgress(r.ctx)
	return r.Reader.Read(p)
}

// WithSilenceLimit returns a context for listings of a BoundedTarget. It ends when the target has
// listed nothing for the time limit. A large archive takes long to list, so the total time has no
// limit.
func WithSilenceLimit(ctx context.Context, limit time.Duration) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithCancelCause(ctx)
	silent := time.AfterFunc(limit, func() { cancel(fmt.Errorf("no answer for %v", limit)) })
	return withProgress(ctx, func() { silent.Reset(limit) }), func() {
		cancel(nil)
		silent.Stop()
	}
}

const (
	// uploadSilence is how long an upload may stand still before CheckUpload reports it. Servers
	// take a while to join the parts of a large object.
	uploadSilence = 30 * time.Second

	// uploadTimeout is how long an upload may stand still before it is given up, besides the time
	// for its bytes. The S3 client makes all its attempts in this time.
	uploadTimeout = attempts * timeout
)

// errUploadStalled describes an upload that stands still.
var errUploadStalled = fmt.Errorf("%w: it neither takes more data nor confirms the upload", archive.ErrUnavailable)

// upload is the content of an object that is being stored. It measures how long the target stands
// still. The time that the source takes does not count.
type upload struct {
	source  io.Reader
	stalled *time.Timer // gives up the upload

	mu        sync.Mutex // guards the following fields
	bytes     int64      // read so far
	isReading bool
	advanced  time.Time
}

// Read implements io.Reader.
func (u *upload) Read(p []byte) (int, error) {
	u.mu.Lock()
	u.isReading = true
	u.stalled.Stop()
	u.mu.Unlock()

	n, err := u.source.Read(p)

	u.mu.Lock()
	defer u.mu.Unlock()
	u.isReading = false
	u.bytes += int64(n)
	u.renewLocked()
	return n, err
}

// renew records that the upload has advanced.
func (u *upload) renew() {
	u.mu.Lock()
	defer u.mu.Unlock()
	if !u.isReading {
		u.renewLocked()
	}
}

func (u *upload) renewLocked() {
	u.advanced = time.Now()
	// A file system may buffer all bytes, and send them only in the last sync.
	u.stalled.Reset(uploadTimeout + time.Duration(u.bytes/slowestUpload)*time.Second)
}

// isSilent reports whether the upload has stood still for uploadSilence.
func (u *upload) isSilent() bool {
	u.mu.Lock()
	defer u.mu.Unlock()
	return !u.isReading && time.Since(u.advanced) >= uploadSilence
}
