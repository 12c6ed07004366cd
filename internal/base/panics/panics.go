// Package panics carries a panic from a helper goroutine to the handler of a request, so that it
// fails this request and does not end the process.
package panics

import (
	"errors"
	"fmt"
	"runtime/debug"
)

// Error is a panic that Catch has recovered.
type Error struct {
	Value any
	Stack []byte // of the goroutine that panicked
}

// Error implements error.
func (p *Error) Error() string { return fmt.Sprintf("panic: %v", p.Value) }

// Catch recovers a panic and stores it in err as an *Error. Every goroutine that works for a
// handler must defer it: the transport recovers panics of the handler's goroutine only, and any
// other panic ends the process.
func Catch(err *error) {
	if p := recover(); p != nil {
		*err = &Error{Value: p, Stack: debug.Stack()}
	}
}

// Resume panics again if err contains an *Error from Catch. The handler calls it, so that the
// request fails as if the handler itself had panicked.
func Resume(err error) {
	if p, ok := errors.AsType[*Error](err); ok {
		panic(p)
	}
}

// Unwrap returns the value of a recovered panic and the stack to log. For an *Error these are the
// original value and stack.
func Unwrap(recovered any) (value any, stack []byte) {
	if p, ok := recovered.(*Error); ok {
		return p.Value, p.Stack
	}
	return recovered, debug.Stack()
}
