// Package standby tests a cluster and its standby as processes at two sites. The sites are network
// namespaces with a round trip of 100 ms between them.
//
// The tests have the build tag outages, and need Linux, root and iproute2. `make test-standby` runs
// them, and `make bench-standby` the measurements.
package standby
