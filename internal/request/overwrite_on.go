//go:build overwrite

package request

import (
	"bytes"
	"reflect"
)

// overwrites says that released memory is overwritten.
const overwrites = true

// released is the content of strings and buffers after their release.
const released = "(released memory)"

// releasedNumber is the value of numbers after their release. It is negative in each signed type.
const releasedNumber uint64 = 0xdeadbeefdeadbeef

// OverwriteBuffer overwrites a buffer that was released, in a build with the tag overwrite; see
// Pool.
func OverwriteBuffer(b []byte) {
	for len(b) > 0 {
		b = b[copy(b, released):]
	}
}

// overwriteObject overwrites the object that v points to. It does not follow the object's
// references, because that memory may have other owners.
func overwriteObject(v any) { overwriteValue(reflect.ValueOf(v).Elem()) }

// overwriteValue fills v, and recursively its fields and array elements, with garbage or zeros. v
// is part of an object that was released to its pool, so code that still uses the object reads
// wrong values and fails its test. v must be settable.
func overwriteValue(v reflect.Value) {
	// Types of package sync stay intact. A goroutine that uses an overwritten lock after the
	// release would block for ever.
	if v.Type().PkgPath() == "sync" {
		return
	}

	number := releasedNumber // a variable, because the constant would overflow int64
	switch v.Kind() {
	case reflect.Struct:
		for i := range v.NumField() {
			field := v.Field(i)
			// NewAt makes unexported fields settable too.
			overwriteValue(reflect.NewAt(field.Type(), field.Addr().UnsafePointer()).Elem())
		}
	case reflect.Array:
		for i := range v.Len() {
			overwriteValue(v.Index(i))
		}
	case reflect.Int, reflect.Int8, reflect.Int16, reflect.Int32, reflect.Int64:
		v.SetInt(int64(number))
	case reflect.Uint, reflect.Uint8, reflect.Uint16, reflect.Uint32, reflect.Uint64, reflect.Uintptr:
		v.SetUint(number)
	case reflect.Bool:
		v.SetBool(!v.Bool())
	case reflect.String:
		v.SetString(released)
	case reflect.Slice:
		if v.Type().Elem().Kind() == reflect.Uint8 {
			v.SetBytes(bytes.Clone([]byte(released)))
			return
		}
		v.SetZero()
	default:
		v.SetZero()
	}
}
