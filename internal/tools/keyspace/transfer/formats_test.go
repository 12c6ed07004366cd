package transfer_test

import (
	"bytes"
	"encoding/binary"
	"encoding/json"
	"fmt"
	"strings"
	"testing"
	"unicode/utf16"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/client/rpcerr"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/revert"
	"github.com/dolmen-io/dolmen/internal/tools/keyspace/transfer"
)

// These files have the keys /a with "blue", and /b with an empty value. tests/integration imports
// the output of the real etcdctl.
const (
	etcdHeader    = `{"header":{"cluster_id":14841639068965178418,"member_id":10276657743932975437,"revision":3}`
	etcdA         = `{"key":"L2E=","create_revision":2,"mod_revision":2,"version":1,"value":"Ymx1ZQ=="}`
	etcdB         = `{"key":"L2I=","create_revision":3,"mod_revision":3,"version":1}`
	etcdctlOutput = etcdHeader + `,"kvs":[` + etcdA + "," + etcdB + `],"count":2}` + "\n"
	consulOutput  = "[\n\t{\n\t\t\"key\": \"/a\",\n\t\t\"flags\": 0,\n\t\t\"value\": \"Ymx1ZQ==\"\n\t},\n" +
		`{"key": "/b", "flags": 0, "value": "", "namespace": "default", "partition": "default"}]`
)

func encodeUTF16(text string, order binary.AppendByteOrder) string {
	var encoded []byte
	for _, unit := range utf16.Encode([]rune(text)) {
		encoded = order.AppendUint16(encoded, unit)
	}
	return string(encoded)
}

// readNew returns the keys of a file that the cluster lacks.
func readNew(t *testing.T, i *transfer.Import, file string) map[string]string {
	defer func() { require.NoError(t, i.Close()) }()
	found := map[string]string{}
	_, err := i.Steps(t.Context(), strings.NewReader(file), func(s revert.Step) error {
		found[string(s.Key())] = string(s.After.Value)
		return nil
	})
	require.NoError(t, err, file)
	return found
}

func TestOtherFormats(t *testing.T) {
	t.Parallel()
	c := newClient(t)
	var indented bytes.Buffer
	require.NoError(t, json.Indent(&indented, []byte(etcdctlOutput), "", "  "))
	windows := strings.ReplaceAll(indented.String(), "\n", "\r\n")

	for _, file := range []string{
		etcdctlOutput, indented.String(), consulOutput,
		encodeUTF16("\ufeff"+windows, binary.LittleEndian), encodeUTF16("\ufeff"+consulOutput, binary.BigEndian),
		etcdA + "\n" + etcdB,            // jq -c .kvs[]
		"[" + etcdB + "," + etcdA + "]", // jq .kvs
		etcdHeader + "}" + etcdctlOutput,
		`{"count":2,"header":{"cluster_id":1.4841639068965179e+19},"kvs":[{"key":"L2I="},` + etcdA + `],"more":false}`,
		// Two pages.
		etcdHeader + `,"kvs":[` + etcdA + `],"more":true,"count":2}` + `{"kvs":[{"key":"L2I=","value":""}],"count":1}`,
		// The JSON gateway has numbers in quotes.
		`{"header":{"revision":"3"},"kvs":[{"key":"L2E=","version":"1","value":"Ymx1ZQ=="},` + etcdB + `],"count":"2"}`,
	} {
		require.Equal(t, map[string]string{"/a": "blue", "/b": ""}, readNew(t, &transfer.Import{Client: c}, file), file)
	}

	// A text of Dolmen's format stays a text, even if it is valid base64.
	long := strings.Repeat("键😀", 20_000)
	file := encodeUTF16("\ufeff"+`{"key":"L2E=","value":"blue"} {"key":"b","value":"`+long+`"}`, binary.LittleEndian)
	require.Equal(t, map[string]string{"L2E=": "blue", "b": long}, readNew(t, &transfer.Import{Client: c}, file))

	p, _ := preview(t, &transfer.Import{Client: c}, strings.Replace(consulOutput, "0", "18446744073709551615", 1))
	require.Equal(t, transfer.Preview{Created: 2, Flagged: 1, Prefix: "/"}, p)
}

// TestLeasesOfEtcd: the ID of a lease is decimal in etcd's JSON.
func TestLeasesOfEtcd(t *testing.T) {
	t.Parallel()
	c := newClient(t)
	lease, err := c.Grant(t.Context(), 1000)
	require.NoError(t, err)
	_, skipped := preview(t, &transfer.Import{Client: c}, fmt.Sprintf(`{"kvs":[{"key":"L2E=","value":"","lease":%d},
		{"key":"L2I=","lease":"%[1]d"}, {"key":"L2M=","lease":7.587862072907432e+18}]}`, lease.ID))
	require.Equal(t, map[string]string{"/a": revert.Leased, "/b": revert.Leased, "/c": revert.LeaseEnded}, skipped)
}

func TestErrorsOfOtherFormats(t *testing.T) {
	t.Parallel()
	const cutOff = etcdHeader + `,"kvs":[` + etcdA + `],"more":true,"count":5}`
	for _, c := range []struct{ file, want string }{
		{encodeUTF16(consulOutput, binary.BigEndian), "without a byte order mark"},
		{cutOff, "line 1: etcdctl returned only 1 of 5 keys"},
		{cutOff + "\n" + `{"kvs":[{"key":"L2I=","value":""}],"count":1}`, "line 1: etcdctl returned only 1 of 5 keys"},
		{etcdHeader + `,"kvs":[` + etcdB + `],"count":1}`, "without --keys-only"},
		{"\n" + etcdB, "line 2: no key has a value"},
		{etcdHeader + `,"count":2}`, "without --count-only"},
		{"/a\nblue\n", `"etcdctl get -w json"`},
		{`{"kvs":[{"key":"/a","value":""}]}`, "the key must be in base64"},
		{`{"kvs":[{"value":""}]}`, `a key needs the field "key"`},
		{`{"kvs":[{"key":"L2E=","lease":"1f"}]}`, "not a decimal ID"},
		{`{"more":1}`, "instead of true or false"},
		{`{"count":"many"}`, "not a whole number"},
		{`{"key":"a","flags":0,"value":"dark red"}`, "the value must be in base64"},
		{`{"key":"a","value":"b","version":1}`, `the field "version" does not fit`},
		{`{"key":"a","value":"b","lease":10}`, "not a hexadecimal ID in quotes"},
	} {
		var damaged *transfer.FileError
		require.ErrorAs(t, readOnly(t.Context(), strings.NewReader(c.file)), &damaged, c.file)
		require.ErrorContains(t, damaged, c.want)
	}
}

func TestNewPrefix(t *testing.T) {
	t.Parallel()
	c := newClient(t)
	const file = `{"key":"/test/a","value":"1"}` + "\n" + `{"key":"/other","value":"2"}`
	move := func(from, to string) *transfer.Import {
		return &transfer.Import{Client: c, Prefix: from, NewPrefix: &to}
	}
	require.Equal(t, map[string]string{"/prod/a": "1"}, readNew(t, move("/test/", "/prod/"), file))
	require.Equal(t, map[string]string{"a": "1"}, readNew(t, move("/test/", ""), file))
	require.Equal(t, map[string]string{"/x/test/a": "1", "/x/other": "2"}, readNew(t, move("", "/x"), file))

	_, err := move("/other", "").Steps(t.Context(), strings.NewReader(file), nil)
	require.ErrorContains(t, err, `line 2: the key "/other" would be empty`)
}

// TestDeniedKeys: the error names the first key that the user may not read or write, and the search
// for it writes nothing.
func TestDeniedKeys(t *testing.T) {
	t.Parallel()
	root := newClient(t, "--bcrypt-cost=4")
	must := func(_ any, err error) { require.NoError(t, err) }
	ctx := t.Context()
	for _, name := range []string{"root", "alice"} {
		must(root.UserAdd(ctx, name, "secret"))
		must(root.RoleAdd(ctx, name))
		must(root.UserGrantRole(ctx, name, name))
	}
	must(root.RoleGrantPermission(ctx, "alice", "/own/", "/own0", clientv3.PermissionType(clientv3.PermReadWrite)))
	must(root.RoleGrantPermission(ctx, "alice", "/read/", "/read0", clientv3.PermissionType(clientv3.PermRead)))
	must(root.AuthEnable(ctx))
	client, err := clientv3.New(clientv3.Config{Endpoints: root.Endpoints(), Username: "alice", Password: "secret"})
	require.NoError(t, err)
	defer client.Close()
	alice := &revert.Client{Client: client, Timeout: root.Timeout}

	for _, folder := range []string{"read", "hidden"} {
		for _, line := range []int{1, 2, 37, 90} {
			var file strings.Builder
			for n := 1; n <= 90; n++ {
				name := "own"
				if n == line || n == 90 {
					name = folder
				}
				fmt.Fprintf(&file, `{"key":"old/%s/%d","value":""}`+"\n", name, n)
			}

			i := &transfer.Import{Client: alice, Prefix: "old", NewPrefix: new("")}
			_, err := i.Steps(ctx, strings.NewReader(file.String()), func(revert.Step) error { return nil })
			verb := "read"
			if err == nil {
				verb = "write"
				_, err = i.Write(ctx, nil)
			}
			require.Equal(t, folder == "read", verb == "write")
			require.ErrorContains(t, err, fmt.Sprintf(`line %d: you may not %s the key "/%s/%[1]d"`, line, verb,
				folder))
			require.True(t, rpcerr.IsRefused(err))
			require.NoError(t, i.Close())
		}
	}
	res, err := alice.Get(ctx, "/own/", clientv3.WithPrefix())
	require.NoError(t, err)
	require.EqualValues(t, 1, res.Header.Revision)
}
