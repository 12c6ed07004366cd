// Package errs adds to the standard library's package errors.
package errs

import (
	"errors"
	"slices"
)

// IsAny reports whether errors.Is is true for err and one of the targets.
func IsAny(err error, targets ...error) bool {
	return slices.ContainsFunc(targets, func(target error) bool { return errors.Is(err, target) })
}

// Reword returns an error that wraps err, and has its text after edit. It returns err itself if
// that is nil, or if the text stays the same.
func Reword(err error, edit func(string) string) error {
	if err != nil {
		if text := edit(err.Error()); text != err.Error() {
			return reworded{err, text}
		}
	}
	return err
}

type reworded struct {
	error
	text string
}

func (e reworded) Error() string { return e.text }

func (e reworded) Unwrap() error { return e.error }
