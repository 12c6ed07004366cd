package etcdfile

import (
	"bytes"
	"encoding/binary"
	"errors"
	"os"
	"path/filepath"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/bbolt"

	"github.com/dolmen-io/dolmen/internal/engine"
	"github.com/dolmen-io/dolmen/internal/state"
	"github.com/dolmen-io/dolmen/internal/state/mvcc"
	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
)

// edit makes a file of a sample and changes it through bbolt.
func edit(t testing.TB, change func(tx *bbolt.Tx) error) string {
	t.Helper()
	eng := newEngine(t, "memory")
	fill(t, eng, sample(t, 11, 60))
	path := export(t, eng)
	db, err := bbolt.Open(path, 0o600, nil)
	require.NoError(t, err)
	require.NoError(t, db.Update(change))
	require.NoError(t, db.Close())
	return path
}

func TestDamagedRecords(t *testing.T) {
	rev := mvcc.Revision{Main: 500}.EngineKey(false)
	for name, tc := range map[string]struct {
		bucket     string
		key, value []byte
		cause      error
		text       string
	}{
		"key length": {"key", []byte("zz"), nil, ErrDamaged,
			`bucket "key": key "zz" mvcc: revision key 7a7a is 2 bytes long, want 17 or 18`},
		"separator": {"key", []byte("0123456789abcdefg"), nil, ErrDamaged, "no separator"},
		"negative":  {"key", mvcc.Revision{Main: -1}.EngineKey(false), nil, ErrDamaged, "is negative"},
		"value":     {"key", rev, []byte{0xff}, ErrDamaged, "not an encoded KeyValue"},
		"other revision": {"key", rev,
			(&mvcc.KeyValue{Key: []byte("a"), CreateRevision: 1, ModRevision: 499, Version: 1}).Encode(), ErrDamaged,
			`holds key "a" modified at 499`},
		"no key": {"key", rev, (&mvcc.KeyValue{CreateRevision: 1, ModRevision: 500, Version: 1}).Encode(),
			ErrDamaged, "holds no key"},
		"delete of no key": {"key", mvcc.Revision{Main: 500}.EngineKey(true), nil, ErrDamaged,
			"is a delete of no key"},
		"lease key":     {"lease", []byte{1}, nil, ErrDamaged, `bucket "lease": key 01 is 1 bytes long, want 8`},
		"lease value":   {"lease", []byte("12345678"), []byte{8, 1}, ErrDamaged, "holds lease 0000000000000001"},
		"lease proto":   {"lease", []byte("12345678"), []byte{0xff}, ErrDamaged, "holds no lease"},
		"alarm":         {"alarm", []byte{8, 1}, nil, ErrDamaged, "is no raised alarm"},
		"alarm proto":   {"alarm", []byte{0xff}, nil, ErrDamaged, "is no alarm"},
		"auth enabled":  {"auth", []byte(authEnabledKey), []byte{2}, ErrDamaged, "neither 00 nor 01"},
		"auth revision": {"auth", []byte(authRevisionKey), []byte{2}, ErrDamaged, "want 8"},
		"auth unknown": {"auth", []byte("quota"), nil, ErrVersion,
			`bucket "auth": key "quota" is a record this version does not know`},
		"user": {"authUsers", []byte("eve"), []byte("\x0a\x04mary"), ErrDamaged,
			`key "eve" holds user "mary"`},
		"user proto": {"authUsers", []byte("eve"), []byte{0xff}, ErrDamaged, "holds no user"},
		"role": {"authRoles", []byte("eve"), []byte("\x0a\x04mary"), ErrDamaged,
			`key "eve" holds role "mary"`},
		"role proto":      {"authRoles", []byte("eve"), []byte{0xff}, ErrDamaged, "holds no role"},
		"member key":      {"members", []byte("0a"), nil, ErrDamaged, "is not a member's ID"},
		"member json":     {"members", []byte("a"), nil, ErrDamaged, "holds no member"},
		"member id":       {"members", []byte("a"), []byte(`{"id":11}`), ErrDamaged, "holds member b"},
		"removed":         {"members_removed", []byte("Z"), nil, ErrDamaged, "is not a member's ID"},
		"cluster version": {"cluster", []byte(clusterVersionKey), []byte("3"), ErrDamaged, "holds no version"},
		"downgrade":       {"cluster", []byte(downgradeKey), nil, ErrDamaged, "holds no downgrade"},
		"downgrade target": {"cluster", []byte(downgradeKey), []byte(`{"enabled":true}`), ErrDamaged,
			"holds no version"},
		"cluster unknown": {"cluster", []byte("x"), nil, ErrVersion, "does not know"},
		"index":           {"meta", []byte(indexKey), []byte{1}, ErrDamaged, "want 8"},
		"conf state":      {"meta", []byte(confStateKey), []byte("{"), ErrDamaged, "holds no configuration"},
		"compaction":      {"meta", []byte(finishedKey), []byte{1}, ErrDamaged, "1 bytes long"},
		"compaction, delete": {"meta", []byte(finishedKey), mvcc.Revision{Main: 5}.EngineKey(true), ErrDamaged,
			"revision of a delete"},
		"meta unknown": {"meta", []byte("x"), nil, ErrVersion, "does not know"},
		"newer version": {"meta", []byte(storageVersionKey), []byte("3.9.0"), ErrVersion,
			"it says version 3.9.0, this program reads up to 3.8"},
		"bad version": {"meta", []byte(storageVersionKey), []byte("new"), ErrDamaged, "holds no version"},
	} {
		t.Run(name, func(t *testing.T) {
			path := edit(t, func(tx *bbolt.Tx) error { return tx.Bucket([]byte(tc.bucket)).Put(tc.key, tc.value) })
			to := newEngine(t, "memory")
			_, err := open(t, path).Import(t.Context(), to, ImportOptions{})
			require.ErrorIs(t, err, tc.cause)
			require.ErrorContains(t, err, path)
			require.ErrorContains(t, err, tc.text)
			got, err := state.SnapshotApplied(snapshot(t, to))
			require.NoError(t, err)
			require.Zero(t, got.Index)
		})
	}
}

func TestBuckets(t *testing.T) {
	for _, b := range allBuckets() {
		path := edit(t, func(tx *bbolt.Tx) error { return tx.DeleteBucket([]byte(b.name)) })
		_, err := open(t, path).Scan(t.Context(), nil, nil)
		require.ErrorIs(t, err, ErrDamaged)
		require.ErrorContains(t, err, `bucket "`+b.name+`" is missing`)
	}
	for _, name := range []string{"a", "leases", "zoo"} {
		path := edit(t, func(tx *bbolt.Tx) error {
			_, err := tx.CreateBucket([]byte(name))
			return err
		})
		_, err := open(t, path).Scan(t.Context(), nil, nil)
		require.ErrorIs(t, err, ErrVersion, name)
	}
	path := edit(t, func(tx *bbolt.Tx) error {
		_, err := tx.Bucket([]byte("key")).CreateBucket([]byte("in"))
		return err
	})
	_, err := open(t, path).Scan(t.Context(), nil, nil)
	require.ErrorIs(t, err, ErrDamaged)
	require.ErrorContains(t, err, "is a bucket where a record must be")
	path = edit(t, func(tx *bbolt.Tx) error {
		b := tx.Bucket([]byte("members"))
		return b.ForEach(func(k, _ []byte) error { return b.Delete(k) })
	})
	_, err = open(t, path).Import(t.Context(), newEngine(t, "memory"), ImportOptions{})
	require.ErrorContains(t, err, "knows no voting member")
}

// TestOlderVersions: before 3.6 there was no version in the file, before 3.5 no term either.
func TestOlderVersions(t *testing.T) {
	older := func(keys ...string) string {
		return edit(t, func(tx *bbolt.Tx) error {
			for _, key := range keys {
				if err := tx.Bucket([]byte(bucketMeta)).Delete([]byte(key)); err != nil {
					return err
				}
			}
			return nil
		})
	}
	c, err := open(t, older(storageVersionKey)).Import(t.Context(), newEngine(t, "memory"), ImportOptions{})
	require.NoError(t, err)
	require.Empty(t, c.Version)
	_, err = open(t, older(storageVersionKey, termKey)).Import(t.Context(), newEngine(t, "memory"), ImportOptions{})
	require.ErrorIs(t, err, ErrVersion)
	require.ErrorContains(t, err, WayFromEtcd34)

	// A restore needs no term.
	restore := ImportOptions{Position: new(position()), NewCluster: true}
	c, err = open(t, older(storageVersionKey, termKey)).Import(t.Context(), newEngine(t, "memory"), restore)
	require.NoError(t, err)
	require.True(t, c.IsBeforeEtcd35())
	require.ErrorIs(t, open(t, older(storageVersionKey, termKey)).CheckPosition(), ErrVersion)
	require.NoError(t, open(t, older(storageVersionKey)).CheckPosition())
}

// TestNextVersion reads a file of the version after the newest known one, unless it has anything
// that is not known.
func TestNextVersion(t *testing.T) {
	newer := func(bucket string, key, value []byte) error {
		path := edit(t, func(tx *bbolt.Tx) error {
			return errors.Join(tx.Bucket([]byte(bucketMeta)).Put([]byte(storageVersionKey), []byte("3.8.0")),
				tx.Bucket([]byte("cluster")).Put([]byte(clusterVersionKey), []byte("3.8.0")),
				tx.Bucket([]byte(bucket)).Put(key, value))
		})
		eng := newEngine(t, "memory")
		c, err := open(t, path).Import(t.Context(), eng, ImportOptions{NewCluster: true, Position: &state.Applied{}})
		if err == nil {
			require.Equal(t, "3.8.0", c.Version)
			_, err := snapshot(t, eng).Get(engine.TableKey(engine.TableCluster, []byte(clusterVersionKey)))
			require.ErrorIs(t, err, engine.ErrNotFound, "a member of this version could not start with it")
		}
		return err
	}
	unknown := []byte("\xfa\x01\x01x") // field 31
	role := []byte("\x0a\x01r")
	revision, kv := mvcc.Revision{Main: 500}, mvcc.KeyValue{
		Key:            []byte("a"),
		CreateRevision: 500,
		ModRevision:    500,
		Version:        1,
	}
	for name, tc := range map[string]struct {
		bucket         string
		key            []byte
		known, unknown []byte
	}{
		"key-value": {"key", revision.EngineKey(false), kv.Encode(), append(kv.Encode(), unknown...)},
		"lease": {"lease", []byte("\x00\x00\x00\x00\x00\x00\x00\x07"), []byte{8, 7},
			append([]byte{8, 7}, unknown...)},
		"user": {"authUsers", []byte("r"), role, append(role, unknown...)},
		"role": {"authRoles", []byte("r"), role, append(role, unknown...)},
		"permission": {"authRoles", []byte("r"), role,
			append(role, append([]byte{0x12, byte(len(unknown))}, unknown...)...)},
		"member": {"members", []byte("a"), []byte(`{"id":10}`), []byte(`{"id":10,"zone":"b"}`)},
		"downgrade": {"cluster", []byte(downgradeKey), []byte(`{"enabled":false}`),
			[]byte(`{"enabled":false,"by":"b"}`)},
	} {
		require.NoError(t, newer(tc.bucket, tc.key, tc.known), name)
		err := newer(tc.bucket, tc.key, tc.unknown)
		require.ErrorIs(t, err, ErrVersion, name)
		require.ErrorContains(t, err, "does not know", name)
	}
}

// sampleFile returns the content of a file with a sample.
func sampleFile(t testing.TB, seed uint64, changes int) []byte {
	t.Helper()
	eng := newEngine(t, "memory")
	fill(t, eng, sample(t, seed, changes))
	return must(os.ReadFile(export(t, eng)))
}

// scan reads a file with a content. An error names the file.
func scan(t testing.TB, path string, content []byte) error {
	t.Helper()
	require.NoError(t, os.WriteFile(path, content, 0o600))
	f, err := Open(t.Context(), path)
	if err == nil {
		_, err = f.Scan(t.Context(), nil, nil)
		require.NoError(t, f.Close())
	}
	if err != nil {
		require.ErrorContains(t, err, path)
	}
	return err
}

// TestCutOff cuts a file at every page and within one: nothing of it may be believed, and nothing
// may crash.
func TestCutOff(t *testing.T) {
	whole, path := sampleFile(t, 12, 60), filepath.Join(t.TempDir(), "cut")
	for n := 0; n < len(whole); n += 2048 {
		require.ErrorIs(t, scan(t, path, whole[:n]), ErrDamaged, n)
	}
}

// TestFlippedBits flips bits in the structure of every page, some hundred of them. A file may read
// as another one than it was only in the bytes of a record; whatever happens, nothing crashes, and
// each refusal names the file.
func TestFlippedBits(t *testing.T) {
	slowtest.Skip(t)
	whole, path := sampleFile(t, 13, 15), filepath.Join(t.TempDir(), "bad")
	refused, bits := 0, 0
	for page := 0; page*4096 < len(whole); page++ {
		for at := range 64 {
			if page >= 2 && at >= 24 && at%8 != page%8 {
				continue
			}
			bits++
			bad := bytes.Clone(whole)
			bad[page*4096+at] ^= 1 << (at % 8)
			if err := scan(t, path, bad); err != nil {
				refused++
				require.True(t, errors.Is(err, ErrDamaged) || errors.Is(err, ErrVersion), "page %d, byte %d: %v",
					page, at, err)
			}
		}
	}
	require.Greater(t, refused, bits/5)
	t.Logf("%d of %d flipped bits were noticed without the checksum", refused, bits)
}

// TestPageReferences writes wrong references, which bbolt would follow out of the file, into pages.
func TestPageReferences(t *testing.T) {
	whole, path := sampleFile(t, 14, 3000), filepath.Join(t.TempDir(), "bad")
	branch := 0
	for page := 2; page*4096 < len(whole); page++ {
		if binary.NativeEndian.Uint16(whole[page*4096+8:]) == flagBranch {
			branch = page * 4096
		}
	}
	require.NotZero(t, branch, "the sample is too small")
	for text, change := range map[string]func(b []byte){
		"is referred to, of":      func(b []byte) { binary.NativeEndian.PutUint64(b[branch+24:], 1<<40) },
		"is referred to twice":    func(b []byte) { copy(b[branch+40:branch+48], b[branch+24:branch+32]) },
		"it says that it is page": func(b []byte) { b[branch] ^= 0xff },
		"it claims to span":       func(b []byte) { binary.NativeEndian.PutUint32(b[branch+12:], 1<<30) },
		"neither branch nor leaf": func(b []byte) { b[branch+8] = 0x40 },
		"it claims to have":       func(b []byte) { binary.NativeEndian.PutUint16(b[branch+10:], 0xffff) },
		"the key of entry 0 lies": func(b []byte) { binary.NativeEndian.PutUint32(b[branch+16:], 1<<31) },
		"checksum error":          func(b []byte) { b[16+16] ^= 1; b[4096+16+16] ^= 1 },
		"list of free pages":      func(b []byte) { freelistOf(b)[8] = 0 },
		"free pages":              func(b []byte) { binary.NativeEndian.PutUint16(freelistOf(b)[10:], 0xfff0) },
	} {
		bad := bytes.Clone(whole)
		change(bad)
		err := scan(t, path, bad)
		require.ErrorIs(t, err, ErrDamaged)
		require.ErrorContains(t, err, text)
	}
}

func freelistOf(b []byte) []byte {
	newest := 0
	if binary.NativeEndian.Uint64(b[4096+16+48:]) > binary.NativeEndian.Uint64(b[16+48:]) {
		newest = 4096
	}
	return b[binary.NativeEndian.Uint64(b[newest+16+32:])*4096:]
}

// FuzzRecords: a check never panics, and what passes is loaded by the packages that own the
// records, so that a member which has converted a file also opens it.
func FuzzRecords(f *testing.F) {
	for i, b := range allBuckets() {
		f.Add(uint8(i), []byte("0123456789abcdefg"), []byte(b.name))
	}
	for key, value := range sample(f, 15, 20) {
		if key[0] < engine.TableMeta {
			f.Add(uint8(5), []byte(key), value)
			continue
		}
		for i, b := range allBuckets() {
			if b.table == key[0] {
				f.Add(uint8(i), []byte(key[1:]), value)
			}
		}
	}
	f.Fuzz(func(t *testing.T, which uint8, key, value []byte) {
		all := allBuckets()
		b := all[int(which)%len(all)]
		if len(key) == 0 || b.check(key, value) != nil {
			return
		}
		eng := newEngine(t, "memory")
		var batch engine.Batch
		if b.name != bucketMeta || string(key) == scheduledKey || string(key) == finishedKey {
			batch.Put(b.engineKey(key), value)
		}
		require.NoError(t, eng.Commit(&batch))
		_, err := state.Open(eng, state.Config{MinTTL: 1})
		require.NoError(t, err, "bucket %s: %q = %q", b.name, key, value)
	})
}

// TestUncheckedReads: what is read of a file before its pages are checked ends with an error if the
// page is damaged or missing.
func TestUncheckedReads(t *testing.T) {
	sound, err := os.ReadFile(edit(t, func(*bbolt.Tx) error { return nil }))
	require.NoError(t, err)
	const page = 4096
	read := func(content []byte) (err error) {
		path := filepath.Join(t.TempDir(), "db")
		require.NoError(t, os.WriteFile(path, content, 0o600))
		f := open(t, path)
		_, blankErr := f.IsEmpty()
		_, _, positionErr := f.Position()
		return errors.Join(blankErr, positionErr)
	}
	require.NoError(t, read(sound))
	require.ErrorIs(t, read(sound[:3*page]), ErrDamaged, "most pages are missing")
	failed := 0
	for at := 2 * page; at < len(sound); at += page {
		damaged := bytes.Clone(sound)
		clear(damaged[at : at+page])
		if err := read(damaged); err != nil {
			require.ErrorIs(t, err, ErrDamaged)
			failed++
		}
	}
	require.NotZero(t, failed)
}

// TestSystemErrorIsNoDamage: an error of the operating system says nothing about a file's content.
func TestSystemErrorIsNoDamage(t *testing.T) {
	t.Parallel()
	_, err := openDB(t.Context(), t.TempDir(), &bbolt.Options{})
	require.ErrorIs(t, err, syscall.EISDIR)
	require.NotErrorIs(t, err, ErrDamaged)
}
