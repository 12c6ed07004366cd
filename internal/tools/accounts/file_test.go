package accounts

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func mustParse(t *testing.T, text string) *File {
	t.Helper()
	file, err := Parse(strings.NewReader(text))
	require.NoError(t, err)
	return file
}

func TestMistakesHaveTheirLine(t *testing.T) {
	const role, user = "roles:\n  r:\n    - ", "users:\n  u:\n    "
	for text, want := range map[string]string{
		"user: {}":                                          `line 1: unknown field "user"`,
		"users: [a]":                                        "line 1: expected entries",
		"users:\n  a:\n  a:":                                `line 3: "a" is already in line 2`,
		"users:\n  '':":                                     "line 2: expected a text of 1 to",
		"roles:\n  root: []":                                "line 2: the role \"root\" is reserved",
		"roles:\n  dolmen-revoked/x: []":                    "line 2: the role \"dolmen-revoked/x\" is reserved",
		user + "password: hunter2":                          `line 3: unknown field "password"`,
		user + "roles: a":                                   "line 3: expected a list",
		user + "roles: [a, a]":                              "line 3: the user has the role",
		user + "{password-env: A, password-file: b}":        "line 3: give either",
		role + "{access: read, prefix: }":                   "line 3: expected a text",
		role + "{access: read, key: ''}":                    "line 3: a key cannot be empty",
		role + "{access: read}":                             "line 3: a permission needs",
		role + "{access: read, key: a, prefix: a}":          "line 3: a permission needs",
		role + "{access: read, from: b, to: a}":             "line 3: the range is empty",
		role + "{access: all, key: a}":                      "line 3: access must be",
		role + "{key: a}":                                   "line 3: access must be",
		role + "&p {access: read, key: a}\n    - *p":        "line 4: the role already has",
		role + "access: read\n      prefix: !internal/":     "line 4: YAML reads a word that begins with !",
		role + "access: read\n      prefix: |":              "line 4: YAML reads | and >",
		role + "access: read\n      prefix: >\n        /a/": "line 4: YAML reads | and >",
		role + `{access: read, prefix: ""}`:                 "for all keys, write keys: all",
		role + "{access: read, keys: /a/}":                  "line 3: the only value of keys is all",
		role + "{access: read, prefix: /shop/*}":            "line 3: * is no wildcard",
		role + "{access: read, key: /shop/*/a}":             "line 3: * is no wildcard",
		"users:\n  <<: {roles: [root]}":                     "line 2: merge keys",
		"users: &u {a: *u}":                                 "line 1: the file is nested too deeply",
		"authentication: true":                              "line 1: authentication must be on or off",
		"revocations:\n  a: yesterday":                      "line 2: expected the time",
	} {
		_, err := Parse(strings.NewReader(text))
		require.ErrorAs(t, err, new(*FileError), text)
		require.ErrorContains(t, err, want, text)
		require.NotContains(t, err.Error(), "hunter2")
	}

	for _, empty := range []string{"", "# nothing\n", "---\n"} {
		_, err := Parse(strings.NewReader(empty))
		require.ErrorIs(t, err, ErrEmptyFile)
	}
	_, err := Parse(strings.NewReader("users: {}\n---\nroles: {}"))
	require.ErrorContains(t, err, "second document")
	_, err = Parse(strings.NewReader("users: {}\n---\n---\nroles: {}"))
	require.ErrorContains(t, err, "second document")
	_, err = Parse(strings.NewReader("users: {}\nroles: a: b"))
	require.ErrorContains(t, err, "line 2")
}

func TestAliasesAreBounded(t *testing.T) {
	share := func(permissions, roles int) string {
		var text strings.Builder
		text.WriteString("roles:\n  first: &shared\n")
		for i := range permissions {
			fmt.Fprintf(&text, "    - {access: read, key: k%d}\n", i)
		}
		for i := range roles {
			fmt.Fprintf(&text, "  r%d: *shared\n", i)
		}
		return text.String()
	}

	require.Len(t, mustParse(t, share(20, 500)).Roles, 501)
	_, err := Parse(strings.NewReader(share(500, 500)))
	require.ErrorContains(t, err, "aliases expand too far")
}

const readable = `authentication: on
users:
  app:
    roles: [app, empty]
  other:
    roles: []
  root:
    roles: [root]
roles:
  app:
    - {access: read, keys: all}
    - {access: readwrite, key: /app}
    - {access: write, prefix: /app/}
    - {access: read, from: a, to: c}
    - {access: read, from: z}
  empty: []
revocations:
  old: "2027-01-05T19:33:37.123456789Z"
`

func TestEncode(t *testing.T) {
	text, err := mustParse(t, readable).Encode()
	require.NoError(t, err)
	require.Equal(t, readable, string(text))
}

func TestWithAccessTo(t *testing.T) {
	s := mustParse(t, readable).Set
	delete(s.Roles["app"], prefixRange(""))
	for key, want := range map[string]int{"/app": 1, "/app2": 0, "/app/x": 1, "b": 1, "c": 0, "zz": 1} {
		found := s.WithAccessTo(key)
		require.Len(t, found.Roles["app"], want, key)
		require.Len(t, found.Users["app"].Roles, want, key)
		require.Len(t, found.Users, 1+want, key)
	}
}

// FuzzEncode: any name and key is read back as the same bytes.
func FuzzEncode(f *testing.F) {
	for _, text := range []string{
		"a", "\xff\x00", "null", "~", "007", "true", "a: b", "a,b]", " a\n", "<<", "\x00", "é#", "2027-01-05",
		"/a/*", "!a", "|", strings.Repeat("*", 200),
		strings.Repeat("\xfe", 200),
	} {
		f.Add(text)
	}
	f.Fuzz(func(t *testing.T, text string) {
		_, _ = Parse(strings.NewReader(text))
		if text == "" || text == "root" || len(text) > 1000 {
			return
		}
		want := Set{
			Users: map[string]User{text: {Roles: []string{text}}},
			Roles: map[string]Role{text: {{Key: text}: Read, prefixRange(text): Write, {text, text + "x"}: ReadWrite}},
		}
		encoded, err := want.Encode()
		require.NoError(t, err)
		require.Equal(t, want, mustParse(t, string(encoded)).Set, "%s", encoded)
	})
}

func TestReadPassword(t *testing.T) {
	dir := t.TempDir()
	require.NoError(t, os.WriteFile(filepath.Join(dir, "p"), []byte("\ufeff se cret \r\n\n"), 0o600))
	variables := map[string]string{"SET": "secret", "LONG": strings.Repeat("x", 73), "LINE": "secret\n"}
	for source, want := range map[Source]string{
		{File: "p"}: " se cret ", {File: filepath.Join(dir, "p")}: " se cret ", {Variable: "SET"}: "secret",
		{File: "missing"}: "", {Variable: "UNSET"}: "", {Variable: "$SET"}: "", {Variable: "LONG"}: "",
		{Variable: "LINE"}: "",
	} {
		password, err := source.ReadPassword(dir, func(name string) string { return variables[name] })
		require.Equal(t, want, password)
		if want == "" {
			require.ErrorAs(t, err, new(*FileError))
		}
	}
}
