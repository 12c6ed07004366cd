package input

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

var envFiles = []struct{ text, value, note, err string }{
	{text: "ETCD_A=x", value: "x"},
	{text: "\ufeff# comment\r\n; comment\r\n\r\n  ETCD_A = x y \t\r\n", value: "x y"},
	{text: "ETCD_A=1\nETCD_A=2\n", value: "2"},
	{text: "ETCD_A=\nB=2", value: ""},
	{text: `ETCD_A=" x " 'y'`, value: " x y"},
	{text: `ETCD_A=it's "x"`, value: `it's "x"`},
	{text: `ETCD_A=x # comment`, value: "x # comment"},
	{text: `ETCD_A="x" # comment`, value: "x# comment"},
	{text: "ETCD_A\n", value: "inherited"},
	{text: "ETCD_B\n", note: "has no value"},
	{text: `ETCD_A="\"\n\\"`, value: `"\n\`, note: "Docker keeps backslashes"},
	{text: `ETCD_A=\x\ \`, value: "x ", note: "Docker keeps backslashes"},
	{text: "\nETCD_A=a,\\\nb\n", value: "a,b", note: "line 2 was read as systemd"},
	{text: "ETCD_A=\"a,\\\nb\nc\"\n", value: "a,b\nc", note: "line 1 was read as systemd"},
	{text: "ETCD_A=${B}", value: "${B}", note: "not expanded"},
	{text: "export ETCD_A=x", value: "x", note: "export"},
	{text: "\ufeffETCD_A=x", value: "x", note: "byte order mark"},
	{text: "A='1\n2'\nETCD_A=\"secret\nB=1", err: "line 3: the closing quote is missing"},
	{text: "password: secret", err: "line 1: expected NAME=value"},
	{text: "\xff\xfeE\x00", err: "UTF-16"},
}

func TestEnvFile(t *testing.T) {
	for _, c := range envFiles {
		v := Variables{}
		notes, err := v.AddFile(c.text, Variables{"ETCD_A": "inherited"})
		if c.err != "" {
			require.ErrorContains(t, err, c.err)
			require.NotContains(t, err.Error(), "secret")
			continue
		}
		require.NoError(t, err, c.text)
		require.Equal(t, c.value, v["ETCD_A"], c.text)
		require.Equal(t, c.note == "", len(notes) == 0, c.text)
		require.Contains(t, strings.Join(notes, "\n"), c.note)
	}
}

// FuzzEnvFile checks that the variables of any accepted file survive being quoted and read again.
func FuzzEnvFile(f *testing.F) {
	for _, c := range envFiles {
		f.Add(c.text)
	}
	escape := strings.NewReplacer(`\`, `\\`, `"`, `\"`)
	f.Fuzz(func(t *testing.T, text string) {
		first, second := Variables{}, Variables{}
		if _, err := first.AddFile(text, nil); err != nil {
			return
		}
		var quoted strings.Builder
		for name, value := range first {
			quoted.WriteString(name + `="` + escape.Replace(value) + "\"\r\n")
		}
		_, err := second.AddFile(quoted.String(), nil)
		require.NoError(t, err)
		require.Equal(t, first, second)
	})
}
