package pemfile

import (
	"bytes"
	"crypto"
	"encoding/binary"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"testing"
	"unicode/utf16"

	"github.com/stretchr/testify/require"
)

// openssl runs an openssl command that writes to the file "out", and returns the contents of that
// file. It skips the test on a machine without openssl.
func openssl(t *testing.T, args ...string) []byte {
	if _, err := exec.LookPath("openssl"); err != nil {
		t.Skip("reads the files that openssl writes:", err)
	}
	cmd := exec.Command("openssl", slices.Insert(args, 1, "-out", "out")...)
	output, err := cmd.CombinedOutput()
	require.NoError(t, err, "%s", output)
	content, err := os.ReadFile("out")
	require.NoError(t, err)
	return content
}

// TestKeys reads keys as openssl writes them, and with the changes that editors make.
func TestKeys(t *testing.T) {
	t.Chdir(t.TempDir())
	forms := map[string][]byte{
		"SEC 1 with parameters": openssl(t, "ecparam", "-genkey", "-name", "prime256v1"),
		"SEC 1":                 openssl(t, "ecparam", "-genkey", "-noout", "-name", "secp384r1"),
		"PKCS#8":                openssl(t, "genpkey", "-algorithm", "RSA"),
		"PKCS#1":                openssl(t, "genrsa", "-traditional", "2048"),
		"Ed25519":               openssl(t, "genpkey", "-algorithm", "ED25519"),
	}
	for name, content := range forms {
		require.NoError(t, os.WriteFile("key", content, 0o600))
		public := openssl(t, "pkey", "-in", "key", "-pubout")
		units := binary.LittleEndian.AppendUint16(nil, 0xFEFF)
		for _, unit := range utf16.Encode([]rune(string(content))) {
			units = binary.LittleEndian.AppendUint16(units, unit)
		}
		for change, changed := range map[string][]byte{
			"as it is":     content,
			"BOM":          append([]byte("\uFEFF"), content...),
			"text before":  append([]byte("Bag Attributes\n    friendlyName: member\n"), content...),
			"Windows":      bytes.ReplaceAll(content, []byte("\n"), []byte("\r\n")),
			"indented":     append([]byte("  "), bytes.ReplaceAll(content, []byte("\n"), []byte("\n  "))...),
			"UTF-16":       units,
			"no last line": bytes.TrimSpace(content),
			"public first": append(bytes.Clone(public), content...),
		} {
			private, err := ParsePrivateKey(changed)
			require.NoError(t, err, "%s, %s", name, change)
			key, err := ParsePublicKey(public)
			require.NoError(t, err, "%s, %s", name, change)
			require.True(t, key.(interface{ Equal(crypto.PublicKey) bool }).Equal(private.Public()),
				"%s, %s", name, change)
		}
		for _, args := range [][]string{{"pkcs8", "-topk8"}, {"pkey", "-traditional", "-aes256"}} {
			if name == "Ed25519" && args[0] == "pkey" {
				continue // it has no traditional form
			}
			_, err := ParsePrivateKey(openssl(t, append(args, "-in", "key", "-passout", "pass:secret")...))
			require.ErrorIs(t, err, ErrEncrypted, name)
		}
		_, err := ParsePrivateKey(content[:len(content)-20])
		require.ErrorContains(t, err, "PEM blocks are damaged or incomplete")
		_, err = ParsePrivateKey(public)
		require.ErrorContains(t, err, `it holds no private key, but a block "PUBLIC KEY"`)
	}
	_, err := ParsePrivateKey([]byte("-----BEGIN OPENSSH PRIVATE KEY-----\nAAAA\n-----END OPENSSH PRIVATE KEY-----\n"))
	require.ErrorContains(t, err, `its block "OPENSSH PRIVATE KEY" is damaged or of an unknown kind`)
	_, err = ParsePublicKey([]byte("-----BEGIN PUBLIC KEY-----\nAAAA\n-----END PUBLIC KEY-----\n"))
	require.ErrorContains(t, err, "it holds no public key")
	_, err = ParsePublicKey(nil)
	require.ErrorIs(t, err, ErrNoBlock)
}

// TestCertificates reads a certificate and its key from a single file, which many tools write.
func TestCertificates(t *testing.T) {
	dir := t.TempDir()
	t.Chdir(dir)
	cert := openssl(t, "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=member", "-keyout", "key")
	key, err := os.ReadFile(filepath.Join(dir, "key"))
	require.NoError(t, err)
	both := append(bytes.Clone(key), cert...)
	certs, err := ParseCertificates(both)
	require.NoError(t, err)
	require.Len(t, certs, 1)
	require.Equal(t, "member", certs[0].Subject.CommonName)
	private, err := ParsePrivateKey(both)
	require.NoError(t, err)
	public, err := ParsePublicKey(cert)
	require.NoError(t, err)
	require.Equal(t, private.Public(), public)
	_, err = ParseCertificates(key)
	require.ErrorContains(t, err, "it holds no certificate")
	require.True(t, HasBlock(cert))
	require.False(t, HasBlock(certs[0].Raw))
}

// FuzzDecode decodes arbitrary files.
func FuzzDecode(f *testing.F) {
	f.Add([]byte("-----BEGIN EC PARAMETERS-----\nBggqhkjOPQMBBw==\n-----END EC PARAMETERS-----\n"))
	f.Add([]byte("\xff\xfe-\x00"))
	f.Fuzz(func(t *testing.T, content []byte) {
		blocks, err := Decode(content)
		if (err == nil) != (len(blocks) > 0) {
			t.Fatalf("%d blocks and error %v", len(blocks), err)
		}
		_, _ = ParsePrivateKey(content)
		_, _ = ParsePublicKey(content)
		_, _ = ParseCertificates(content)
	})
}
