// Package diagnosis knows what can be wrong with a cluster. It combines the answers of the members
// to a Cluster, finds its problems, and has the advice for each. "dolmen status", the health
// checks, the console and the alerts share these rules. The package does no I/O.
//
// The files form layers, and none refers to a higher one:
//
//   - Observations say what is true of a [Member] or a [Cluster]. They begin in metrics.go,
//     member.go and cluster.go, and end with [NewCluster] in combine.go.
//   - problem.go defines a [Problem]. causes.go and remedies.go have what several problems share.
//   - Each file *problems.go lists the problems of one subject, and diagnose.go joins the lists.
//   - report.go fills in the placeholders. audience.go and summary.go select what a reader sees.
//
// testdata/problems.txt shows what each problem says in each situation.
package diagnosis
