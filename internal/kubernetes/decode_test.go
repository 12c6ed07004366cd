package kubernetes

import (
	"encoding/json"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	"google.golang.org/protobuf/encoding/protowire"
)

// message returns the encoding of a field with text, or with further fields.
func message(number protowire.Number, parts ...string) string {
	var content []byte
	for _, part := range parts {
		content = append(content, part...)
	}
	return string(protowire.AppendBytes(protowire.AppendTag(nil, number, protowire.BytesType), content))
}

func integer(number protowire.Number, n int64) string {
	return string(protowire.AppendVarint(protowire.AppendTag(nil, number, protowire.VarintType), uint64(n)))
}

func envelope(apiVersion, kind string, fields ...string) []byte {
	return []byte("k8s\x00" + message(1, message(1, apiVersion), message(2, kind)) + message(2, fields...))
}

var metadata = message(1, message(1, "front"), message(2), message(3, "web"))

// tests/kubernetes compares all kinds with the types of Kubernetes.
var objects = []struct {
	name  string
	value []byte
	want  string
}{
	{
		"maps and bytes", envelope("v1", "Secret", metadata, message(2, message(1, "a"), message(2, "\xff")),
			message(2, message(1, "b"), message(2)), integer(5, 0)),
		`{"apiVersion":"v1","data":{"a":"/w==","b":""},"immutable":false,"kind":"Secret","metadata":{"name":"front","namespace":"web"}}`,
	},
	{
		"lists, inlined messages and quantities", envelope("v1", "Pod", message(2,
			message(1, message(1, "data"), message(2, message(2, message(2, message(1, "1Gi"))))),
			message(2, message(1, "<a>"), message(4, "x"), message(4, "y")))),
		`{"apiVersion":"v1","kind":"Pod","spec":{"containers":[{"args":["x","y"],"name":"<a>"}],"volumes":[{"emptyDir":{"sizeLimit":"1Gi"},"name":"data"}]}}`,
	},
	{
		"times and embedded JSON", envelope("coordination.k8s.io/v1", "Lease",
			message(1, message(8, integer(1, 60)), message(9), message(17, message(7, message(1, `{"f:a":{}}`)))),
			message(2, integer(2, -1), message(4, integer(2, 5000)))),
		`{"apiVersion":"coordination.k8s.io/v1","kind":"Lease","metadata":{"creationTimestamp":"1970-01-01T00:01:00Z","managedFields":[{"fieldsV1":{"f:a":{}}}]},` +
			`"spec":{"leaseDurationSeconds":-1,"renewTime":"1970-01-01T00:00:00.000005Z"}}`,
	},
	{
		"numbers or texts", envelope("policy/v1", "PodDisruptionBudget",
			message(2, message(1, integer(2, 3)), message(3, integer(1, 1), message(3, "5%")))),
		`{"apiVersion":"policy/v1","kind":"PodDisruptionBudget","spec":{"maxUnavailable":"5%","minAvailable":3}}`,
	},
	{
		"a newer kind", envelope("new/v1", "Thing", metadata, message(2, "text"), message(2, "\x00"), integer(3, 7)),
		`{"#2":["text","AA=="],"#3":[7],"apiVersion":"new/v1","kind":"Thing","metadata":{"name":"front","namespace":"web"}}`,
	},
	{"a custom resource", []byte(`{"kind":"A","apiVersion":"b/v1"}`), `{"kind":"A","apiVersion":"b/v1"}`},
}

func TestDecode(t *testing.T) {
	for _, c := range objects {
		got, err := Decode(c.value)
		require.NoError(t, err, c.name)
		require.Equal(t, c.want, string(got), c.name)
	}
	_, err := Decode(envelope("v1", "Pod", message(2, "\x0a\x7f")))
	require.ErrorIs(t, err, errDamaged)
	_, err = Decode([]byte(`{"kind":"A"}`))
	require.ErrorContains(t, err, "not a Kubernetes object")
}

func TestIdentify(t *testing.T) {
	require.Equal(t, "Pod web/front", Identify(envelope("v1", "Pod", metadata)).String())
	require.Equal(t, &Object{"b/v1", "A", "", "c"},
		Identify([]byte(` {"kind":"A","apiVersion":"b/v1","metadata":{"name":"c"}}`)))
	for _, other := range []string{"", "k8s\x00", "k8s:enc:aescbc:v1:key:", `{"kind":"A"}`, `["kind"]`} {
		require.Nil(t, Identify([]byte(other)), other)
	}
}

// TestTableIsComplete: each type in the table is a message of the table, or a scalar that
// decodeValue knows.
func TestTableIsComplete(t *testing.T) {
	s := loadSchema()
	require.NotEmpty(t, s.kinds)
	for name, fields := range s.messages {
		for _, f := range fields {
			value, err := s.decodeValue(f.kind, record{}, 0)
			require.NoError(t, err)
			_, isMessage := value.(map[string]any)
			require.Equal(t, s.messages[f.kind] != nil, isMessage, "%s: %v", name, f)
		}
	}
}

func FuzzDecode(f *testing.F) {
	for _, c := range objects {
		f.Add(c.value)
		f.Add(slices.Clone(c.value[:len(c.value)-1]))
	}
	f.Fuzz(func(t *testing.T, value []byte) {
		if text, err := Decode(value); err == nil {
			require.True(t, json.Valid(text))
			require.NotNil(t, Identify(value))
		}
	})
}
