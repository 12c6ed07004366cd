package console

import (
	"context"
	"errors"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

// submissionLifetime is how long a session remembers the result of a form. A later repetition is no
// accident.
const submissionLifetime = time.Minute

// submission is a form that is being carried out, or has been.
type submission struct {
	form string
	done chan struct{}

	// These fields are set under submissions.mu, before done is closed.
	next  string
	err   error
	ended time.Time
}

// submissions gives a form that arrives twice, as after a double click, the result of its first
// arrival. The browser shows only the second response, which would otherwise report that nothing
// was written. The zero value is ready for use.
type submissions struct {
	mu     sync.Mutex
	recent []*submission // bounded by Server.bulkTurns, because each running one holds a turn

	late atomic.Pointer[lateKeys] // of the last form that has left keys alone
}

// submitOnce returns the result of submit, or that of an equal form that is running or has just
// succeeded.
func (s *submissions) submitOnce(ctx context.Context, form string, submit func() (string, error)) (string, error) {
	for {
		first, isNew := s.join(form)
		if isNew {
			s.run(first, submit)
			return first.next, first.err
		}
		select {
		case <-first.done:
		case <-ctx.Done():
			return "", ctx.Err()
		}
		// The browser cancels the first request, which then ends unless it has begun to write.
		if !errors.Is(first.err, context.Canceled) {
			return first.next, first.err
		}
	}
}

// join returns the submission of a form. If isNew is true, the caller must run it.
func (s *submissions) join(form string) (_ *submission, isNew bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.recent = slices.DeleteFunc(s.recent, func(old *submission) bool {
		// Another form may undo the old one, whose result is then no longer true.
		return !old.ended.IsZero() && (old.form != form || old.err != nil || time.Since(old.ended) > submissionLifetime)
	})
	if i := slices.IndexFunc(s.recent, func(old *submission) bool { return old.form == form }); i >= 0 {
		return s.recent[i], false
	}

	added := &submission{form: form, done: make(chan struct{})}
	s.recent = append(s.recent, added)
	return added, true
}

// run records the result of submit, and releases the repetitions also after a panic.
func (s *submissions) run(first *submission, submit func() (string, error)) {
	next, err := "", errors.New("the request has failed unexpectedly")
	defer func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		first.next, first.err, first.ended = next, err, time.Now()
		close(first.done)
	}()
	next, err = submit()
}

// forget makes the next form a new one, as it must be for another user.
func (s *submissions) forget() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.recent = nil
	s.late.Store(nil)
}
