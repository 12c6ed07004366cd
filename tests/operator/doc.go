// Package operator tests Dolmen's features together, by playing an operator.
//
// A seed draws a set-up and a list of steps (plan.go). The test installs real members on the
// machines of a site, and clients write to every machine all the time (clients_test.go). A step is
// a mishap (mishaps_test.go) or ordinary work (work_test.go). The operator repairs the cluster only
// by what `dolmen status`, the log and the pages in docs/ say (repair_test.go, recovery_test.go).
// Some plans end with a second site (standby_test.go).
// The test checks the cluster while it is damaged and after each step (checks_test.go):
//
//  1. At most one cluster accepts writes.
//  2. No acknowledged write is missing, and no revision is handed out twice, unless a command said
//     so before it acted.
//  3. `dolmen status` names each voter at which a linearizable get or a put fails. It is silent
//     once all is repaired, and it never writes. Writes go on without a member that it lets
//     stop (tolerance_test.go).
//  4. Each printed command succeeds, and the advice leads to a healthy cluster in a bounded number
//     of steps.
//  5. No member serves with less TLS or authentication than the others, unless `dolmen status`
//     reports it. An encrypted archive has no data in clear text.
//  6. With an audit log, each change of members and each export of data has a line, and `dolmen
//     audit verify` accepts the logs (audit_test.go).
//
// A failure prints the seed, and everything that was typed as a shell script. The script has no
// clients, and it repeats the IDs that commands have printed, which differ in the next run.
//
// The test needs the build tag outages; `make test-operator` runs it.
package operator
