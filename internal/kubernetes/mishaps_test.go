package kubernetes

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/mvccpb"
)

func (tr *trial) survey() {
	require.NoError(tr.t, tr.recovery.Survey(func(prefix string, fn func(*mvccpb.KeyValue) bool) error {
		for _, path := range slices.Sorted(maps.Keys(tr.now)) {
			kv := &mvccpb.KeyValue{
				Key: []byte(DefaultRegistry + path), Value: []byte(tr.now[path]), CreateRevision: 9, ModRevision: 9,
			}
			if tr.old[path] != "" {
				kv.CreateRevision = 0
			}
			if tr.old[path] == tr.now[path] {
				kv.ModRevision = 0
			}
			if strings.HasPrefix(string(kv.Key), prefix) && !fn(kv) {
				break
			}
		}
		return nil
	}))
}

// listCommands returns the commands of some advice, one in each line.
func listCommands(all []Advice) string {
	var lines []string
	for _, a := range all {
		for _, c := range a.Commands {
			lines = append(lines, strings.Join(c, " "))
		}
	}
	return strings.Join(lines, "\n")
}

func storedJob(spec, result string) string {
	return stored("j", "", fmt.Sprintf(`,"spec":{%s},"status":{"conditions":[{"type":%q,"status":"True",`+
		`"lastTransitionTime":"1970-01-01T00:00:30Z"}]}`, spec, result))
}

// TestMishaps has the plans for a present that has moved on since the deletion.
func TestMishaps(t *testing.T) {
	const (
		newKey, kms  = "k8s:enc:aescbc:v1:new:\x01", "k8s:enc:kms:v2:cloud:\x12\x01"
		widget       = `{"apiVersion":"a.io/v1","kind":"W","metadata":{"uid":"w"}}`
		record       = "secrets/n/" + recordPrefix + "app.v"
		undo, delPod = "undo --namespace=n --to=7", "kubectl delete pod/p -n n --wait=false"
	)
	crd := func(spec string) string {
		return stored("crd", "", `,"spec":{`+spec+`},"status":{"storedVersions":["v1"]}`)
	}
	onlyV2 := store{definitionPath: crd(`"versions":[{"name":"v2"}]`)}
	database := namespace.with(store{claimPath: boundClaim, volumePath: storedVolume("Retain", "Bound", "c")})
	markedClaim := stored("c", terminating, `,"spec":{"volumeName":"v"}`)
	newClaim := store{
		claimPath:      stored("new", "", `,"spec":{"volumeName":"w"}`),
		volumes + "/w": storedVolume("Delete", "Bound", "new"),
		volumePath:     storedVolume("Retain", "Released", "c"),
		"pods/n/p":     stored("p", "", `,"spec":{"volumes":[{"persistentVolumeClaim":{"claimName":"c"}}]}`),
	}
	settings := func(uid, color string) store { return store{"configmaps/n/c": stored(uid, "", `,"data":"`+color+`"`)} }
	node := func(uid string) string { return stored(uid, "", `,"spec":{"podCIDR":"10.0.0.0/24"}`) }

	for name, c := range map[string]struct {
		selected       string
		old, now       store
		isOverruled    bool
		writes         string
		skipped, notes []Reason
		commands       []string // parts of the advice, in their order
	}{
		"a retired key": {
			old: store{"secrets/n/s": encrypted}, now: store{"secrets/x/s": newKey},
			skipped: []Reason{KeyRetired}, commands: []string{undo + " --include-unreadable"},
		},
		"a retired key, overruled": {
			old: store{"secrets/n/s": encrypted}, now: store{"secrets/x/s": newKey}, isOverruled: true,
			writes: "secrets/n/s", commands: []string{"ctl del /registry/secrets/n/s"},
		},
		"a key during its rotation": {
			old: store{"secrets/n/s": encrypted, "secrets/x/b": encrypted},
			now: store{"secrets/x/a": newKey, "secrets/x/b": encrypted}, writes: "secrets/n/s",
		},
		"a key that another kind has retired": {
			old: store{"secrets/n/s": encrypted, "configmaps/n/c": encrypted}, now: store{"configmaps/x/c": newKey},
			skipped: []Reason{KeyRetired, KeyRetired}, commands: []string{undo},
		},
		"a key of which nothing is known": {
			old: store{"secrets/n/s": encrypted}, writes: "secrets/n/s", commands: []string{"kubectl get", "ctl del"},
		},
		"a new secret under the old name": {
			old:     store{"secrets/n/s": encrypted, "secrets/x/s": encrypted},
			now:     store{"secrets/x/s": encrypted + "x", serverLeases + "/10.0.0.1": plain("")},
			skipped: []Reason{KeyUnproven}, commands: []string{undo + " --include-unreadable"},
		},
		"an unknown key after a restart": {
			old: store{"secrets/n/s": encrypted}, now: store{serverLeases + "/10.0.0.1": plain("")},
			skipped: []Reason{KeyUnproven}, commands: []string{undo + " --include-unreadable"},
		},
		"a retired key of a KMS": {
			old: store{"secrets/n/s": kms + "a"}, now: store{"secrets/x/s": kms + "b"},
			skipped: []Reason{KeyRetired}, commands: []string{undo},
		},
		"encryption was turned on": {
			old: store{"secrets/n/s": plain("s")}, now: store{"secrets/x/s": newKey},
			skipped: []Reason{NotEncrypted}, commands: []string{undo},
		},
		"a removed version": {
			old: store{definitionPath: crd(""), "a.io/ws/n/w": widget}, now: onlyV2,
			skipped: []Reason{VersionMissing}, commands: []string{undo},
		},
		"a removed version of an encrypted instance": {
			old: store{definitionPath: crd(""), "a.io/ws/n/w": encrypted}, now: onlyV2,
			skipped: []Reason{VersionMissing}, commands: []string{undo},
		},
		"another scope": {
			old:     store{definitionPath: crd(""), "a.io/ws/n/w": widget},
			now:     store{definitionPath: crd(`"scope":"Cluster"`)},
			skipped: []Reason{DefinitionChanged}, commands: []string{undo},
		},

		"a claim in use": {
			selected: "n||pvc/c", old: database, now: database.with(store{claimPath: markedClaim}),
			writes: claimPath, notes: []Reason{Cancelled},
		},
		"a replaced claim": {
			selected: "n||pvc/c", old: database, now: database.with(newClaim),
			skipped: []Reason{NewClaim}, notes: []Reason{VolumeLeft},
			commands: []string{
				"patch persistentvolume/w", `"uid":null`, "delete persistentvolumeclaim/c", delPod, "--to=7", "wait",
			},
		},
		"a new claim on the old volume": {
			old: database, now: database.with(store{
				claimPath:  stored("new", "", `,"spec":{"volumeName":"v"}`),
				volumePath: storedVolume("Retain", "Bound", "new"),
			}),
			notes: []Reason{Attached},
		},
		"a volume that waits for its claim": {
			old: database, now: namespace.with(store{volumePath: storedVolume("Retain", "Available", "")}),
			writes: volumePath + " " + claimPath,
		},
		"a claim that was deleted just before": {
			old:    namespace.with(store{claimPath: markedClaim}),
			now:    store{volumePath: storedVolume("Delete", "Bound", "c")},
			writes: volumePath + " namespaces/n", notes: []Reason{VolumeLeft, Protected},
		},

		"a second life": {
			old: database.with(settings("c", "red")), now: newClaim.with(store{"namespaces/n": plain("new")}),
			skipped: []Reason{NewNamespace}, notes: []Reason{VolumeLeft},
			commands: []string{"patch persistentvolume/w", "delete namespace/n", undo},
		},
		"an empty second life": {
			old:    namespace.with(settings("c", "red")),
			now:    store{"namespaces/n": plain("new"), "serviceaccounts/n/default": plain("a")},
			writes: "configmaps/n/c", notes: []Reason{Replaced},
		},
		"a release that was installed anew": {
			old: store{record + "5": plain("5")}, now: store{record + "1": plain("1")},
			skipped: []Reason{NewRelease}, commands: []string{"helm uninstall app -n n", undo},
		},
		"a changed object": {
			selected: "n||cm/c", old: settings("c", "red"), now: settings("c", "blue"),
			skipped: []Reason{Differs}, commands: []string{"undo /registry/configmaps/n/c --to=7"},
		},
		"a changed status": {
			selected: "n||cm/c", old: store{"configmaps/n/c": plain("c")},
			now: store{"configmaps/n/c": stored("c", `,"generation":2`, `,"status":1`)},
		},
		"a changed object in a namespace": {
			old: settings("c", "red"), now: settings("c", "blue"),
			notes: []Reason{Differs}, commands: []string{"--to=7"},
		},
		"no rewind to a retired key": {
			selected: "n||secret/s", old: store{"secrets/n/s": encrypted}, now: store{"secrets/n/s": newKey},
			skipped: []Reason{MayDiffer}, notes: []Reason{KeyRetired},
		},
		"a replaced object": {
			old: settings("c", "red"), now: settings("new", "blue"),
			skipped: []Reason{Replaced}, commands: []string{"delete configmap/c", "--object=configmap/c"},
		},
		"a replaced owner": {
			old: store{"statefulsets/n/s": plain("s")}, now: store{"statefulsets/n/s": stored("new", "", `,"spec":1`)},
			skipped: []Reason{Replaced}, commands: []string{"delete statefulset/s -n n --cascade=orphan", "--to=7"},
		},
		"a replaced resource of an operator": {
			old: store{"a.io/ws/n/w": widget}, now: newClaim.with(store{"a.io/ws/n/w": stored("new", "", `,"spec":1`)}),
			skipped: []Reason{Replaced}, commands: []string{"patch persistentvolume/w", "--cascade=orphan", "--to=7"},
		},
		"a rewind that deletes claims": {
			old: store{"statefulsets/n/s": stored("s", "",
				`,"spec":{"persistentVolumeClaimRetentionPolicy":{"whenScaled":"Delete"}}`)},
			now:   newClaim.with(store{"statefulsets/n/s": plain("s")}),
			notes: []Reason{Differs}, commands: []string{"patch persistentvolume/w", "undo /registry/statefulsets/n/s"},
		},
		"no rewind that drops a stored version": {
			selected: "|ws", old: onlyV2, now: store{definitionPath: crd(`"versions":[{"name":"v1"},{"name":"v2"}]`)},
			notes: []Reason{Differs, VersionInUse},
		},
		"no rewind to a port of another Service": {
			old: store{servicePath: portService}, now: store{servicePath: plain("s"), services + "/x/s": portService},
			notes: []Reason{Differs, AddressTaken},
		},
		"an unbound new claim": {
			selected: "n||pvc/c", old: database, now: database.with(newClaim).with(store{claimPath: plain("new")}),
			skipped: []Reason{NewClaim}, notes: []Reason{VolumeLeft},
			commands: []string{`"uid":null`, "wait persistentvolumeclaim/c", "--to=7"},
		},
		"a second life with an injected object": {
			old:    namespace.with(settings("c", "red")).with(store{"roles/n/r": plain("r")}),
			now:    settings("new", "red").with(store{"namespaces/n": plain("new")}),
			writes: "roles/n/r", notes: []Reason{Replaced, Replaced},
		},
		"an upgraded release": {
			old: store{record + "1": encrypted}, now: store{record + "1": encrypted + "x", record + "2": encrypted},
			notes: []Reason{MayDiffer}, commands: []string{"helm rollback app 1 -n n"},
		},
		"a reinstalled release has one way back": {
			old:     settings("c", "red").with(store{record + "5": plain("5")}),
			now:     settings("new", "blue").with(newClaim).with(store{record + "1": plain("1")}),
			skipped: []Reason{NewRelease}, commands: []string{"patch persistentvolume/w", "helm uninstall", undo},
		},
		"a pod of a controller": {
			selected: "n||pod/p", old: deployment, now: namespace, skipped: []Reason{LeftToOwner},
		},

		"an expired Job": {
			old: store{"jobs/n/j": storedJob(`"ttlSecondsAfterFinished":30`, "Complete")}, notes: []Reason{Expired},
		},
		"a finished Job": {
			old: store{"jobs/n/j": storedJob(`"ttlSecondsAfterFinished":31`, "Failed")}, writes: "jobs/n/j",
		},
		"a running Job, and a CronJob": {
			old:    store{"jobs/n/j": plain("j"), "cronjobs/n/c": plain("c")},
			writes: "cronjobs/n/c jobs/n/j", notes: []Reason{MissedRun, RunsAnew},
		},
		"a pod CIDR": {
			selected: "||node/a", old: store{nodes + "/a": node("a")}, now: store{nodes + "/b": node("b")},
			writes: nodes + "/a", notes: []Reason{RangeTaken},
		},
		"another store": {
			old:    namespace.with(store{"namespaces/kube-system": plain("k")}),
			writes: "namespaces/n", commands: []string{"dolmen undo --namespace=n --endpoints=OTHER-STORE"},
		},
	} {
		t.Run(name, func(t *testing.T) {
			if c.selected == "" {
				c.selected = "n"
			}
			tr := newTrial(t, c.selected, c.old, c.now)
			tr.recovery.IncludesUnreadable = c.isOverruled
			tr.survey()

			p := tr.plan()
			require.Equal(t, c.skipped, listReasons(p.Holds, p.Skipped))
			require.Equal(t, c.notes, listReasons(p.Notes))
			commands := strings.FieldsFunc(listCommands(p.Advice), func(r rune) bool { return r == '\n' })
			require.Len(t, commands, len(c.commands))
			for i, part := range c.commands {
				require.Contains(t, commands[i], part)
			}
			require.Equal(t, c.writes, tr.write(slices.Concat(p.Safeguards, p.Writes)))
			require.True(t, tr.plan().IsDone())
		})
	}
}

// TestCreatedAgain has objects whose keys were created after the earlier state.
func TestCreatedAgain(t *testing.T) {
	const secret, settings = "secrets/n/s", "configmaps/n/c"
	for name, c := range map[string]struct {
		selected, path, old, now string
		skipped, notes           []Reason
		command                  string
	}{
		"restored": {"n||cm/c", settings, plain("c"), plain("c"), nil, nil, ""},
		"restored and patched": {
			"n||cm/c", settings, plain("c"), stored("c", "", `,"data":1`), []Reason{Differs}, nil, settings,
		},
		"adapted by the undo": {"n||pvc/c", claimPath, boundClaim, plain("c"), nil, nil, ""},
		"a restored Secret":   {"n|secrets", secret, encrypted, encrypted, nil, nil, ""},
		"of the kind": {
			"n|secrets", secret, encrypted, encrypted + "x", []Reason{MayBeReplaced}, nil, "delete",
		},
		"in a namespace": {"n", secret, encrypted, encrypted + "x", nil, []Reason{MayBeReplaced}, "delete"},
	} {
		tr := newTrial(t, c.selected, store{c.path: c.old}, nil)
		p := tr.recovery.Plan([]*mvccpb.KeyValue{
			{Key: []byte(DefaultRegistry + c.path), Value: []byte(c.now), CreateRevision: 8, ModRevision: 9},
		}, tr.progress)
		require.Equal(t, c.skipped, listReasons(p.Skipped), name)
		require.Equal(t, c.notes, listReasons(p.Notes), name)
		require.Equal(t, c.command == "", p.IsAsBefore(), name)
		require.Contains(t, listCommands(p.Advice), c.command, name)
	}
}

// TestLastDeletionIsNotMeant: the user has named no state, and the history has gone on.
func TestLastDeletionIsNotMeant(t *testing.T) {
	const head, late = "namespaces/n", "configmaps/n/late"
	life := func(uid string) []event {
		return []event{
			{0, head, stored("n", terminating, "")}, {5, "roles/n/r", ""}, {5, head, ""}, {60, head, plain(uid)},
			{60, "roles/n/r", stored("r"+uid[1:], "", `,"rules":"`+uid+`"`)}, {70, late, plain("l")}, {99, late, ""},
		}
	}
	role := namespace.with(store{"roles/n/r": stored("r", "", `,"rules":"n"`)})
	onVolume := func(uid, name string) string { return stored(uid, "", `,"spec":{"volumeName":"`+name+`"}`) }
	const undoLate = "undo --object=configmap/late --namespace=n --to=15"

	for name, c := range map[string]struct {
		selected string
		before   store
		history  []event
		past     int // the events before the state
		reasons  []Reason
		commands string
	}{
		"a restored namespace": {"n", role, life("n"), 0, []Reason{DeletedLater}, undoLate},
		"nothing since":        {"n", role, life("n")[:6], 0, nil, ""},
		"a new namespace": {
			"n", role, life("new"), 0, []Reason{DeletedLater, NewNamespace}, undoLate + "\nundo --namespace=n --to=7",
		},
		"a claim has its first volume again": {
			"n||pvc/c", store{claimPath: onVolume("a", "first"), volumePath: storedVolume("Retain", "Released", "c")},
			[]event{
				{0, claimPath, ""}, {1, claimPath, boundClaim}, {60, claimPath, ""},
				{61, claimPath, onVolume("b", "first")},
			},
			2, []Reason{AttachedEarlier}, "",
		},
	} {
		tr := newTrial(t, c.selected, play(c.before, c.history[:c.past], func(*mvccpb.Event, time.Time) {}), nil)
		tr.recovery.Revision, tr.recovery.IsJustBefore = int64(9+c.past), true
		j := tr.recovery.NewJournal()
		tr.now = play(c.before, c.history, j.Add)
		require.NoError(t, tr.recovery.Learn(j))

		p := tr.plan()
		require.Equal(t, c.reasons, listReasons(p.Skipped, p.Notes), name)
		require.Equal(t, c.commands, listCommands(p.Advice), name)
	}
}

// TestJobIsNotWrittenTwice: a Job that ends and expires while the undo checks would run again.
func TestJobIsNotWrittenTwice(t *testing.T) {
	tr := newTrial(t, "n", store{"jobs/n/j": storedJob(`"ttlSecondsAfterFinished":0`, "")}, nil)
	require.Equal(t, "jobs/n/j", tr.write(tr.plan().Writes))
	delete(tr.now, "jobs/n/j")

	p := tr.plan()
	require.True(t, p.IsDone())
	require.Empty(t, p.Skipped)
	require.Len(t, p.Vanished, 1)
}

// event is a put, or a removal if value is empty.
type event struct {
	second      int
	path, value string
}

// play returns the events of a history, whose revisions begin at 10. before is the state before it.
func play(before store, history []event, add func(*mvccpb.Event, time.Time)) (after store) {
	kvs := map[string]*mvccpb.KeyValue{}
	for path, value := range before {
		kvs[path] = &mvccpb.KeyValue{Key: []byte(DefaultRegistry + path), Value: []byte(value), Version: 1}
	}
	after = before.with(nil)
	for i, step := range history {
		e := &mvccpb.Event{PrevKv: kvs[step.path], Kv: &mvccpb.KeyValue{
			Key: []byte(DefaultRegistry + step.path), Value: []byte(step.value), ModRevision: int64(10 + i),
			Version: kvs[step.path].GetVersion() + 1,
		}}
		kvs[step.path], after[step.path] = e.Kv, step.value
		if step.value == "" {
			e.Type = mvccpb.Event_DELETE
			delete(kvs, step.path)
			delete(after, step.path)
		}
		add(e, time.Unix(int64(1000+step.second), 0))
	}
	return after
}

func readNothing([]string) ([]*mvccpb.KeyValue, error) { return nil, nil }

func TestHindsight(t *testing.T) {
	const record = "secrets/n/" + recordPrefix + "app.v1"
	marked := stored("n", terminating, "")
	before := deployment.with(store{
		"rolebindings/n/admin": plain("b"), "configmaps/n/c": plain("c"), "clusterroles/r": plain("cr"),
		"clusterroles/later": plain("l"), "jobs/n/j": storedJob("", ""), record: encrypted,
	})
	uninstall := []event{
		{0, "rolebindings/n/admin", ""}, {60, record, encrypted + "x"}, {60, "deployments/n/d", ""},
		{61, "clusterroles/r", ""}, {61, "replicasets/n/r", ""}, {61, "pods/n/p", ""}, {62, "configmaps/n/c", ""},
		{90, record, ""}, {200, "clusterroles/later", ""},
	}
	learn := func(old store, revision int64, history []event) *trial {
		tr := newTrial(t, "n", old, nil)
		tr.recovery.Revision, tr.recovery.IsJustBefore = revision, revision >= 10
		j := tr.recovery.NewJournal()
		tr.now = play(before, history, j.Add)
		require.NoError(t, tr.recovery.Learn(j))
		return tr
	}

	t.Run("other times and other objects", func(t *testing.T) {
		p := learn(before, 9, uninstall).plan()
		require.Len(t, p.Apart, 1)
		require.Equal(t, "RoleBinding n/admin", p.Apart[0].Object)
		require.Equal(t, "undo --namespace=n --to=7 --exclude=rolebinding/admin\nundo --object=clusterrole/r --to=10",
			listCommands(p.Advice))
	})
	t.Run("a file before the namespace", func(t *testing.T) {
		history := []event{{0, "configmaps/n/c", ""}, {0, "namespaces/n", marked}, {9, "rolebindings/n/admin", ""}}
		p := learn(play(before, history[:1], func(*mvccpb.Event, time.Time) {}), 10, history).plan()
		require.Empty(t, p.Apart)
		require.Equal(t, "undo --namespace=n --to=9", listCommands(p.Advice))
	})
	t.Run("recent deletions", func(t *testing.T) {
		j := NewJournal(selection(t, "n"))
		play(before, uninstall, j.Add)
		recent, err := j.ListRecent(selection(t, "n"), 3, readNothing)
		require.NoError(t, err)
		require.Equal(t, "undo --namespace=n --to=10\nundo --object=rolebinding/admin --namespace=n --to=9\n"+
			"undo --object=clusterrole/later --to=17", listCommands(recent))

		similar, _ := j.FindSimilar(selection(t, "n||rolebinding/amdin"), nil)
		require.Equal(t, []string{"RoleBinding n/admin"}, similar)
	})

	t.Run("the beginning of an uninstallation", func(t *testing.T) {
		uninstalling := stored("h", `,"labels":{"status":"uninstalling"}`, "")
		for name, c := range map[string]struct {
			history []event
			command string
		}{
			"a slow hook": {
				[]event{{0, record, uninstalling}, {60, "configmaps/n/c", ""}, {61, record, ""}},
				"--namespace=n --to=9",
			},
			"--keep-history": {
				[]event{{0, record, encrypted}, {1, "configmaps/n/c", ""}, {2, record, encrypted}},
				"--namespace=n --to=9",
			},
			"an upgrade": {
				[]event{{0, record, encrypted}, {1, "configmaps/n/c", ""}},
				"--object=configmap/c --namespace=n --to=10",
			},
		} {
			j := NewJournal(selection(t, "n"))
			play(before, c.history, j.Add)
			recent, err := j.ListRecent(selection(t, "n"), 3, readNothing)
			require.NoError(t, err)
			require.Equal(t, "undo "+c.command, listCommands(recent), name)
		}
	})

	mark := event{0, "namespaces/n", marked}
	end := func(result string) event { return event{0, "jobs/n/j", storedJob("", result)} }
	for name, c := range map[string]struct {
		history []event
		want    string
	}{
		"a Job has failed":              {[]event{end("Failed"), mark}, "Failed"},
		"the deletion makes a Job fail": {[]event{mark, end("Failed")}, ""},
		"a Job completes in time":       {[]event{mark, end("Complete")}, "Complete"},
	} {
		t.Run(name, func(t *testing.T) {
			tr := learn(before, 9, c.history)
			tr.now = store{}
			tr.write(tr.plan().Writes)
			require.Equal(t, storedJob("", c.want), tr.now["jobs/n/j"])
		})
	}
}

// TestOrderedDeletion: the controller reports in an encrypted namespace while it waits for pods.
func TestOrderedDeletion(t *testing.T) {
	const head, account, pod = "namespaces/n", "serviceaccounts/n/default", "pods/n/p"
	sized := func(bytes int) string { return encrypted + strings.Repeat("x", bytes) }
	history := []event{
		{0, head, sized(200)}, {0, account, encrypted}, {0, pod, encrypted}, {1, head, sized(900)}, // an annotation
		{60, head, sized(920)}, {65, pod, encrypted}, {65, head, sized(1600)}, // the mark is revision 14
		{95, pod, ""}, {96, account, ""}, {96, head, ""},
	}
	for length, want := range map[int]int64{4: 0, 5: 0, 7: 13, 9: 13, 10: 13} {
		search, err := NewDeletionSearch(selection(t, "n"))
		require.NoError(t, err)
		j := NewJournal(selection(t, "n"))
		play(nil, history[:length], func(e *mvccpb.Event, at time.Time) { search.Add(e); j.Add(e, at) })

		found, _ := search.Find()
		require.Equal(t, want, found.Before, length)
		require.Equal(t, want == 0, search.MayHaveJustBegun(), length)
		if want > 0 {
			require.Len(t, j.listDepartures(), 1, length)
			require.Equal(t, want+1, j.listDepartures()[0].revision, length)
		}
	}
}

// TestRewindToOldKey: an undo by prefix warns of a key that its kind no longer has.
func TestRewindToOldKey(t *testing.T) {
	for present, want := range map[string][]Warning{encrypted: nil, "k8s:enc:aescbc:v1:new:": {{OldKeys, 1}}} {
		var g RewindGuard
		_, err := g.Check(nil, &mvccpb.KeyValue{Key: []byte("/registry/secrets/n/s"), Value: []byte(encrypted)},
			func(string) ([][]byte, error) { return [][]byte{[]byte(present)}, nil })
		require.NoError(t, err)
		require.Equal(t, want, g.Warnings)
	}
}

func TestCBOR(t *testing.T) {
	const object = cborMagic + "\xa4\x44kind\x41W\x4aapiVersion\x47a.io/v1\x48metadata\xa1\x43uid\x41u" +
		"\x44spec\x88\x19\x01\x00\x20\xf9\x3e\x00\xfa\x3f\x00\x00\x00\xf5\xf6\xd6\x41a\x61b"
	text, err := Decode([]byte(object))
	require.NoError(t, err)
	require.JSONEq(t,
		`{"apiVersion":"a.io/v1","kind":"W","metadata":{"uid":"u"},"spec":[256,-1,1.5,0.5,true,null,"YQ==","b"]}`,
		string(text))
	require.Equal(t, objectMeta{uid: "u"}, readMeta([]byte(object)))

	for length := range len(object) {
		require.True(t, readMeta([]byte(object[:length])).isOpaque)
	}
}

func FuzzCBOR(f *testing.F) {
	f.Add([]byte("\xa1\x44kind\x9b\xff\xff\xff\xff\xff\xff\xff\xff"))
	f.Add([]byte(strings.Repeat("\x81", 2*maxCBORDepth)))
	f.Fuzz(func(_ *testing.T, item []byte) { readMeta(append([]byte(cborMagic), item...)) })
}
