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
