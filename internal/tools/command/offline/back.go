package offline

import (
	"context"
	"errors"
	"fmt"
	"time"

	"go.etcd.io/etcd/api/v3/version"

	"github.com/dolmen-io/dolmen/internal/base/units"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/tools/command"
)

// ConvertToEtcd converts the data directory of a stopped Dolmen member to one from which etcd
// starts, and prints a description of the data.
func ConvertToEtcd(ctx context.Context, p *command.Process, at DataDirFlags, form command.Format) error {
	const existingEngine = ""
	o := datadir.OfflineOptions(at.data, at.wal, existingEngine)
	bar := p.ProgressBar()
	start := time.Now()
	c, err := datadir.ConvertToEtcd(ctx, o, datadir.ConvertOptions{Progress: bar.ProgressFunc()})
	bar.Clear()
	if err != nil {
		return err
	}

	converted := struct {
		contents
		NeededVersion string `json:"needs_etcd"`
		NeededQuota   int64  `json:"needs_quota_backend_bytes"`
	}{newContents(c.Contents), c.OldestEtcd(), c.NeededQuota}
	converted.DataDir, converted.Ahead = at.data, c.Ahead
	text := fmt.Sprintf("%s belongs to etcd again after %v: revision %d, %d keys, %d leases, %d users.\n",
		at.data, time.Since(start).Round(time.Millisecond), c.Revision, c.Keys, c.Leases, c.Users)
	if c.Ahead > 0 {
		text += fmt.Sprintf("The raft log holds up to %d more requests, which etcd applies when it starts.\n", c.Ahead)
		text += "etcd's --force-new-cluster could drop the last ones, even if they were acknowledged. " +
			"If you need that flag, first start Dolmen with it, and convert again.\n"
	}
	text += "Start etcd on it with the flags that it had.\n" + describeNeededEtcd(c.NeededVersion)
	text += fmt.Sprintf("etcd counts its whole file of %s against the quota. Before you start it, make sure that it has "+
		"--quota-backend-bytes=%d or more (the default is 2 GiB), or it may raise NOSPACE for the whole cluster.\n",
		units.FormatBytes(c.Size), c.NeededQuota)
	text += "etcd refuses Dolmen's own flags, such as --join and --cluster-key; see docs/rollback.md#back-in-place.\n"
	return form.Print(p.Stdout, converted, text)
}

// ConvertToEtcdIfNeeded is ConvertToEtcd, but also succeeds if the directory belongs to etcd. So an
// init container can run it before each start of etcd.
func ConvertToEtcdIfNeeded(ctx context.Context, p *command.Process, at DataDirFlags, form command.Format) error {
	err := ConvertToEtcd(ctx, p, at, form)
	if !errors.Is(err, datadir.ErrBelongsToEtcd) {
		return err
	}

	record := struct {
		DataDir   string `json:"data_dir"`
		Unchanged bool   `json:"unchanged"`
	}{at.data, true}
	return form.Print(p.Stdout, record, at.data+" already belongs to etcd. Nothing was changed.\n")
}

// describeNeededEtcd says which etcd starts on a directory that needs the given version. A cluster
// raises its version when its last old member has left, so that may not be the etcd that it had.
func describeNeededEtcd(neededVersion string) string {
	switch needed := version.Cluster(neededVersion); needed {
	case "":
		return "It needs etcd 3.5 or 3.6.\n"
	case "3.7":
		return "It needs etcd 3.7. For etcd 3.6, start Dolmen on it again, " +
			"run \"dolmen ctl downgrade enable 3.6\", and repeat this command.\n"
	default:
		return fmt.Sprintf("It needs etcd %s or newer.\n", needed)
	}
}
