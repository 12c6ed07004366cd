package console

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"net/http"
	"strconv"
	"unicode/utf8"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/base/units"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/folders"
)

const (
	// maxWholeKey is the length in bytes up to which pages and addresses have a whole key. Even
	// with each byte escaped, such an address fits into the 8 KiB that proxies usually accept.
	maxWholeKey = 2048
	// shownOfLongKey is how many bytes of a longer key a page shows.
	shownOfLongKey = 200
	// maxCandidates is how many keys with the same beginning are read to find a long key.
	maxCandidates = 32
)

// formatName returns a key or another name from the cluster as printable text. Of a long name, it
// returns the beginning and the size.
func formatName(name string) string {
	if len(name) <= maxWholeKey {
		return quoteName(name)
	}
	end := shownOfLongKey
	for end > shownOfLongKey-utf8.UTFMax && !utf8.RuneStart(name[end]) {
		end--
	}
	return quoteName(name[:end]) + "… (" + units.FormatBytes(int64(len(name))) + ")"
}

// abbreviateKey returns the parameters that name a key in an address: the key itself, or the
// beginning of a long key and its checksum.
func abbreviateKey(key string) (beginning, sum string) {
	if len(key) <= maxWholeKey {
		return key, ""
	}
	hash := sha256.Sum256([]byte(key))
	return key[:maxWholeKey], hex.EncodeToString(hash[:])
}

// expandKey restores a long key that abbreviateKey has shortened for a URL. If the query has the
// checksum "sum", its parameter "key" has only the key's beginning. expandKey finds the whole key
// in the cluster, and stores it in that parameter. It fails if the key is not among the first
// maxCandidates keys with this beginning.
//
// expandKey must run before any code reads "key". readPage calls it for all pages, and the handlers
// of forms call it themselves.
func (r *reader) expandKey(ctx context.Context) error {
	sum := r.query.Get("sum")
	if sum == "" {
		return nil
	}

	// If the key is deleted, the address may have a revision at which it existed.
	for _, text := range []string{"0", r.query.Get("since"), r.query.Get("revision"), r.query.Get("undone")} {
		revision, err := strconv.ParseInt(text, 10, 64)
		if err != nil {
			continue
		}

		// Read the first keys with this beginning. The argument "" starts at the first key of the
		// range.
		res, err := folders.WithPrefix(r.query.Get("key")).Get(ctx, r.keys(), "", clientv3.WithKeysOnly(),
			clientv3.WithLimit(maxCandidates), clientv3.WithRev(revision))
		if err != nil {
			return err
		}
		for _, kv := range res.Kvs {
			if _, keySum := abbreviateKey(string(kv.Key)); keySum == sum {
				r.query.Set("key", string(kv.Key))
				return nil
			}
		}
	}
	return requestError{
		http.StatusNotFound, errors.New("this long key was deleted, or too many keys have the same beginning"),
	}
}
