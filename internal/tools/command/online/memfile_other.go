//go:build !linux

package online

import "errors"

// keepInMemory fails. A temporary file is no substitute, because etcdctl's commands exit without
// removing it.
func keepInMemory([]byte) (string, error) {
	return "", errors.New("dolmen ctl can keep a certificate in memory only on Linux")
}

// keepsInMemory says whether keepInMemory works on this system.
const keepsInMemory = false
