package online

import (
	"fmt"
	"os"

	"golang.org/x/sys/unix"
)

// keepInMemory returns the name of a file with the content. The file is on no disk, and ends with
// this process.
func keepInMemory(content []byte) (string, error) {
	fd, err := unix.MemfdCreate("dolmen", unix.MFD_CLOEXEC)
	if err != nil {
		return "", fmt.Errorf("create a file in memory: %w", err)
	}
	path := fmt.Sprintf("/proc/self/fd/%d", fd)
	return path, os.WriteFile(path, content, 0o600)
}

// keepsInMemory says whether keepInMemory works on this system.
const keepsInMemory = true
