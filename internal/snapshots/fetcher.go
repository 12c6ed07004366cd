package snapshots

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"io/fs"
	"os"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/bulk"
	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/peers"
)

// errBadFile means that a fetched file is damaged. It must not wrap engine.ErrCorrupt, which is
// about the data of this member.
var errBadFile = errors.New("it was damaged on its way")

// FetcherConfig configures a Fetcher.
type FetcherConfig struct {
	Logger *zap.Logger
	Client *peers.Client
	Dir    *datadir.Directory

	// Format and Verify are those of the engine's driver.
	Format string
	Verify engine.TableVerifier

	// Work counts the fetched bytes, see Reporter.
	Work *atomic.Int64
}

// Fetcher fetches the files of offers into the data directory.
type Fetcher struct {
	FetcherConfig

	// slot is a semaphore with capacity 1, because there is one directory for fetched files.
	slot chan struct{}

	// total is the size of the last offer. complete is that of its files which this member has, and
	// partial that of the file which is arriving.
	total, complete, partial atomic.Int64
}

// NewFetcher returns a Fetcher.
func NewFetcher(c FetcherConfig) *Fetcher {
	return &Fetcher{FetcherConfig: c, slot: make(chan struct{}, 1)}
}

// Acquire waits until no other caller uses the directory for fetched files. The caller may use it,
// and call Fetch, until it calls release.
func (f *Fetcher) Acquire(ctx context.Context) (release func(), err error) {
	select {
	case f.slot <- struct{}{}:
		return func() { <-f.slot }, nil
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

// Progress returns how many bytes of the last offer this member has, and its size.
func (f *Fetcher) Progress() (fetched, total int64) {
	return f.complete.Load() + f.partial.Load(), f.total.Load()
}

// Discard removes the fetched files. The caller must have called Acquire.
func (f *Fetcher) Discard() error {
	f.complete.Store(0)
	f.total.Store(0)
	return f.Dir.RemoveIncoming()
}

// EndOffer lets the sender release the files of an offer. After a failure, the offer expires.
func (f *Fetcher) EndOffer(ctx context.Context, urls []string, o *Offer) {
	_ = f.Client.WithTimeout(time.Second).Call(ctx, urls, peers.EndOfferPath, FileRequest{Token: o.Token}, nil)
}

// Fetch makes the directory hold exactly the files of an offer, verified and durable. It keeps the
// tables of an earlier attempt. urls must be those that the cluster has stored for the sender.
//
// admit gets the bytes that are still missing, before each file. Its error ends the fetch.
func (f *Fetcher) Fetch(ctx context.Context, urls []string, o *Offer, admit func(bytes int64) error) error {
	if err := f.checkOffer(o); err != nil {
		return err
	}
	begun := time.Now()
	missing, err := f.findMissing(o)
	if err != nil {
		return err
	}
	missingBytes := sumSizes(missing)
	if err := admit(missingBytes); err != nil {
		return err
	}

	err = errors.New("the member has no peer URL")
	for _, url := range urls {
		if missing, err = f.download(ctx, url, o.Token, missing, admit); err == nil {
			break
		}
	}
	if err != nil {
		return fmt.Errorf("fetch the files of another member: %w", err)
	}
	if err := f.Dir.Files.SyncDir(f.Dir.IncomingPath("")); err != nil {
		return err
	}

	f.Logger.Info("fetched the files of another member's engine", zap.Uint64("index", o.At.Index),
		zap.Int64("bytes", missingBytes), zap.Int64("of", f.total.Load()), zap.Duration("took", time.Since(begun)))
	return nil
}

// checkOffer returns an error unless this member can store and open the files of an offer.
func (f *Fetcher) checkOffer(o *Offer) error {
	if o.Format != f.Format || o.Origin == "" {
		return fmt.Errorf("%w: its files have the format %q, and this member opens %q", ErrRefused, o.Format, f.Format)
	}
	for _, file := range o.Files {
		isPlainName := fs.ValidPath(file.Name) && file.Name != "." && !strings.Contains(file.Name, "/")
		if !isPlainName || datadir.IsIncomingRecord(file.Name) || file.Size < 0 {
			return fmt.Errorf("%w: it has a file %.80q of %d bytes", ErrRefused, file.Name, file.Size)
		}
	}
	return nil
}

// findMissing removes the files that an offer does not need, and returns those that are missing.
// The oldest tables come first, because a later offer most probably has them too.
func (f *Fetcher) findMissing(o *Offer) ([]OfferedFile, error) {
	isTable := map[string]bool{}
	for _, file := range o.Files {
		isTable[file.Name] = file.IsTable
	}
	kept, err := f.Dir.PrepareIncoming(o.Origin, func(name string) bool { return isTable[name] })
	if err != nil {
		return nil, err
	}

	missing := slices.DeleteFunc(slices.Clone(o.Files), func(file OfferedFile) bool {
		return slices.Contains(kept, file.Name)
	})
	slices.SortFunc(missing, func(a, b OfferedFile) int { return cmp.Compare(a.Name, b.Name) })
	f.total.Store(sumSizes(o.Files))
	f.complete.Store(sumSizes(o.Files) - sumSizes(missing))
	return missing, nil
}

// download fetches files from one URL, and returns those that are still missing.
func (f *Fetcher) download(
	ctx context.Context, url, token string, missing []OfferedFile, admit func(int64) error,
) ([]OfferedFile, error) {
	request := FileRequest{Token: token}
	for _, file := range missing {
		request.Names = append(request.Names, file.Name)
	}

	err := f.Client.DownloadWith(ctx, url, peers.FetchFilesPath, request, func(body io.Reader) error {
		stream := &streamReader{from: body}
		w := &fileWriter{Fetcher: f, ctx: ctx, buffer: make([]byte, engine.StepBytes)}
		for ; len(missing) > 0; missing = missing[1:] {
			if err := admit(f.total.Load() - f.complete.Load()); err != nil {
				return err
			}
			if err := w.store(missing[0], stream); err != nil {
				return fmt.Errorf("file %s: %w", missing[0].Name, err)
			}
			f.complete.Add(missing[0].Size)
		}
		return nil
	})
	return missing, err
}

// fileWriter stores the files of one stream.
type fileWriter struct {
	*Fetcher
	ctx    context.Context
	buffer []byte
	pacer  bulk.Pacer
}

// store reads a file from the stream. The file gets its name only when it is verified and synced.
func (w *fileWriter) store(file OfferedFile, stream io.Reader) error {
	defer w.partial.Store(0)
	fsys, path := w.Dir.Files, w.Dir.IncomingPath(file.Name)
	out, err := fsys.OpenFile(path+".tmp", os.O_RDWR|os.O_CREATE|os.O_TRUNC, files.FileMode)
	if err != nil {
		return err
	}

	if err = w.fill(out, file, stream); err == nil {
		err = out.Sync()
	}
	if err = errors.Join(err, out.Close()); err != nil {
		return errors.Join(err, fsys.Remove(path+".tmp"))
	}
	return fsys.Rename(path+".tmp", path)
}

// fill copies a file from the stream to out, and verifies it.
func (w *fileWriter) fill(out files.File, file OfferedFile, stream io.Reader) error {
	var crc uint32
	for written := int64(0); written < file.Size; {
		step := w.buffer[:min(int64(len(w.buffer)), file.Size-written)]
		if _, err := io.ReadFull(stream, step); err != nil {
			return fmt.Errorf("the transfer has ended early: %w", err)
		}
		if !file.IsTable {
			crc = crc32.Update(crc, crc32.IEEETable, step)
		}
		if _, err := out.Write(step); err != nil {
			return err
		}
		written += int64(len(step))
		w.partial.Store(written)

		// A sync of the raft log then queues behind one step, and not behind a whole table.
		if err := files.WriteBackFile(out, written); err != nil {
			return err
		}
		if _, err := w.Write(step); err != nil {
			return err
		}
	}

	if !file.IsTable {
		if crc != file.CRC {
			return errBadFile
		}
		return nil
	}
	err := w.Verify(w.ctx, out, file.Size, w)
	if errors.Is(err, engine.ErrCorrupt) {
		return fmt.Errorf("%w: %v", errBadFile, err) //nolint:errorlint // see errBadFile
	}
	return err
}

// Write only counts bytes as work, and rests under a CPU quota.
func (w *fileWriter) Write(p []byte) (int, error) {
	w.Work.Add(int64(len(p)))
	return len(p), w.pacer.Add(w.ctx, len(p))
}
