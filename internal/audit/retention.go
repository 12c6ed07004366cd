package audit

import (
	"math"
	"os"
	"time"
)

// history describes the rotated files of a log.
type history struct {
	files int
	// since is the time of the first line in the oldest file.
	since time.Time
}

// readHistory returns the history of the files on disk. It is zero without f.Keep, which alone
// needs it.
func (f File) readHistory() history {
	if f.Keep <= 0 {
		return history{}
	}
	old := f.backups()
	if len(old) == 0 {
		return history{}
	}
	return history{files: len(old), since: old[len(old)-1].readFirstTime()}
}

// readFirstTime returns the time of the file's first line. If that cannot be read, it returns the
// time of the rotation, which is that of the last line.
func (b backup) readFirstTime() time.Time {
	file, err := os.Open(b.path)
	if err != nil {
		return b.rotated
	}
	defer func() { _ = file.Close() }()

	r, err := openSource(Source{Name: b.path, Reader: file})
	if err != nil || r.peek() == nil {
		return b.rotated
	}
	first, err := time.Parse(lineTime, r.peek().time)
	if err != nil {
		return b.rotated
	}
	return first
}

// backupsNeeded returns how many rotated files would hold the lines of f.Keep, if the log goes on
// growing as it did in h. It returns 0 if f.MaxBackups is enough.
func (f File) backupsNeeded(h history, now time.Time) int {
	if h.files == 0 || f.MaxBackups <= 0 {
		return 0
	}
	covered := max(now.Sub(h.since), time.Second) // the clock may have been set back
	needed := math.Ceil(float64(h.files) * f.Keep.Seconds() / covered.Seconds())
	if needed <= float64(f.MaxBackups) {
		return 0
	}
	return int(min(needed, math.MaxInt32))
}

// BackupsNeeded returns 0 while the log keeps its lines for File.Keep, and is expected to go on
// doing so. Otherwise it returns the File.MaxBackups that would be enough at the recent rate.
func (l *Log) BackupsNeeded() int {
	if l.Off() {
		return 0
	}
	h := l.history.Load()
	if h == nil {
		return 0
	}
	return l.cfg.File.backupsNeeded(*h, time.Now())
}
