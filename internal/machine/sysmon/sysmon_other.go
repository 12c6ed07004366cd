//go:build !linux || !(amd64 || arm64)

package sysmon

import "errors"

// Throttle returns errors.ErrUnsupported: the signal handler exists only for Linux on amd64 and arm64.
func Throttle() error { return errors.ErrUnsupported }
