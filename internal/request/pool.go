package request

import "sync"

// Pool recycles objects between requests. The zero value is empty. The garbage collector frees
// objects that are not released, so an object that may still have a reader need not be released.
//
// In a build with the tag overwrite, released memory is overwritten and not used again. A late
// reader then finds impossible values or nil pointers, and the race detector reports it:
//
//	go test -race -tags overwrite ./...
type Pool[T any] struct{ free sync.Pool }

// Acquire returns an object with its zero value.
func (p *Pool[T]) Acquire() *T {
	if v, ok := p.free.Get().(*T); ok {
		return v
	}
	return new(T)
}

// Release returns an object to the pool. The object must not be used afterwards.
func (p *Pool[T]) Release(v *T) {
	if overwrites {
		overwriteObject(v)
		return
	}
	var zero T
	*v = zero
	p.free.Put(v)
}

// maxRecycled is the largest capacity that Recycle keeps: as many requests as a busy member has in
// flight.
const maxRecycled = 4096

// Recycle clears a list with one element for each request of a turn, and returns its memory for the
// next turn. It returns nil for a very large list, and in a build with the tag overwrite.
func Recycle[T any](list []T) []T {
	clear(list)
	if overwrites || cap(list) > maxRecycled {
		return nil
	}
	return list[:0]
}
