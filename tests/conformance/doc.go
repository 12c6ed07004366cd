// Package conformance runs public conformance tests against a Dolmen member: those of h2spec for
// HTTP/2 and HPACK, and gRPC's interoperability tests with the client of grpc-go.
package conformance
