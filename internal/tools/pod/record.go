package pod

import (
	"context"
	"fmt"
	"net/http"
	"strings"
	"time"

	"go.uber.org/zap"

	"github.com/dolmen-io/dolmen/internal/config"
)

// The record is a ConfigMap, from which the chart gives variables to each new container. So a pod
// needs the API of Kubernetes only to write it, and its member starts and serves without the API.
// The headless service owns the record, which therefore ends with the release.

// The time between two attempts doubles up to maxRecordDelay. The first ones come soon, because a
// new role may be all that is missing.
const minRecordDelay, maxRecordDelay = 250 * time.Millisecond, time.Minute

// recordName returns the name of a release's record.
func recordName(release string) string { return release + "-founded" }

// recordedPoints returns the point IDs that the record had when this container started.
func (p *Pod) recordedPoints() []string {
	return strings.Fields(strings.ReplaceAll(p.cfg.Pod.Restored, ",", " "))
}

// keepRecord records in the release's ConfigMap that the cluster exists. It retries with backoff
// until it succeeds or the member stops, which closes done. It also gives up if an attempt fails
// after ctx has ended.
func (p *Pod) keepRecord(ctx context.Context, done <-chan struct{}) {
	if p.cfg.Pod.Release == "" { // this pod is configured to write no record
		return
	}

	name := zap.String("configmap", recordName(p.cfg.Pod.Release))
	for delay := minRecordDelay; ; delay = min(2*delay, maxRecordDelay) {
		err := p.writeRecord(ctx)
		if err == nil {
			p.lg.Info("recorded in Kubernetes that the cluster exists", name)
			return
		}
		if ctx.Err() != nil {
			return
		}
		p.lg.Warn("failed to record that the cluster exists, so pods that lose all volumes may found an empty one; "+
			"let the pod reach the API of Kubernetes", name, zap.Error(err))

		select {
		case <-time.After(delay):
		case <-done:
			return
		}
	}
}

// writeRecord writes to the release's ConfigMap that the cluster of the member exists, and which
// one it is. The ConfigMap also lists the backup points that must not be restored again.
// writeRecord adds those that only this volume knows.
func (p *Pod) writeRecord(ctx context.Context) error {
	cluster := p.volume.readCluster()
	if cluster == 0 {
		return fmt.Errorf("the log in %s does not name its cluster", p.volume.logDir)
	}

	// This pod knows the recorded points only as of its container's start. A write replaces the
	// whole list, and so drops any points that other pods have added since. Take that risk only if
	// this volume has a point to add.
	recorded := union(p.recordedPoints()) // without duplicates, so that the lengths can be compared
	points := union(recorded, p.volume.note.Points, p.volume.note.Used)
	addsPoints := len(points) > len(recorded)

	api, err := p.connect()
	if err != nil {
		return err
	}
	defer api.client.CloseIdleConnections()

	// The headless service owns the record, so that Kubernetes deletes both together.
	name, owner := recordName(p.cfg.Pod.Release), p.cfg.Pod.Release+"-peers"
	var service struct{ Metadata struct{ UID string } }
	if err := api.call(ctx, http.MethodGet, api.locate(coreAPI, "services/"+owner), nil, &service); err != nil {
		return err
	}
	owners := []object{{"apiVersion": "v1", "kind": "Service", "name": owner, "uid": service.Metadata.UID}}

	// Write the cluster before the points. A pod regards its data as restored if the record lists
	// the point and names the cluster of that data (see restore.plan). In the other order, the
	// record would briefly have the new point and the old cluster, so old data would pass the test.
	type configEntry struct{ manager, key, value string }
	entries := []configEntry{
		{"dolmen", "DOLMEN_INITIAL_CLUSTER_STATE", config.ClusterExisting},
		{"dolmen-cluster", "DOLMEN_POD_CLUSTER", p.volume.nameCluster(cluster)},
	}
	if addsPoints {
		entries = append(entries, configEntry{"dolmen-restore", "DOLMEN_POD_RESTORED", strings.Join(points, ",")})
	}

	// Each request is a server-side apply, which also creates the ConfigMap if it is missing. An
	// apply removes the keys that its field manager has set before and now omits. So each key has
	// its own manager. force=true overwrites a key even if another manager has set it.
	for _, entry := range entries {
		record := object{
			"apiVersion": "v1", "kind": "ConfigMap", "data": object{entry.key: entry.value},
			"metadata": object{"name": name, "ownerReferences": owners},
		}
		url := api.locate(coreAPI, "configmaps/"+name+"?force=true&fieldManager="+entry.manager)
		if err := api.call(ctx, http.MethodPatch, url, record, &struct{}{}); err != nil {
			return err
		}
	}
	return nil
}
