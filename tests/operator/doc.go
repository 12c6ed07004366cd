// Package operator tests the whole life of a cluster, by playing its operator and its clients.
//
// A seed draws a set-up and a list of steps (plan.go). The test installs real members on the
// machines of a site, each with a small disk and 512 MiB of memory. A step is a mishap
// (mishaps_test.go) or ordinary work (work_test.go), or repeats the step before it. Tables generate
// further steps: slips in the settings (slips_test.go), bursts of requests (bursts_test.go), and
// changes of access (access_test.go). Some plans end with a second site (standby_test.go), and
// some with commands beside a second cluster, "staging" (neighbour_test.go). The operator repairs
// the cluster only by what `dolmen status`, the log and the pages in docs/ say (repair_test.go,
// recovery_test.go).
//
// Two kinds of clients live through every step. Simple ones put keys at every machine, and enter
// them in a ledger (clients_test.go). The application's clients are those of tests/robustness. They
// use transactions, watches, leases and a lock through each door: the voters, the JSON API, the
// proxy, a replica and a standby (doors_test.go). A restore, a forced start, a drill and a failover
// break the history, and begin an epoch with new keys, leases and a new lock (history_test.go).
//
// checkPromises checks the following after every step. Steps also run some of the checks while the
// cluster is damaged.
//
//  1. At most one cluster accepts writes.
//  2. No acknowledged write is missing, and no revision is handed out twice, unless a command said
//     so before it acted.
//  3. `dolmen status` names each voter at which a linearizable get or a put fails. It is silent
//     once all is repaired. Writes go on without a member that it lets stop (tolerance_test.go). It
//     never writes, which can be seen only between two epochs.
//  4. Each printed command succeeds, and the advice leads to a healthy cluster in a bounded number
//     of steps.
//  5. No member and no proxy serves with less TLS or authentication than the others, unless `dolmen
//     status` reports it. An encrypted archive has no data in clear text.
//  6. With an audit log, each change of members and each export of data has a line, and `dolmen
//     audit verify` accepts the logs (audit_test.go).
//  7. Within an epoch, answers, watches, leases and the lock pass the checks of tests/robustness. A
//     refused write is never applied.
//  8. After a break, the state is the old history at the announced revision, and fencing tokens are
//     higher. A watch goes on without a gap, or is told that it is compacted. A restore and a
//     forced start also compact the revisions that only lost members may have reached.
//  9. A withdrawn password, role, user or certificate works at no door, even if the name is given
//     out again. A change of access disturbs no other client.
//  10. If `dolmen status` exits with 0, the archive restores a write of a minute ago, the audit log
//     has that write, and the tolerated number of voters can fail (claims_test.go).
//  11. `dolmen check-config` agrees with each start. It, or status after a reload, names a
//     misspelled or repeated setting.
//  12. No member and no proxy runs out of memory. A quiet client is served beside a burst
//     (quiet_test.go), and a member joins beside writes with one snapshot.
//  13. A member repairs damage to its engine without a command. After damage to another file, it
//     serves all data, or refuses to start and can be replaced. A sole member loses only the damaged
//     value, and the scrub mends a running log (damage_test.go).
//  14. After a command for one of two clusters, the other one keeps its keys, its clients' access
//     and its restorable states. An administrator can still act in both.
//
// A failure prints the seed, and everything that was typed as a shell script. The script has no
// clients, and it repeats the IDs that commands have printed, which differ in the next run. Known
// faults do not fail the test; expected_test.go lists them.
//
// TestOperator needs the build tag outages; `make test-operator` runs it. So does
// TestPlantedFaults in `make test-sweeps`, which requires each check to find a fault that is
// planted in the program (faults_test.go). TestOptions needs no cluster. It tries each slip in each
// option on a single member.
package operator
