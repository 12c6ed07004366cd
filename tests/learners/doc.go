// Package learners tests a cluster of three voters, many read replicas and a learner that gets a
// vote, as processes with TLS. The replicas must serve clients, and all members must end with every
// acknowledged write, although leaders change and members are killed.
//
// Each member preallocates 128 MB of disk for its log.
package learners
