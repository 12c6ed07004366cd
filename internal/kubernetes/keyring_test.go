package kubernetes

import (
	"bytes"
	"crypto/aes"
	"crypto/cipher"
	"encoding/base64"
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/crypto/nacl/secretbox"
)

func TestKeyring(t *testing.T) {
	const key = DefaultRegistry + "secrets/n/s"
	secret, text := [32]byte{1}, []byte(`{"apiVersion":"v1","kind":"Secret","metadata":{"name":"s"}}`)
	block, err := aes.NewCipher(secret[:])
	require.NoError(t, err)
	gcm, err := cipher.NewGCM(block)
	require.NoError(t, err)
	padding := 16 - len(text)%16
	cbc := append(bytes.Clone(text), bytes.Repeat([]byte{byte(padding)}, padding)...)
	cipher.NewCBCEncrypter(block, make([]byte, 16)).CryptBlocks(cbc, cbc)

	for kind, data := range map[string][]byte{
		"aescbc":    append(make([]byte, 16), cbc...),
		"aesgcm":    gcm.Seal(make([]byte, 12), make([]byte, 12), text, []byte(key)),
		"secretbox": secretbox.Seal(make([]byte, 24), text, &[24]byte{}, &secret),
	} {
		value := append([]byte("k8s:enc:"+kind+":v1:a:"), data...)
		for _, c := range []struct {
			resource, name string
			secret         [32]byte
			value          []byte
			want           bool
		}{
			{"secrets", "a", secret, value, true},
			{"*.*", "a", secret, value, true},
			{"*.", "a", secret, value, true},
			{"*.apps", "a", secret, value, false},
			{"secrets", "b", secret, value, false},
			{"secrets", "a", [32]byte{2}, value, false},
			{"secrets", "a", secret, value[:25], false},
			{"secrets", "a", secret, text, false},
			{"configmaps", "a", secret, text, true},
		} {
			k, err := ParseKeyring(fmt.Appendf(nil, `{kind: EncryptionConfiguration, resources: [{resources: [%q], `+
				`providers: [{%s: {keys: [{name: %s, secret: %q}]}}]}]}`,
				c.resource, kind, c.name, base64.StdEncoding.EncodeToString(c.secret[:])))
			require.NoError(t, err)
			isReadable, isKnown := k.reads(secrets, key, c.value)
			require.True(t, isKnown)
			require.Equal(t, c.want, isReadable, "%s: %v", kind, c)
		}
	}

	_, err = ParseKeyring([]byte("resources: sesame"))
	require.EqualError(t, err, "it is not a valid EncryptionConfiguration")
}
