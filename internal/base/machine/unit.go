package machine

import (
	"io/fs"
	"regexp"
)

// unitGroup matches the control group of a system service. It excludes the services of users and
// the containers within a service, whose groups are nested more deeply.
var unitGroup = regexp.MustCompile(`^\d+:(?:name=systemd)?:(?:/[^/]+\.slice)+/([^/]+)\.service$`)

// ReadUnit returns the name of the systemd service to which this process belongs, or "".
func ReadUnit(root fs.FS) string {
	for _, line := range readLines(root, "proc/self/cgroup") {
		if found := unitGroup.FindStringSubmatch(line); found != nil {
			return found[1]
		}
	}
	return ""
}
