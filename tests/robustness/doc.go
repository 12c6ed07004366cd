// Package robustness tests servers under load. It kills, stops and isolates them, and slows or
// fills their disks. It silences their connections, renews their certificates, makes a table
// unreadable and lets their appliers lag. Then it checks that all acknowledged writes are still
// there.
//
// A single server (TestKillUnderLoad): writers put unique values, write pairs of keys in one
// transaction, delete, and attach keys to leases, and note every answer. At a moment drawn from a
// seed the server gets SIGKILL. After its restart the history of the round, read through a watch,
// must contain each acknowledged write at its revision, hold no revision of two writes, no half of
// a transaction and no value that the writers did not send. The whole store must be what the
// histories of all rounds add up to.
//
// A cluster is a testCluster: processes behind proxies that cut or delay each way between two
// members (network, proxy), on disks whose fsyncs are held in the kernel (slowdisk) and that can be
// full (fillDisk). Clients, holders of leases and watchers keep journals. When the faults are over,
// runFinalChecks compares the responses of clients, the events of watchers and the data of the
// members. Read replicas have clients and faults like voters. The checks are:
//
//	check_answers.go  each answer is what the store was at the revision that it names, and an order of the operations on each
//	                  key explains all answers; each write happened once and as a whole
//	watcher.go        watches tell of each revision once, in order, without a gap over lost connections
//	check_lease.go    no lease ends before the time that was promised, and every one ends within a bound
//	check_lock.go     a lock has one holder at a time
//	final_checks.go   every member has the same HashKV and the same keys
//
// The rules for answers and leases are those of internal/testkit/clientcheck, which the simulator
// uses too. An Epoch (epoch.go) lends these clients and checks to tests/operator.
//
// The faults of TestRandomFaults are drawn from a seed, and so are the operations of each client.
// Their timing depends on the processes. A failure shows the seed and each fault with its time and
// its members, and the members' logs are kept.
//
// TestFormation starts machines with --join in network namespaces, with the build tag outages.
//
// A killed process leaves the page cache behind, so only a power cut finds a missing fsync.
// TestPowerCuts runs the rounds of a single server on ext4 and XFS, and shuts the file system down
// before a kill. TestSlowLog and TestIngestedTables cut the power too.
package robustness
