// Package rpcerr tells a client of a cluster what an error of etcd's API means. It answers three
// independent questions:
//
//	question               answers
//	Is it about the user?  NeedsLogin, NeedsOtherUser, IsAboutUser, IsDenied
//	Can a retry succeed?   IsTemporary, IsUnavailable, ExceedsRate, IsTooLarge, IsLasting, IsFinal
//	Was the write applied? IsRefused, IsDecided
//
// A temporary error does not make a retry safe. Unless IsRefused is true, a write may have been
// applied, and only a write whose conditions prevent a second effect may be sent again.
//
// The functions accept the errors of etcd's client and those of plain gRPC calls. Only the former
// are also recognized inside other errors by all functions. The public package concurrency links
// this package, so it must stay small.
package rpcerr

import (
	"errors"
	"regexp"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/dolmen-io/dolmen/internal/base/errs"
)

// is reports whether err is one of the errors of etcd's client, or the gRPC form of one.
func is(err error, known ...error) bool { return errs.IsAny(rpctypes.Error(err), known...) }

// codeOf returns the gRPC code of an error. It returns OK for errors that come neither from a
// server nor from a connection, such as the error of a context.
func codeOf(err error) codes.Code {
	if known, ok := errors.AsType[rpctypes.EtcdError](err); ok {
		return known.Code()
	}
	var other interface{ GRPCStatus() *status.Status }
	if errors.As(err, &other) {
		return other.GRPCStatus().Code()
	}
	return codes.OK
}

// Text returns the text of an error for people, without the prefix that gRPC adds.
func Text(err error) string {
	return regexp.MustCompile(`rpc error: code = \w+ desc = `).ReplaceAllString(err.Error(), "")
}
