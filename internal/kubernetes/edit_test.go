package kubernetes

import (
	"net/netip"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

var claimEdits = []fieldEdit{
	removeField("spec", "volumeName"), removeField("metadata", "annotations", "a/b.c"),
	setField("Pending", "status", "phase"), setField(time.Unix(60, 0).UTC(), "metadata", "creationTimestamp"),
}

var protobufClaim = envelope("v1", "PersistentVolumeClaim",
	message(1, message(5, "uid"), message(9, integer(1, 1)), message(14, "f"),
		message(12, message(1, "a/b.c"), message(2, "x")), message(12, message(1, "d"), message(2, "y")),
		message(13, message(1, "Job"), message(3, "j"), message(4, "u"), message(5, "batch/v1"), integer(6, 1))),
	message(2, message(3, "disk"), integer(99, 1<<60+1)))

func TestEditKeepsOtherFields(t *testing.T) {
	asJSON, err := Decode(protobufClaim)
	require.NoError(t, err)
	for _, value := range [][]byte{protobufClaim, asJSON} {
		edited, err := editObject(value, claimEdits...)
		require.NoError(t, err)
		require.Equal(t, value[0], edited[0])
		require.Equal(t, objectMeta{
			uid: "uid", isTerminating: true, finalizers: []string{"f"},
			owners: []ownerReference{{"batch/v1", "Job", "j", "u", true}},
		}, readMeta(edited))

		text, err := Decode(edited)
		require.NoError(t, err)
		require.Contains(t, string(text), `"annotations":{"d":"y"},"creationTimestamp":"1970-01-01T00:01:00Z"`)
		require.Contains(t, string(text), `"spec":{"#99":[1152921504606846977]},"status":{"phase":"Pending"}`)
	}
}

func FuzzEdit(f *testing.F) {
	for _, seed := range [][]byte{protobufClaim, protobufClaim[:40], []byte(encrypted), []byte(`{"spec":null}`)} {
		f.Add(seed)
	}
	f.Fuzz(func(t *testing.T, value []byte) {
		before := readMeta(value)
		edited, err := editObject(value, claimEdits...)
		if o, _ := openEnvelope(value); err == nil && o != nil {
			require.Equal(t, before, readMeta(edited))
		}
	})
}

func TestReservation(t *testing.T) {
	address := func(text string) allocation { return allocation{address: netip.MustParseAddr(text)} }
	for _, c := range []struct {
		span string
		allocation
		want []byte // nil for a refusal; bit 1 is set before
	}{
		{"30000-32767", allocation{port: 30000}, []byte{3}},
		{"30000-32767", allocation{port: 30009}, []byte{2, 2}},
		{"30000-32767", allocation{port: 30001}, nil},
		{"30000-32767", allocation{port: 29999}, nil},
		{"10.96.0.0/12", address("10.96.0.1"), []byte{3}},
		{"10.96.0.0/12", address("10.96.0.0"), nil},
		{"10.96.0.0/12", allocation{port: 10}, nil},
		{"fd00::/64", address("fd00::9"), []byte{1, 2}},
		{"fd00::/64", address("fd00::1:0:0:1"), nil},
		{"", address("10.96.0.1"), nil},
	} {
		value := envelope("v1", "RangeAllocation", message(2, c.span), message(3, "\x02"))
		merged, ok := Reservation{allocation: c.allocation}.Apply(value)
		require.Equal(t, c.want != nil, ok, c)
		b, _ := readFields[bitmap](merged)
		require.Equal(t, c.want, b.Data, c)
	}
}
