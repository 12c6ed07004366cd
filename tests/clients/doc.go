// Package clients runs the same smoke tests with gRPC clients of other languages: grpc-js on
// Node.js, and gRPC's C core in Python. Each client is a program of its own that connects to a
// Dolmen member. It gets the protobuf descriptors from the Go packages of etcd's protocol, so no
// code has to be generated.
//
// TestEetcd runs Erlang's client, which relies on the framing of grpc-go.
//
// In TestManyRequests grpc-js, the C core and grpc-go each send 100,000 requests beside a watch.
// The test counts the frames of both sides.
//
// The tests need what `make test-clients` installs, and are built with the tag clients alone.
// PYTHON names the Python to use.
package clients
