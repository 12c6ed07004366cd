package volume

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"sync"
	"time"

	"github.com/hanwen/go-fuse/v2/fuse"
	"golang.org/x/sys/unix"
)

const (
	// volumeBytes is the size of a volume. Only the blocks that were written take memory.
	volumeBytes = 8 << 30

	// operationBytes is the most that rented volumes count as one operation.
	operationBytes = 256 << 10

	// queueDepth is the number of operations that the device has in flight.
	queueDepth = 64

	// fileVariable names the file on which a process is to mount itself as a server.
	fileVariable = "VOLUME_FILE"
)

// ServeIfAsked does not return if New has started this process as a volume's server. A program that
// calls New must call it first.
func ServeIfAsked() {
	path := os.Getenv(fileVariable)
	if path == "" {
		return
	}
	if err := serve(path, os.Stdin, os.Stdout); err != nil {
		fmt.Fprintln(os.Stderr, "serve a volume:", err)
		os.Exit(1)
	}
	os.Exit(0)
}

// serve mounts a file at path. It reads Limits as JSON until their input ends, and confirms each.
//
// This process must never open the file, the loop device or the file system on it. If it were the
// last holder of one, its exit would wait for its own answers.
func serve(path string, limits io.Reader, confirmations io.Writer) error {
	data, err := unix.Mmap(-1, 0, volumeBytes, unix.PROT_READ|unix.PROT_WRITE,
		unix.MAP_PRIVATE|unix.MAP_ANONYMOUS|unix.MAP_NORESERVE)
	if err != nil {
		return fmt.Errorf("map its memory: %w", err)
	}
	f := &file{RawFileSystem: fuse.NewDefaultRawFileSystem(), data: data, began: time.Now()}
	server, err := fuse.NewServer(f, path, &fuse.MountOptions{
		Name: "volume", DirectMountStrict: true, MaxWrite: operationBytes, MaxBackground: 16 * queueDepth,
		ExtraCapabilities: fuse.CAP_ASYNC_DIO, // otherwise the loop device has one operation in flight
	})
	if err != nil {
		return fmt.Errorf("mount FUSE: %w", err)
	}
	go server.Serve() // it ends with the process

	input := json.NewDecoder(limits)
	for n := 1; ; n++ {
		var next Limits
		if err := input.Decode(&next); errors.Is(err, io.EOF) {
			return nil
		} else if err != nil {
			return err
		}
		f.mu.Lock()
		f.queue = queue{limits: next}
		f.mu.Unlock()
		fmt.Fprintln(confirmations, formatConfirmation(n))
	}
}

func formatConfirmation(n int) string { return fmt.Sprintf("limits %d apply", n) }

// file is a file system whose root is one file in memory.
type file struct {
	fuse.RawFileSystem
	data  []byte
	began time.Time

	mu    sync.Mutex
	queue queue
}

func (f *file) GetAttr(_ <-chan struct{}, _ *fuse.GetAttrIn, out *fuse.AttrOut) fuse.Status {
	out.Attr = fuse.Attr{Ino: fuse.FUSE_ROOT_ID, Size: volumeBytes, Mode: unix.S_IFREG | 0o600, Nlink: 1}
	out.SetTimeout(24 * time.Hour)
	return fuse.OK
}

func (f *file) Open(_ <-chan struct{}, _ *fuse.OpenIn, out *fuse.OpenOut) fuse.Status {
	out.OpenFlags = fuse.FOPEN_DIRECT_IO
	return fuse.OK
}

func (f *file) Read(_ <-chan struct{}, in *fuse.ReadIn, _ []byte) (fuse.ReadResult, fuse.Status) {
	f.sleepUntil(f.admit(int(in.Size)))
	return fuse.ReadResultData(f.data[in.Offset:][:in.Size]), fuse.OK
}

func (f *file) Write(_ <-chan struct{}, in *fuse.WriteIn, data []byte) (uint32, fuse.Status) {
	done := f.admit(len(data))
	n := copy(f.data[in.Offset:], data)
	f.sleepUntil(done)
	return uint32(n), fuse.OK
}

func (f *file) admit(bytes int) time.Duration {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.queue.admit(time.Since(f.began), bytes)
}

// sleepUntil blocks its thread, because Go's timers can be a millisecond late.
func (f *file) sleepUntil(done time.Duration) {
	for left := done - time.Since(f.began); left > 0; left = done - time.Since(f.began) {
		_ = unix.Nanosleep(new(unix.NsecToTimespec(left.Nanoseconds())), nil) // a signal only ends it early
	}
}
