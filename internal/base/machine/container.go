package machine

import (
	"os"
	"slices"
)

// IsInContainer reports whether the process finds the marks of Docker, Podman, Kubernetes or a
// runtime that follows systemd's convention.
func IsInContainer() bool {
	exists := func(path string) bool {
		_, err := os.Stat(path)
		return err == nil
	}
	return slices.ContainsFunc([]string{"/.dockerenv", "/run/.containerenv"}, exists) ||
		os.Getenv("KUBERNETES_SERVICE_HOST") != "" || os.Getenv("container") != ""
}
