package machine

import (
	"cmp"
	"strings"
	"testing"
	"testing/fstest"

	"github.com/stretchr/testify/require"
)

func TestFindMissingMount(t *testing.T) {
	const (
		root     = "20 1 8:1 / / rw - ext4 /dev/sda1 rw\n"
		share    = root + "30 20 0:50 / /mnt/backups rw - nfs4 nas:/b rw\n"
		writable = "31 20 8:1 /mnt/backups /mnt/backups rw - ext4 /dev/sda1 rw\n"
		entry    = "/dev/sda1 / ext4 defaults 0 1\nnas:/b\t/mnt/backups/ nfs nofail 0 0\r\n"
		unit     = "[Mount]\r\nWhat=nas:/b\r\nWhere = /mnt/backups\r\n"
		units    = "etc/systemd/system/"
	)
	links := strings.NewReplacer("/link", "/mnt/backups", "/mnt/backups/out", "/srv")
	for name, tt := range map[string]struct {
		dir, file, text, mounts string
		isMasked                bool
		want                    string
	}{
		"not mounted":     {text: entry, mounts: root, want: "/mnt/backups"},
		"the mount point": {dir: "/mnt/backups", text: entry, mounts: root, want: "/mnt/backups"},
		"mounted":         {text: entry, mounts: share},
		"unknown mounts":  {text: entry},
		"similar name":    {dir: "/mnt/backups2", text: entry, mounts: root},
		"comment":         {text: " #nas:/b /mnt/backups nfs", mounts: root},
		"space":           {dir: "/a b/c", text: `nas:/b /a\040b nfs`, mounts: root, want: "/a b"},
		"mounted below":   {text: "/dev/sdb /mnt ext4", mounts: share},
		"link to share":   {dir: "/link/prod", text: entry, mounts: root, want: "/mnt/backups"},
		"listed link":     {dir: "/link/prod", text: "nas:/b /link nfs", mounts: share},
		"link outwards":   {dir: "/mnt/backups/out", text: entry, mounts: share},

		"ReadWritePaths":          {text: entry, mounts: root + writable, want: "/mnt/backups"},
		"ReadWritePaths, mounted": {text: entry, mounts: share + writable},
		"bound to itself":         {text: "/mnt/backups /mnt/backups none bind", mounts: root + writable},
		"bound elsewhere":         {text: entry, mounts: root + "31 20 8:1 /srv /mnt/backups rw - ext4 /dev/sda1 rw"},
		"active automount":        {text: entry, mounts: root + "31 20 0:9 / /mnt/backups rw - autofs systemd-1 rw"},
		"subvolume": {
			text: "/dev/sda1 /mnt btrfs", mounts: root + "31 20 8:1 /mnt /mnt rw - btrfs /dev/sda1 rw,subvol=/mnt",
		},

		"unit":           {file: units + "mnt-backups.mount", text: unit, mounts: root, want: "/mnt/backups"},
		"automount unit": {file: units + "mnt-backups.automount", text: unit, mounts: root, want: "/mnt/backups"},
		"enabled unit":   {file: units + "a.wants/mnt-backups.mount", text: unit, mounts: root, want: "/mnt/backups"},
		"masked unit":    {file: units + "a.wants/mnt-backups.mount", text: unit, mounts: root, isMasked: true},
		"unused unit":    {file: "usr/lib/systemd/system/mnt-backups.mount", text: unit, mounts: root},
	} {
		t.Run(name, func(t *testing.T) {
			file := cmp.Or(tt.file, "etc/fstab")
			system := fstest.MapFS{file: {Data: []byte(tt.text)}, "proc/self/mountinfo": {Data: []byte(tt.mounts)}}
			if tt.isMasked {
				system[units+"mnt-backups.mount"] = &fstest.MapFile{}
			}
			missing, found := FindMissingMount(system, cmp.Or(tt.dir, "/mnt/backups/prod"), links.Replace)
			require.Equal(t, tt.want != "", found)
			if found {
				require.Equal(t, ListedMount{At: tt.want, File: "/" + file}, missing)
			}
		})
	}
}
