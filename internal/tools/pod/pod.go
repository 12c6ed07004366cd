// Package pod has the rules that a member follows in a pod of the Helm chart. Helm, Argo CD and
// kubectl differ in the hooks that they run and in what a template can look up. So the pods enforce
// these rules themselves:
//
//   - A member that serves records that its cluster exists. Pods without data read this record, and
//     found no second cluster.
//   - A removed member joins again without its data, but only after a pause, and not in the pod in
//     which it has served. Its pod is usually about to be deleted, and would leave a voter behind
//     that does not answer.
//   - Before a pod stops, it removes the members of the pods that a scale-down deletes.
//   - A pod restores a point once, and never after the restored cluster has run.
//   - A pod refuses a volume that was written with the other setting for TLS, or that has a cluster
//     which another one has replaced.
package pod

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/url"
	"path/filepath"
	"strings"
	"time"

	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/base/files"
	"github.com/dolmen-io/dolmen/internal/config"
	"github.com/dolmen-io/dolmen/internal/datadir"
	"github.com/dolmen-io/dolmen/internal/server/start"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// Pod is the pod in which this process runs a member.
type Pod struct {
	cfg    *config.Config
	lg     *zap.Logger
	volume *volume

	// apiServer is the host and port of Kubernetes.
	apiServer string
	// accountDir has the token and the authority with which the pod reaches Kubernetes.
	accountDir string
}

// Member is the member that runs in a pod.
type Member interface {
	// Ready is closed when the member serves clients, and Done when it has stopped.
	Ready() <-chan struct{}
	Done() <-chan struct{}
	// Err is nil if the member was asked to stop, or was removed from its cluster.
	Err() error
	// RemoveNext tries to remove one of the members that leaves selects, which may be this one. It
	// returns membership.ErrShrunk if this member has nothing more to do.
	RemoveNext(ctx context.Context, leaves func(membership.Member) bool) error
}

// Prepare makes the pod's volume ready for the member that cfg describes:
//   - If the volume has the data of a removed member, Prepare moves it away after a pause, or
//     fails if --wal-dir is set. But if that member has served in this same pod, Prepare blocks
//     until ctx ends.
//   - If cfg names a point of a backup or a snapshot file, Prepare restores it once. It also sets
//     cfg.InitialClusterState to existing.
//   - If the data belongs to another cluster, or TLS was switched on or off since it was written,
//     Prepare returns an error.
//
// apiServer is the host and port of Kubernetes. After an error the caller must not use the Pod,
// even if it is not nil.
func Prepare(ctx context.Context, cfg *config.Config, lg *zap.Logger, apiServer string) (*Pod, error) {
	v, err := openVolume(cfg)
	if err != nil {
		return nil, err
	}
	p := &Pod{cfg: cfg, lg: lg, apiServer: apiServer, volume: v, accountDir: accountDir}

	if err := p.leaveRemovedMember(ctx); err != nil {
		return nil, err
	}
	if cfg.Pod.RestorePoint != "" {
		// A pod that is asked to restore a point must never found an empty cluster.
		cfg.InitialClusterState = config.ClusterExisting
		if err := p.restoreOnce(ctx); err != nil {
			return nil, fmt.Errorf("restore %s: %w", cfg.Pod.RestorePoint, err)
		}
	}

	if v.hasData() {
		return p, errors.Join(p.checkScheme(), p.checkCluster())
	}

	if cfg.InitialClusterState == config.ClusterExisting {
		lg.Info("this pod has no data, and does not bootstrap a cluster, because one has already existed",
			zap.String("advice", fmt.Sprintf("if all volumes are lost, set restore.point in the values to a new point "+
				"ID. To begin without data instead, remove backup.to and restore.point, and run `kubectl delete "+
				"configmap %s` and `kubectl delete pod --selector app=%s --wait=false`",
				recordName(p.release()), p.release())))
	}

	// The pods may now form a new cluster, and this member may restart while the ConfigMap still
	// names the old one (cfg.Pod.Cluster). checkCluster must accept the member's data then. So note
	// on the empty volume that any data it gets is newer than that cluster.
	if v.note.NewerThan == cfg.Pod.Cluster { // an earlier start has stored it
		return p, nil
	}
	return p, v.update(func(n *note) { n.NewerThan = cfg.Pod.Cluster })
}

// release returns the name of the release. A pod that writes no record takes it from its own name.
func (p *Pod) release() string {
	return cmp.Or(p.cfg.Pod.Release, strings.TrimSuffix(strings.TrimRight(p.cfg.Name, "0123456789"), "-"))
}

// checkCluster returns an error if the volume has missed a restore: it still has the data of the
// old cluster, while other pods have run the restored one. Several such volumes could form a
// majority and revive the old cluster.
//
// The record, a ConfigMap, names the cluster that the Helm release runs. Data of another cluster is
// accepted if it is newer than the record.
func (p *Pod) checkCluster() error {
	recorded := p.cfg.Pod.Cluster
	recordedDir, _, _ := strings.Cut(recorded, ":") // the form is DIRECTORY:ID
	if recordedDir != filepath.Base(p.volume.dir) {
		return nil // there is no record, or the operator has chosen another data directory since
	}
	if recorded == p.volume.note.NewerThan {
		return nil // the volume got its data when the record already named that cluster
	}

	id := p.volume.readCluster()
	if id == 0 { // the log is damaged, which the member reports when it starts
		return nil
	}
	if p.volume.nameCluster(id) == recorded {
		return nil
	}
	return fmt.Errorf("%w: the volume %s has the cluster %s, but other pods have run %s, as after a restore. "+
		"Either may have the newer data, so first look at the keys that the other pods serve. "+
		"To drop this volume's data and join them, "+
		"run `kubectl delete persistentvolumeclaim/%[2]s pod/%[5]s --wait=false`. "+
		"To keep it, remove their volumes and pods instead, and run `kubectl delete configmap %[6]s`",
		datadir.ErrMismatch, p.claim(), p.volume.nameCluster(id), recorded, p.cfg.Name, recordName(p.release()))
}

// leaveRemovedMember moves the data of a removed member away, so that the pod joins the cluster as
// a new member. If the log has its own directory (--wal-dir), it returns an error instead.
//
// If the removed member has served in this same pod, leaveRemovedMember blocks until ctx ends
// instead. Such a pod is usually about to be deleted. If it joined again, it would leave a voter
// behind that does not answer. Any other pod cannot tell whether a scale-up has created it or a
// scale-down is about to delete it, so it waits for the rest of config.ScaleDownTime.
func (p *Pod) leaveRemovedMember(ctx context.Context) error {
	switch note := p.volume.note; {
	case !note.Removed:
		return nil
	case note.ServedIn == p.cfg.Pod.UID:
		p.lg.Warn("the member of this pod was removed from the cluster, and the pod waits to be deleted",
			zap.String("advice", "to add the member again, run `kubectl delete pod "+p.cfg.Name+"`"))
		<-ctx.Done()
		return ctx.Err()
	case p.cfg.WALDir != "": // moveRemoved would not move a log outside the data directory
		return fmt.Errorf("the volume %s has the data of a removed member; delete the volume and the pod", p.claim())
	}

	sinceRemoval := max(0, time.Since(p.volume.note.RemovedAt)) // the clock of another node may be ahead
	if pause := config.ScaleDownTime - sinceRemoval; pause > 0 {
		p.lg.Info("the member of this pod was removed from the cluster; waiting before it joins again, "+
			"in case a scale-down deletes the pod", zap.Duration("pause", pause.Round(time.Second)))
		if !deadline.Sleep(ctx, pause) {
			return ctx.Err()
		}
	}

	p.lg.Info("moving the data of a removed member away, to join the cluster as a new member",
		zap.String("to", p.volume.removedDir()))
	return p.volume.moveRemoved()
}

// checkScheme returns an error if the volume was written with TLS and the flags have none, or the
// other way round. Members call each other at the URLs in their data, which have the old scheme. A
// single member is accepted if an older version of Dolmen may already have made the switch.
func (p *Pod) checkScheme() error {
	c, err := start.ReadCandidate(files.OS(), datadir.MemberDir(p.cfg.DataDir))
	if err != nil {
		return err
	}
	if c.Place.URL == "" { // a URL is stored only if the member has entered its cluster with --join
		return nil
	}

	storedURL, err := url.Parse(c.Place.URL)
	if err != nil {
		return err
	}
	if config.UsesTLS(*storedURL) == config.UsesTLS(p.cfg.Join[0]) { // a pod always has --join
		return nil
	}

	// TLS was switched on or off. That is refused even for a single member, because members that
	// join later would get its old URL.
	//
	// Older versions of Dolmen allowed the switch for a single member, and such a member must keep
	// running. Its note has no scheme, or the new one. So a single member is refused only if the
	// note has the scheme of storedURL, which shows that the switch is being made now.
	isSingleMember := len(p.cfg.Join) == 1
	lastServedWithOldScheme := p.volume.note.Scheme == storedURL.Scheme
	if isSingleMember && !lastServedWithOldScheme {
		return nil
	}
	return fmt.Errorf("%w: the volume %s has a member at %s, but TLS was switched on or off since. To keep the data, "+
		"set tls in the values as it was. To begin without it, uninstall the release and delete all its volumes",
		datadir.ErrMismatch, p.claim(), storedURL)
}

// claim returns the name of this pod's PersistentVolumeClaim.
func (p *Pod) claim() string { return "data-" + p.cfg.Name }

// Attend tracks the member, and returns when it has stopped. Once the member serves, Attend notes
// that on the volume, and writes the record: a ConfigMap which says that the cluster exists. If the
// cluster removes the member, Attend notes that on the volume too, for the next start. It returns
// an error only if that last write fails, and not if the member has failed.
//
// The caller must end ctx before it stops the member. Otherwise Attend mistakes the stop for a
// removal.
func (p *Pod) Attend(ctx context.Context, m Member) error {
	select {
	case <-m.Done():
	case <-m.Ready():
		err := p.volume.update(func(n *note) {
			n.ServedIn = p.cfg.Pod.UID
			n.Scheme = p.cfg.Join[0].Scheme
			// The record lists the restore points that were already used. Keep a copy on the
			// volume, so that they are not restored again if the record is deleted.
			n.Used = union(n.Used, p.recordedPoints())
		})
		if err != nil {
			p.lg.Warn("failed to record that the member serves in this pod", zap.Error(err))
		}
		p.keepRecord(ctx, m.Done())
		<-m.Done()
	}

	// A member stops because it has failed (Err is not nil), because the caller has stopped it (ctx
	// has ended), or else because it was removed.
	wasRemoved := ctx.Err() == nil && m.Err() == nil
	if !wasRemoved {
		return nil
	}
	return p.volume.update(func(n *note) { n.Removed, n.RemovedAt = true, time.Now() })
}
