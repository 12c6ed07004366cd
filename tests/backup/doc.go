// Package backup tests the continuous backup of a cluster of processes. Clients write in all the
// ways that change data, while members are killed and the store of the backup fails. A recorder
// watches every change. States that are restored from the archive must equal what it has recorded,
// and live snapshots of the members.
//
// The tests of outages and of a rolling upgrade have the build tag outages, because they take
// minutes.
package backup
