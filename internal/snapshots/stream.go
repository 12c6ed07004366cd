package snapshots

import (
	"context"
	"encoding/binary"
	"io"
	"slices"
	"time"

	"github.com/klauspost/compress/zstd"

	"github.com/dolmen-io/dolmen/internal/base/bulk"
	"github.com/dolmen-io/dolmen/internal/engine"
)

// The files of a fetch travel in one stream, which costs one round trip. It begins with plain
// frames. A frame of length 0 means that the rest is compressed:
//
//	| length, 4 B BE | bytes | ... | 0, 4 B | Zstandard frame |
//
// Compression takes more CPU time than all other work of a transfer. But tables of pods have
// several times the bytes of a packed snapshot. So the sender compresses once the link is slow.

const (
	frameHeaderBytes = 4

	// A link is slow if the sender has waited for it for slowLinkWait in all, and has sent less
	// than slowLinkRate, in bytes a second of that time.
	slowLinkWait = 250 * time.Millisecond
	slowLinkRate = 40 << 20

	// windowBytes is the history of the compressor. Each side needs about twice as much memory.
	windowBytes = 4 << 20
)

// streamWriter writes a stream of files. It rests between steps under a CPU quota.
type streamWriter struct {
	ctx    context.Context
	to     io.Writer
	now    func() time.Time
	onSent func()
	pacer  bulk.Pacer

	// sent and waited measure the link.
	sent   int64
	waited time.Duration

	compressor *zstd.Encoder // nil until the link is found to be slow
}

// Write implements io.Writer.
func (w *streamWriter) Write(p []byte) (int, error) {
	for step := range slices.Chunk(p, engine.StepBytes) {
		if err := w.writeStep(step); err != nil {
			return 0, err
		}
		w.onSent()
		if err := w.pacer.Add(w.ctx, len(step)); err != nil {
			return 0, err
		}
	}
	return len(p), nil
}

func (w *streamWriter) writeStep(p []byte) (err error) {
	isSlow := w.waited >= slowLinkWait && float64(w.sent) < slowLinkRate*w.waited.Seconds()
	if isSlow && w.compressor == nil {
		if err := w.writeFrame(nil); err != nil {
			return err
		}
		w.compressor, err = zstd.NewWriter(w.to, zstd.WithEncoderLevel(zstd.SpeedFastest),
			zstd.WithEncoderConcurrency(1), zstd.WithWindowSize(windowBytes))
		if err != nil {
			return err
		}
	}

	if w.compressor == nil {
		return w.writeFrame(p)
	}
	_, err = w.compressor.Write(p)
	return err
}

func (w *streamWriter) writeFrame(p []byte) error {
	begun := w.now()
	_, err := w.to.Write(binary.BigEndian.AppendUint32(nil, uint32(len(p))))
	if err == nil {
		_, err = w.to.Write(p)
	}
	w.sent += int64(len(p))
	w.waited += w.now().Sub(begun)
	return err
}

// Close writes the end of the stream.
func (w *streamWriter) Close() error {
	if w.compressor == nil {
		return nil
	}
	return w.compressor.Close()
}

// streamReader reads a stream of files. It has no goroutines, and needs no Close.
type streamReader struct {
	from io.Reader

	left         uint32    // of the current frame
	decompressor io.Reader // nil before the compressed part
}

// Read implements io.Reader.
func (r *streamReader) Read(p []byte) (int, error) {
	if r.left == 0 && r.decompressor == nil {
		if err := r.beginFrame(); err != nil {
			return 0, err
		}
	}
	if r.decompressor != nil {
		return r.decompressor.Read(p)
	}

	n, err := r.from.Read(p[:min(int64(len(p)), int64(r.left))])
	r.left -= uint32(n)
	return n, err
}

func (r *streamReader) beginFrame() error {
	var header [frameHeaderBytes]byte
	if _, err := io.ReadFull(r.from, header[:]); err != nil {
		return err
	}
	if r.left = binary.BigEndian.Uint32(header[:]); r.left > 0 {
		return nil
	}

	z, err := zstd.NewReader(r.from, zstd.WithDecoderConcurrency(1), zstd.WithDecoderMaxWindow(windowBytes))
	if err == nil {
		r.decompressor = z
	}
	return err
}
