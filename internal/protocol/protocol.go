// Package protocol has what members and tools say to each other beyond etcd's API: HTTP paths, gRPC
// methods and metadata, and the JSON types of requests and responses. Members and tools of
// different releases run together, so the values and the JSON names must not change.
//
// The package does no I/O. The page of "dolmen top" has its types beside its rules, in the package
// telemetry. What only members say to each other is in the package peers.
package protocol

// LiveViewField is in the metadata of the watch stream of a console's live view. Its responses may
// be delayed briefly.
const LiveViewField = "dolmen-console-view"

// RevocationsField is in the metadata of a RoleList that asks only for the roles that store
// revocations of certificates. A member answers it from its own data, so it needs no quorum.
// Members before 1.5 ignore the field, and list all roles.
//
// With the value ConfirmedRevocations, the read is linearizable. The header of the response then
// has a revision, which 1.5 leaves out.
const (
	RevocationsField     = "dolmen-revocations"
	ConfirmedRevocations = "confirmed"
)

// UnrevokeField is in the metadata of a RoleDelete that is meant to lift a revocation. Members
// refuse to delete the role of a revocation without it.
const UnrevokeField = "dolmen-unrevoke"
