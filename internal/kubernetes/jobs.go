package kubernetes

import (
	"slices"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
)

// job has the fields of a Job and of a CronJob.
type job struct {
	Spec struct {
		Suspend                 bool
		TTLSecondsAfterFinished *int64
	}
	Status struct {
		LastScheduleTime time.Time
		Conditions       []struct {
			Type, Status       string
			LastTransitionTime time.Time
		}
	}
}

// findEnd returns how and when a Job has ended: "Complete", "Failed", or "" if it has not.
func (j job) findEnd() (result string, at time.Time) {
	for _, c := range j.Status.Conditions {
		if c.Status == "True" && (c.Type == "Complete" || c.Type == "Failed") {
			return c.Type, c.LastTransitionTime
		}
	}
	return "", at
}

// takeLastState replaces the value of a Job by the last one before its deletion, so that it does
// not repeat its work. A CronJob only learns when it has last run.
//
// mark is the revision at which the deletion of the namespace began, or 0. That deletion makes a
// running Job fail, so a later version counts only if the Job is complete.
func (o *oldObject) takeLastState(versions []*mvccpb.KeyValue, mark int64, isJustBefore bool) {
	var last *mvccpb.KeyValue
	for _, kv := range versions {
		m := readMeta(kv.Value)
		isSame := kv.CreateRevision == o.created || !m.isOpaque && m.uid == o.uid
		if !isSame || m.isTerminating || m.isOpaque && isJustBefore ||
			kv.ModRevision <= max(o.modified, last.GetModRevision()) {
			continue
		}
		j, _ := readFields[job](kv.Value)
		isInTime := mark == 0 || kv.ModRevision < mark || kv.CreateRevision > mark
		if result, _ := j.findEnd(); isInTime || result == "Complete" {
			last = kv
		}
	}

	switch j, _ := readFields[job](last.GetValue()); {
	case last == nil:
	case o.resource == jobs:
		o.value, o.modified = last.Value, last.ModRevision
	case !j.Status.LastScheduleTime.IsZero() && !o.isOpaque:
		edit := setField(j.Status.LastScheduleTime, "status", "lastScheduleTime")
		if value, err := editObject(o.value, edit); err == nil {
			o.value = value
		}
	}
}

// isExpired reports whether a missing object is a Job that Kubernetes tidies up: after its TTL, or
// because its CronJob has newer ones.
func (p *planner) isExpired(o *oldObject) bool {
	if o.resource != jobs {
		return false
	}
	j, _ := readFields[job](o.value)
	ttl := j.Spec.TTLSecondsAfterFinished
	if p.Written[p.key(o.objectName)] > 0 { // another write could run it once more
		return ttl != nil || o.isOpaque ||
			slices.ContainsFunc(o.owners, func(ref ownerReference) bool { return ref.Kind == "CronJob" })
	}
	result, ended := j.findEnd()
	return ttl != nil && result != "" && !p.Now.Before(ended.Add(time.Duration(*ttl)*time.Second))
}

// noteRuns says if a Job or a CronJob will run because it comes back.
func (p *planner) noteRuns(o *oldObject) {
	j, _ := readFields[job](o.value)
	switch result, _ := j.findEnd(); {
	case j.Spec.Suspend || result != "":
	case o.resource == cronJobs:
		p.note(o.objectName, MissedRun, "")
	case o.isOpaque:
		p.note(o.objectName, MayRun, "")
	default:
		p.note(o.objectName, RunsAnew, "")
	}
}
