package snapfile

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"regexp"
	"strings"

	"github.com/dolmen-io/dolmen/internal/base/files"
)

const (
	// namePrefix begins the names of all files of an Inbox. The Helm chart allows no underscore in
	// the name of a data directory, so both can share a volume.
	namePrefix = "received_"
	// partialSuffix ends the name of a file that is not verified yet.
	partialSuffix = ".tmp"
)

// ownName matches the names of complete and partial files.
var ownName = regexp.MustCompile(`^` + namePrefix + `([0-9a-f]{8}\.\d+\.db|\w+\` + partialSuffix + `)$`)

// ErrEmpty is returned by Inbox.Receive for an input without any bytes.
var ErrEmpty = errors.New("the input is empty")

var errSuperseded = errors.New("another transfer of a snapshot has replaced this one; only one pod needs the upload")

// Inbox keeps a snapshot file in a directory until it is restored, and leaves other files alone.
// Several processes may use it at once, because a file gets its name only after it is verified.
type Inbox struct{ Dir string }

// Path returns the path of the file with the data of point. It does not depend on the bump, so a
// fresh ID of the same snapshot needs no second transfer.
func (b Inbox) Path(point PointID) string {
	return filepath.Join(b.Dir, fmt.Sprintf("%s%08x.%d.db", namePrefix, point.Hash, point.Revision))
}

// Has reports whether the file of point has arrived.
func (b Inbox) Has(point PointID) bool { return files.Exists(files.OS(), b.Path(point)) }

// Receive durably stores a snapshot in place of any earlier one, and returns its size. If the input
// does not pass Verify, the earlier one stays.
//
// Receive first frees the space of interrupted transfers. So a transfer that still runs fails.
func (b Inbox) Receive(ctx context.Context, point PointID, from io.Reader) (size int64, err error) {
	if err := b.remove(isPartial); err != nil {
		return 0, fmt.Errorf("store the snapshot: %w", err)
	}
	partial, err := os.CreateTemp(b.Dir, namePrefix+"*"+partialSuffix)
	if err != nil {
		return 0, fmt.Errorf("store the snapshot: %w", err)
	}
	defer func() { err = errors.Join(err, os.RemoveAll(partial.Name())) }()

	size, err = io.Copy(partial, from)
	if err = errors.Join(err, partial.Sync(), partial.Close()); err != nil {
		return 0, fmt.Errorf("store the snapshot, after %d bytes: %w", size, err)
	}
	if size == 0 {
		return 0, ErrEmpty
	}
	if !files.Exists(files.OS(), partial.Name()) {
		return 0, errSuperseded
	}
	if err := Verify(ctx, partial.Name(), point); err != nil {
		return 0, fmt.Errorf("refused the %d bytes received: %w", size, err)
	}

	if err := files.RenameDurably(files.OS(), partial.Name(), b.Path(point)); err != nil {
		return 0, fmt.Errorf("store the snapshot: %w", err)
	}
	return size, b.KeepOnly(point)
}

// KeepOnly removes the complete files of other data than that of point.
func (b Inbox) KeepOnly(point PointID) error {
	return b.remove(func(path string) bool { return path != b.Path(point) && !isPartial(path) })
}

// Clear removes all files of the inbox.
func (b Inbox) Clear() error { return b.remove(func(string) bool { return true }) }

func isPartial(path string) bool { return strings.HasSuffix(path, partialSuffix) }

func (b Inbox) remove(matches func(path string) bool) error {
	entries, err := os.ReadDir(b.Dir)
	for _, e := range entries {
		if path := filepath.Join(b.Dir, e.Name()); ownName.MatchString(e.Name()) && matches(path) {
			err = errors.Join(err, os.RemoveAll(path))
		}
	}
	return err
}
