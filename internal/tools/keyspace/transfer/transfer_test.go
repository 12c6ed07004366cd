package transfer_test

import (
	"bytes"
	"context"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"strings"
	"testing"
	"testing/iotest"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/testkit/embedtest"
	"github.com/dolmen-io/dolmen/internal/testkit/slowtest"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/revert"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/transfer"
)

func newClient(t *testing.T, flags ...string) *revert.Client {
	client, err := clientv3.New(clientv3.Config{Endpoints: embedtest.Start(t, flags...).Endpoints()})
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, client.Close()) })
	return &revert.Client{Client: client, Timeout: time.Minute}
}

func put(t *testing.T, c *revert.Client, key, value string, options ...clientv3.OpOption) int64 {
	res, err := c.Put(t.Context(), key, value, options...)
	require.NoError(t, err)
	return res.Header.Revision
}

func readAll(t *testing.T, c *revert.Client) map[string]string {
	res, err := c.Get(t.Context(), "", clientv3.WithPrefix())
	require.NoError(t, err)
	all := map[string]string{}
	for _, kv := range res.Kvs {
		all[string(kv.Key)] = string(kv.Value)
	}
	return all
}

// preview runs the steps of an import, and returns the reasons of the skipped keys.
func preview(t *testing.T, i *transfer.Import, file string) (transfer.Preview, map[string]string) {
	t.Cleanup(func() { require.NoError(t, i.Close()) })
	skipped := map[string]string{}
	p, err := i.Steps(t.Context(), strings.NewReader(file), func(s revert.Step) error {
		if s.Skipped != "" {
			skipped[string(s.Key())] = s.Skipped
		}
		return nil
	})
	require.NoError(t, err)
	return p, skipped
}

func write(t *testing.T, i *transfer.Import) revert.Result {
	result, err := i.Write(t.Context(), func(s revert.Step) { t.Errorf("%q is skipped: %s", s.Key(), s.Skipped) })
	require.NoError(t, err)
	return result
}

func TestLoweredObjects(t *testing.T) {
	t.Parallel()
	c := newClient(t)
	put(t, c, "a", "")
	const object = `{"key":"/t/secrets/n/s","value":"k8s:enc:aesgcm:v1:key1:x"}`
	const ofEtcd = `{"key":"cw==","value":"azhzOmVuYzp4","mod_revision":%d}`
	for file, want := range map[string]int{
		`{"keys": [` + object + `, {"key":"b","value":""}], "revision": 3}`: 1,
		`{"revision": 2, "keys": [` + object + `]}`:                         0,
		`{"revision": 3, "keys": [{"key":"b","value":""}]}`:                 0,
		fmt.Sprintf(`{"header":{"revision":3},"kvs":[`+ofEtcd+`]}`, 1):      1,
		fmt.Sprintf(ofEtcd, 3):                                              1,
	} {
		p, _ := preview(t, &transfer.Import{Client: c}, file)
		require.Equal(t, want, p.Lowered, file)
	}
}

// TestRoundTrip: export and import give back random keys and values, also to a cluster with low
// limits, and after an editor has saved the file in its own way.
func TestRoundTrip(t *testing.T) {
	t.Parallel()
	from, to := newClient(t), newClient(t, "--max-txn-ops=7", "--max-request-bytes=100000")
	pieces := []string{
		"a", "/", " ", "\x00", "\xff", "\n", "\r\n", "\r", "\t", `"`, `\`, `\ufffd`, "\ufffd", "\ufeff", "\u2028", "<&>", "键",
		"👩\u200d💻", "\xed\xa0\x80", "\x1b[2J", "]}", ",",
	}
	random := rand.New(rand.NewPCG(1, 2))
	generate := func(least int) (text string) {
		for range least + random.IntN(5) {
			text += pieces[random.IntN(len(pieces))]
		}
		return text
	}
	for i := range 1300 {
		value := generate(0)
		if i%100 == 0 {
			value += strings.Repeat(generate(1), 50_000)[:50_000]
		}
		put(t, from, generate(1), value)
	}
	want := readAll(t, from)

	var file bytes.Buffer
	done, err := transfer.Export{Client: from, Keys: revert.WithPrefix("")}.Write(t.Context(), &file)
	require.NoError(t, err)
	require.Len(t, want, done.Keys)
	require.NotContains(t, file.String(), "\x1b")

	var indented bytes.Buffer
	require.NoError(t, json.Indent(&indented, file.Bytes(), "", "\t"))
	for _, saved := range []string{
		file.String(), "\ufeff" + strings.ReplaceAll(file.String(), "\n", "\r\n"), indented.String(),
	} {
		_, err := to.Delete(t.Context(), "", clientv3.WithPrefix())
		require.NoError(t, err)
		i := &transfer.Import{Client: to}
		preview(t, i, saved)
		require.Empty(t, readAll(t, to))
		require.Equal(t, len(want), write(t, i).Restored)
		require.Equal(t, want, readAll(t, to))
	}

	again, _ := preview(t, &transfer.Import{Client: to}, file.String())
	require.Equal(t, transfer.Preview{Same: len(want)}, again)
}

// TestExportIsOneRevision: writes during an export are not in the file.
func TestExportIsOneRevision(t *testing.T) {
	t.Parallel()
	c := newClient(t)
	var revision int64
	for i := range 100 {
		revision = put(t, c, fmt.Sprintf("a/%02d", i), "old")
	}

	var file strings.Builder
	done, err := transfer.Export{Client: c, Keys: revert.WithPrefix("a/"), Omit: func(kv *mvccpb.KeyValue) bool {
		put(t, c, "a/99", "new")
		return string(kv.Key) == "a/50"
	}}.Write(t.Context(), &file)
	require.NoError(t, err)
	require.Equal(t, transfer.Exported{Revision: revision, Keys: 99, Bytes: 99 * 7, Omitted: 1}, done)
	require.NotContains(t, file.String(), "new")
	require.NotContains(t, file.String(), "a/50")

	// A compaction ends an export, and its file cannot be imported.
	file.Reset()
	_, err = transfer.Export{Client: c, Keys: revert.WithPrefix("a/"), Omit: func(*mvccpb.KeyValue) bool {
		_, err := c.Compact(t.Context(), put(t, c, "b", ""))
		return err != nil
	}}.Write(t.Context(), &file)
	var compacted *revert.CompactedError
	require.ErrorAs(t, err, &compacted)
	_, err = (&transfer.Import{Client: c}).Steps(t.Context(), strings.NewReader(file.String()), nil)
	var damaged *transfer.FileError
	require.ErrorAs(t, err, &damaged)
}

func TestImportGuards(t *testing.T) {
	t.Parallel()
	c := newClient(t)
	put(t, c, "a/same", "1")
	put(t, c, "a/other", "mine")
	const file = `{"key":"a/same","value":"1"} {"key":"a/other","value":"2"} {"key":"a/new","value":"3"}
		[{"key":"a/late","value":"4"}, {"key":"a/refused","value":""}, {"key":"b","value":"5"},]`
	newImport := func(revision int64, overwrite bool) *transfer.Import {
		return &transfer.Import{
			Client: c, Prefix: "a/", Revision: revision, Overwrite: overwrite,
			Refuse: func(c revert.Change) string { return map[string]string{"a/refused": "no"}[string(c.Key())] },
		}
	}

	first := newImport(0, false)
	p, skipped := preview(t, first, file)
	require.Equal(t, transfer.Preview{Created: 2, Skipped: 2, Same: 1, Outside: 1, Prefix: "a/"}, p)
	require.Equal(t, map[string]string{"a/other": transfer.Exists, "a/refused": "no"}, skipped)

	// Another client writes two keys after the preview.
	put(t, c, "a/late", "theirs")
	put(t, c, "a/other", "theirs")
	second := newImport(first.Revision, true)
	preview(t, second, file)
	result, err := second.Write(t.Context(), func(s revert.Step) { require.Equal(t, revert.Changed, s.Skipped) })
	require.NoError(t, err)
	require.Equal(t, []int{1, 3}, []int{result.Restored, result.Skipped})
	require.Equal(t, map[string]string{"a/same": "1", "a/other": "theirs", "a/new": "3", "a/late": "theirs"},
		readAll(t, c))

	third := newImport(0, true)
	preview(t, third, file)
	write(t, third)
	require.Equal(t, map[string]string{"a/same": "1", "a/other": "2", "a/new": "3", "a/late": "4"}, readAll(t, c))
}

// TestImportContinues: after an interruption, the result counts the written keys, and another
// import writes the rest.
func TestImportContinues(t *testing.T) {
	t.Parallel()
	c := newClient(t)
	var file strings.Builder
	for i := range 250 {
		fmt.Fprintf(&file, `{"key":"%03d","value":"v"}`+"\n", i)
	}
	first := &transfer.Import{Client: c}
	preview(t, first, file.String())
	put(t, c, "100", "v") // the second transaction finds it

	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	result, err := first.Write(ctx, func(revert.Step) { cancel() })
	require.ErrorIs(t, err, context.Canceled)
	require.Equal(t, 100, result.Restored)

	second := &transfer.Import{Client: c}
	preview(t, second, file.String())
	write(t, second)
	require.Len(t, readAll(t, c), 250)
}

// TestRateLimits: export and import wait if the cluster limits requests or puts per second.
func TestRateLimits(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel()
	for _, flag := range []string{"--max-client-requests=5", "--prefix-limits=/a/=1/s"} {
		c := newClient(t, flag)
		var file strings.Builder
		for i := range 250 {
			fmt.Fprintf(&file, `{"key":"/a/%03d","value":"v"}`+"\n", i)
		}
		i := &transfer.Import{Client: c}
		preview(t, i, file.String())
		require.Equal(t, 250, write(t, i).Restored, flag)

		done, err := transfer.Export{Client: c, Keys: revert.WithPrefix("")}.Write(t.Context(), io.Discard)
		require.NoError(t, err, flag)
		require.Equal(t, 250, done.Keys, flag)
	}
}

// TestManyLeasesAtALimitedRate: the preview asks for each lease, and waits if it asks too fast.
func TestManyLeasesAtALimitedRate(t *testing.T) {
	slowtest.Skip(t)
	t.Parallel()
	c := newClient(t, "--max-client-requests=10")
	var file strings.Builder
	for i := range 25 {
		fmt.Fprintf(&file, `{"key":"%d","value":"v","lease":"%x"}`+"\n", i, i+1)
	}

	_, skipped := preview(t, &transfer.Import{Client: c, Leased: true}, file.String())
	require.Len(t, skipped, 25)
	require.Equal(t, revert.LeaseEnded, skipped["24"])
}

func TestLeases(t *testing.T) {
	t.Parallel()
	c := newClient(t)
	lease, err := c.Grant(t.Context(), 1000)
	require.NoError(t, err)
	put(t, c, "lock", "me", clientv3.WithLease(lease.ID))

	var file strings.Builder
	done, err := transfer.Export{Client: c, Keys: revert.WithPrefix("")}.Write(t.Context(), &file)
	require.NoError(t, err)
	require.Equal(t, transfer.Exported{Revision: 2, Leased: 1}, done)
	require.Equal(t, `{"dolmen_export": 1, "revision": 2, "keys": [`+"\n]}\n", file.String())
	_, err = transfer.Export{Client: c, Keys: revert.WithPrefix(""), Leased: true}.Write(t.Context(), &file)
	require.NoError(t, err)

	_, skipped := preview(t, &transfer.Import{Client: c, Overwrite: true}, `{"key":"lock","value":"you"}`)
	require.Equal(t, revert.Leased, skipped["lock"])
	_, skipped = preview(t, &transfer.Import{Client: c}, `{"key":"lock","value":"me"}`)
	require.Equal(t, revert.Leased, skipped["lock"], "the key has its value, but will expire")
	_, err = c.Delete(t.Context(), "lock")
	require.NoError(t, err)
	_, skipped = preview(t, &transfer.Import{Client: c}, file.String())
	require.Equal(t, revert.Leased, skipped["lock"])
	i := &transfer.Import{Client: c, Leased: true}
	preview(t, i, file.String())
	require.Equal(t, 1, write(t, i).Restored)

	_, err = c.Revoke(t.Context(), lease.ID)
	require.NoError(t, err)
	require.Empty(t, readAll(t, c), "the key had its lease again")
	_, skipped = preview(t, &transfer.Import{Client: c, Leased: true}, file.String())
	require.Equal(t, revert.LeaseEnded, skipped["lock"])
	i = &transfer.Import{Client: c, WithoutLease: true}
	preview(t, i, file.String())
	write(t, i)
	require.Equal(t, map[string]string{"lock": "me"}, readAll(t, c))
}

// readOnly reads a file without a cluster: none of its keys is to be imported.
func readOnly(ctx context.Context, file io.Reader) error {
	_, err := (&transfer.Import{Prefix: strings.Repeat("no key begins so", 100)}).Steps(ctx, file, nil)
	return err
}

func TestFileErrors(t *testing.T) {
	t.Parallel()
	const start = "{\"dolmen_export\": 1, \"revision\": 2, \"keys\": [\r\n{\"key\":\"a\",\"value\":\"1\"},\n"
	for file, want := range map[string]string{
		"\ufeff\n":                                   "line 2: the file is empty",
		"\xff\xfe{\x00\"\x00\x00\xd8\"\x00":          "line 1: a text has an invalid character",
		"\xff\xfe{\x00\"\x00":                        "line 1: the file ends too early",
		"\x1f\x8b\x08":                               "line 1: the file is compressed",
		"a: b":                                       "line 1: found 'a' instead of {",
		`[{"Key":"a"}]`:                              `line 1: the field "Key" is unknown; the file must be JSON from`,
		`{"dolmen_export":2}`:                        "line 1: the file has format 2",
		`{"revision":"2"}`:                           `line 1: found '"' instead of a number`,
		start + `{"key":"a","value":"2"}]}`:          `line 3: the key "a" is also in line 2`,
		start + `{"key":"b","key":"c"}]}`:            `line 3: the field "key" is there twice`,
		start + `{"key":"b"}]}`:                      `line 3: a key needs either the field "value" or "value_base64"`,
		start + `{"value":"b"}]}`:                    `line 3: a key needs either the field "key"`,
		start + `{"key":"","value":""}]}`:            "line 3: the key is empty",
		start + `{"key":"b","value":1}]}`:            "line 3: found '1' instead of the value as a text in quotes",
		start + `{"key":"b","value_base64":"?"}]}`:   "line 3: value_base64 is damaged",
		start + `{"key":"b","value":"C:\dir"}]}`:     `; write a backslash as \\`,
		start + `{"key":"b","value":"\ud800"}]}`:     "line 3: a text has an invalid character",
		start + "{\"key\":\"b\",\"value\":\"\xe4\"":  "line 3: a text has an invalid character",
		start + "{\"key\":\"b\n\"}]}":                "line 3: a text lacks its closing quote",
		start + `{"key":"b","value":"","lease":"x"}`: `line 3: the lease "x" is not a hexadecimal ID`,
		start + `{"key":"b","value":""}` + "\n{":     "line 4: found '{' instead of , or ]",
	} {
		var damaged *transfer.FileError
		require.ErrorAs(t, readOnly(t.Context(), strings.NewReader(file)), &damaged, file)
		require.ErrorContains(t, damaged, want)
	}

	whole := start + `{"key":"b","value":"\"\\"}` + "\n]}"
	require.NoError(t, readOnly(t.Context(), iotest.OneByteReader(strings.NewReader(whole))))
	for end := 1; end < len(whole); end++ {
		require.ErrorContains(t, readOnly(t.Context(), strings.NewReader(whole[:end])), "the file ends too early")
	}
}

func FuzzFile(f *testing.F) {
	f.Add(`{"dolmen_export":1,"keys":[{"key":"a","value_base64":"AA==","lease":"1f"}]}`)
	f.Add(etcdctlOutput)
	f.Add(consulOutput)
	f.Add(encodeUTF16("\ufeff"+etcdctlOutput, binary.LittleEndian))
	f.Fuzz(func(t *testing.T, file string) {
		var damaged *transfer.FileError
		if err := readOnly(t.Context(), strings.NewReader(file)); err != nil && !errors.As(err, &damaged) {
			t.Fatal(err)
		}
	})
}

// TestHugeValue: an import gives up long before it has read such a value into memory.
func TestHugeValue(t *testing.T) {
	chunk := strings.Repeat("a", 1<<20)
	parts := []io.Reader{strings.NewReader(`{"key":"k","value":"`)}
	for range 65 {
		parts = append(parts, strings.NewReader(chunk))
	}

	_, err := new(transfer.Import).Steps(t.Context(), io.MultiReader(parts...), nil)
	require.ErrorContains(t, err, "longer than 64 MiB")
}
