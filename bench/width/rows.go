package main

import (
	"slices"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// action is a call that is measured, or a step that prepares one.
type action func(s *subject) error

// row is one measurement.
type row struct {
	name string
	call action

	// before prepares each call, and is not measured. A round then has only one call.
	before []action
	// callers is the number of concurrent calls; 0 means one.
	callers int
	// settles includes the background work that follows the call.
	settles bool
	// against, unless it is nil, runs on Dolmen in the place of the call on etcd.
	against action
}

// table has the rows that share a member, in the order in which they run.
type table struct {
	setup      []action
	rows       []row
	isEmbedded bool
	isEmpty    bool // the store has no keys, and so only one size
}

// sizes returns the numbers of keys with which the table runs.
func (t table) sizes(o options) []int {
	switch {
	case len(t.rows) == 0:
		return nil
	case t.isEmpty:
		return []int{0}
	}
	return slices.DeleteFunc([]int{o.small, o.large}, func(keys int) bool { return keys == 0 })
}

// many is the number of concurrent callers of small requests.
const many = 16

// tables returns all rows. The embedded members come first, while this process has a small heap.
func tables() []table {
	cold, stopped := []action{(*subject).restart}, []action{(*subject).stop}
	wiped := []action{(*subject).wipe}
	values, few := fillValues(1000, 1), fillValues(100, 100)
	return []table{
		{isEmbedded: true, isEmpty: true, rows: []row{
			{name: "embedded: new member", before: wiped, call: (*subject).start},
			{name: "embedded: restart", before: stopped, call: (*subject).start},
			{name: "embedded: stop", before: cold, call: (*subject).stop},
		}},
		{isEmbedded: true, setup: []action{few}, rows: []row{
			{name: "embedded: get", call: get()},
			{name: "embedded: page of 500", call: list(clientv3.WithLimit(500))},
			{name: "embedded: put", call: put(100)},
			{name: "embedded: put, watched", call: watchPuts(1)},
		}},
		{isEmpty: true, rows: []row{
			{name: "new member", before: wiped, call: (*subject).start},
			{name: "restart of an empty member", before: stopped, call: (*subject).start},
			{name: "stop of an empty member", before: cold, call: (*subject).stop},
		}},
		{setup: []action{values}, rows: slices.Concat([]row{
			{name: "restart", before: stopped, call: (*subject).start},
			{name: "cold: list as a stream", before: cold, call: listAsStream},
			{name: "cold: list in pages", before: cold, call: listInPages(prefix)},
			{name: "cold: list", before: cold, call: list()},
			{name: "cold: 1,000 gets", before: cold, call: repeat(1000, get())},
			{name: "cold: watch that catches up", before: cold, call: catchUp},
		}, maintenanceRows(), commandRows(), readRows(), jsonReadRows())},
		// Reads would fill the cache, from which a write could then take its previous value.
		{setup: []action{values}, rows: slices.Concat(writeRows(), jsonWriteRows(), leaseRows())},
		{setup: []action{fillValues(1000, 100)}, rows: []row{
			{name: "cold: list as a stream, written by transactions", before: cold, call: listAsStream},
			{name: "dolmen check, against snapshot verify", before: []action{(*subject).restart, saveSnapshot, (*subject).stop},
				call: dolmen("check", "--data-dir=a"), against: dolmen("snapshot", "verify", snapshotFile)},
		}},
		{setup: []action{fillPods}, rows: []row{
			{name: "cold: list in pages, a fifth as many pods", before: cold, call: listInPages(podPrefix)},
		}},
		{setup: []action{fillValues(500, 100), compact}, rows: []row{
			{name: "compaction of one revision", before: []action{put(500), (*subject).settle}, call: compact, settles: true},
			{name: "HashKV after a put", before: []action{put(500)}, call: hashKV},
			{name: "defragment", before: []action{fillValues(500, 100), compact, (*subject).settle},
				call: defragment, settles: true},
		}},
		{setup: []action{fillLease}, rows: []row{{name: "lease: time to live, with all keys", call: listLeasedKeys}}},
		{setup: []action{few, repeat(largeKeys, replaceLargeValue)}, rows: []row{
			{name: "put of 1 MB with the previous value", call: replaceLargeValue},
		}},
		{setup: []action{few}, rows: []row{
			{name: "busy lists of small values", callers: 4, call: repeat(5, list(clientv3.WithLimit(1000)))},
		}},
		{setup: []action{few, addUsers}, rows: userRows()},
		{setup: []action{few, proxy("grpc-proxy", "start")}, rows: proxyRows("grpc-proxy")},
		{setup: []action{few, proxy("gateway", "start")}, rows: proxyRows("gateway")},
	}
}

func readRows() []row {
	byValue := clientv3.WithSort(clientv3.SortByValue, clientv3.SortAscend)
	newestFirst := clientv3.WithSort(clientv3.SortByModRevision, clientv3.SortDescend)
	lastFirst := clientv3.WithSort(clientv3.SortByKey, clientv3.SortDescend)
	ten := clientv3.WithLimit(10)
	return []row{
		{name: "list", call: list()},
		{name: "list as a stream", call: listAsStream},
		{name: "list in pages", call: listInPages(prefix)},
		{name: "get", callers: many, call: get()},
		{name: "get, one caller", call: get()},
		{name: "get, serializable", callers: many, call: get(clientv3.WithSerializable())},
		{name: "list, only keys", call: list(clientv3.WithKeysOnly())},
		{name: "list, only the count", call: list(clientv3.WithCountOnly())},
		{name: "list, the last ten", call: list(lastFirst, ten)},
		{name: "list, the newest ten", call: list(newestFirst, ten)},
		{name: "list, ten by value", call: list(byValue, ten)},
		{name: "list, filtered by revision", call: list(clientv3.WithMaxModRev(10))},
		{name: "list, a page at an old revision", call: listOldPage},
		{name: "transaction of ten gets", callers: many, call: getInTransaction},
		{name: "watch that catches up", call: catchUp},
		{name: "watch, created and canceled", callers: many, call: openWatch},
	}
}

func writeRows() []row {
	return []row{
		// It comes first, because later rows change the sizes of the values.
		{name: "put with the previous value", callers: many, call: put(1000, clientv3.WithPrevKV())},
		{name: "put", callers: many, call: put(1000)},
		{name: "put, one caller", call: put(1000)},
		{name: "put of 50 KB", callers: many, call: put(50_000)},
		{name: "put and delete of a new key", callers: many, call: putAndDelete},
		{name: "transaction that compares and puts", callers: many, call: compareAndPut},
		{name: "transaction of 100 puts, and their deletion", call: putAndDeleteMany},
		{name: "100 puts with 100 watches", call: watchPuts(100)},
	}
}

func leaseRows() []row {
	return []row{
		{name: "lease: grant, put and revoke", callers: many, call: useLease},
		{name: "lease: 100 renewals", callers: many, call: renewLease},
		{name: "lease: 100 single renewals", callers: many, call: renewLeaseOnce},
		{name: "lease: list", call: listLeases},
		{name: "lock and unlock by the client", callers: 4, call: lock},
		{name: "lock and unlock by the service", callers: 4, call: lockByService},
		{name: "election", callers: 4, call: campaign},
	}
}

func userRows() []row {
	return []row{
		{name: "users: login", call: logIn},
		{name: "users: get with a token", callers: many, call: get()},
		{name: "users: put with a token", callers: many, call: put(100)},
		{name: "users: list", call: listUsers},
		{name: "users: grant and revoke", call: grantAndRevoke},
	}
}

func maintenanceRows() []row {
	return []row{
		{name: "snapshot", call: downloadSnapshot},
		{name: "HashKV", call: hashKV},
		{name: "status", call: readStatus},
		{name: "member list", call: listMembers},
		{name: "alarm list", call: listAlarms},
		{name: "/health", call: fetch("/health", "")},
		{name: "/readyz", call: fetch("/readyz", "")},
		{name: "/metrics", call: fetch("/metrics", "")},
	}
}

func jsonReadRows() []row {
	all := jsonKey(prefix) + `,"range_end":` + jsonBytes(clientv3.GetPrefixRangeEnd(prefix))
	change := jsonKey("/json") + `,"value":` + jsonBytes("value")
	return []row{
		{name: "JSON: get", callers: many, call: post("/v3/kv/range", "{"+anyKey+"}")},
		{name: "JSON: range of up to 10,000 keys", call: fetch("/v3/kv/range", `{"limit":10000,`+all+"}")},
		{name: "JSON: watch that catches up", call: catchUpByJSON(all)},
		{name: "JSON: transaction", callers: many,
			call: post("/v3/kv/txn", `{"success":[{"request_put":{`+change+`}},{"request_range":{`+anyKey+`}}]}`)},
	}
}

func jsonWriteRows() []row {
	change := anyKey + `,"value":` + jsonBytes("value")
	large := anyKey + `,"value":` + jsonBytes(string(newValue(100_000)))
	return []row{
		{name: "JSON: put", callers: many, call: post("/v3/kv/put", "{"+change+"}")},
		{name: "JSON: put of 100 KB", call: post("/v3/kv/put", "{"+large+"}")},
	}
}

func commandRows() []row {
	return []row{
		{name: "ctl get", call: ctl("get", keyOf(1))},
		{name: "ctl put", call: ctl("put", "/ctl", "value")},
		{name: "ctl get --prefix", call: ctl("get", "--prefix", prefix)},
		{name: "ctl endpoint health", call: ctl("endpoint", "health")},
		{name: "ctl snapshot save", call: saveSnapshot},
		{name: "snapshot restore", before: []action{saveSnapshot, removeRestored}, call: restoreSnapshot},
		{name: "export, against ctl get --prefix", call: dolmen("export", "--prefix", prefix),
			against: ctl("get", "--prefix", prefix)},
		{name: "ls of a folder, against ctl get --count-only", call: dolmen("ls", "/"),
			against: ctl("get", "--prefix", prefix, "--count-only", "-w", "fields")},
		{name: "ls of all keys, against ctl get --prefix", call: dolmen("ls", prefix),
			against: ctl("get", "--prefix", prefix)},
		{name: "import --prune of one key, against ctl get --prefix", before: []action{exportAndAddKey},
			call:    dolmen("import", exportFile, "--prefix", prefix, "--prune", "--yes"),
			against: pruneByHand},
	}
}

func proxyRows(name string) []row {
	return []row{
		{name: name + ": get", callers: many, call: get()},
		{name: name + ": page of 500", call: list(clientv3.WithLimit(500))},
		{name: name + ": put", callers: many, call: put(100)},
		{name: name + ": 100 puts with 100 watches", call: watchPuts(100)},
	}
}
