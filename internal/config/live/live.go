// Package live holds the settings of a member that may change while it runs.
//
// The settings are one value, which is replaced as a whole and never modified. A request loads this
// value once, without a lock, and so never sees a mixture of old and new settings. To add a
// setting, add a field to [Settings], fill it in Config.LiveSettings of package config, and mark
// its flag there.
package live

import (
	"sync/atomic"
	"time"

	"github.com/dolmen-io/dolmen/internal/audit"
	"github.com/dolmen-io/dolmen/internal/config/limit"
	"github.com/dolmen-io/dolmen/internal/prefix"
)

// Settings are the settings that may change. A value must not be modified after it is stored.
type Settings struct {
	// MaxRequestBytes is the largest size of a request. A message that is 512 KiB larger is refused
	// before it is read.
	MaxRequestBytes int
	// MaxTxnOps is the highest number of operations on one level of a transaction.
	MaxTxnOps int
	// QuotaBytes limits the size of the stored data. There is no limit if it is 0 or less.
	QuotaBytes int64
	// PrefixLimits limits what each key prefix may use. Package member/prefixes enforces it.
	PrefixLimits *prefix.Rules
	// SlowRequest and SlowApply are the durations above which a request and an applied entry are
	// logged.
	SlowRequest, SlowApply time.Duration
	// ClientLimits limits what each client may use. Package limit enforces it.
	ClientLimits limit.Limits
	// MaxResponseBytes is the largest size of a response message. 0 means the largest size that
	// gRPC can send, which is 2 GiB less one byte, as in etcd.
	MaxResponseBytes int64
	// Backup is where and how the member archives its history.
	Backup Backup
	// Audit selects the requests that are written to the audit log.
	Audit *audit.Rules
}

// Backup configures the continuous backup.
type Backup struct {
	// To is the URL or the directory of the archive. Without it there is no backup.
	To string
	// FullEvery is the time between two full snapshots while there are changes. Keep is the time
	// for which every state can be restored; 0 keeps all states.
	FullEvery, Keep time.Duration
	// KeepWithoutUnit is the value of --backup-keep if that is ignored, because it lacks a unit or
	// is below an hour. Keep is 0 then.
	KeepWithoutUnit string
	// VerifyEvery is the time between two test restores, which restore the archive to check it. 0
	// means no test restores.
	VerifyEvery time.Duration
	// Backlog is the maximum size of the entries, in bytes, that a member keeps on its disk until
	// they are archived.
	Backlog int64
	// Recipients are public keys of age, separated by commas, for which the archive is encrypted.
	// Without them it is not encrypted.
	Recipients string
	S3         S3
}

// S3 says how a bucket is used.
type S3 struct {
	// Endpoint is the URL of a server other than that of AWS. Region is the region of the bucket.
	Endpoint, Region string
	// PathStyle puts the bucket into the path of URLs and not into the host name.
	PathStyle bool
	// Credentials says where the credentials come from, Encryption how the server encrypts.
	Credentials, Encryption string
	// CAFile has the CA certificates for verifying the server's certificate.
	CAFile string
}

// Current holds the settings in use.
type Current = atomic.Pointer[Settings]

// New returns a Current that holds s.
func New(s Settings) *Current {
	c := &Current{}
	c.Store(&s)
	return c
}
