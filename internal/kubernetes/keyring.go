package kubernetes

import (
	"bytes"
	"crypto/aes"
	"crypto/cipher"
	"errors"
	"slices"
	"strings"

	"golang.org/x/crypto/nacl/secretbox"
	"sigs.k8s.io/yaml"
)

// Keyring is the EncryptionConfiguration of kube-apiserver. It tells whether that can read a value.
type Keyring struct {
	Kind      string
	Resources []struct {
		Resources []string
		Providers []map[string]provider
	}
}

type provider struct {
	Name string // of a KMS
	Keys []struct {
		Name   string
		Secret []byte
	}
}

// ParseKeyring parses an EncryptionConfiguration.
func ParseKeyring(text []byte) (*Keyring, error) {
	var k Keyring
	// The parser's error could quote a secret.
	if yaml.Unmarshal(text, &k) != nil || k.Kind != "EncryptionConfiguration" || len(k.Resources) == 0 {
		return nil, errors.New("it is not a valid EncryptionConfiguration")
	}
	return &k, nil
}

// reads reports whether the API server can read the value of a key in a folder. isKnown is false
// without a Keyring, and where only a KMS has the answer.
func (k *Keyring) reads(resource, key string, value []byte) (isReadable, isKnown bool) {
	if k == nil {
		return false, false
	}
	providers := k.listProviders(resource)
	rest, isEncrypted := bytes.CutPrefix(value, []byte("k8s:enc:"))
	if len(providers) == 0 {
		return !isEncrypted, true
	}

	for _, byType := range providers {
		for kind, p := range byType {
			if kind == "identity" && !isEncrypted {
				return true, true
			}
			if label := FindEncryption(value); kind == "kms" && slices.Contains(
				[]string{"kms:v1:" + p.Name, kmsV2 + p.Name}, label) {
				return false, false
			}
			for _, c := range p.Keys {
				data, ok := bytes.CutPrefix(rest, []byte(kind+":v1:"+c.Name+":"))
				if ok && decrypts(kind, c.Secret, data, key) {
					return true, true
				}
				// aescbc has no checksum, so any valid padding ends the search.
				if ok && kind == "aescbc" && openCBC(c.Secret, data) != nil {
					return false, true
				}
			}
		}
	}
	return false, true
}

// listProviders returns the providers for a folder. Entries that name it come before wildcards.
func (k *Keyring) listProviders(resource string) (named []map[string]provider) {
	group, name, isCustom := strings.Cut(resource, "/")
	if !isCustom {
		group, name = "", resource
	}
	switch resource {
	case nodes:
		name = "nodes"
	case services:
		name, group = "services", ""
	case endpoints:
		name, group = "endpoints", ""
	case "ingress":
		name = "ingresses"
	case "controllers":
		name = "replicationcontrollers"
	}
	// The folder of a built-in kind lacks its group.
	isCore := slices.Contains([]string{
		secrets, "configmaps", pods, nodes, services, endpoints, namespaces, claims, volumes, events,
		"serviceaccounts", "controllers", "limitranges", "resourcequotas", "podtemplates",
	}, resource)

	var wild []map[string]provider
	for _, entry := range k.Resources {
		for _, pattern := range entry.Resources {
			n, g, _ := strings.Cut(pattern, ".")
			switch {
			case n == name && (g == group || group == "" && !isCore):
				named = append(named, entry.Providers...)
			case wild == nil && n == "*" && (g == "*" || g == group && (g != "" || isCore)):
				wild = entry.Providers
			}
		}
	}
	if named == nil {
		return wild
	}
	return named
}

// decrypts reports whether a secret decrypts the data of a provider, which is stored under a key.
func decrypts(kind string, secret, data []byte, key string) bool {
	switch kind {
	case "aescbc":
		return Identify(openCBC(secret, data)) != nil
	case "aesgcm":
		block, err := aes.NewCipher(secret)
		if err != nil {
			return false
		}
		gcm, err := cipher.NewGCMWithRandomNonce(block) // the nonce precedes the text
		if err == nil {
			_, err = gcm.Open(nil, nil, data, []byte(key))
		}
		return err == nil
	case "secretbox":
		const nonceSize, secretSize = 24, 32
		if len(secret) != secretSize || len(data) < nonceSize {
			return false
		}
		_, ok := secretbox.Open(nil, data[nonceSize:], (*[nonceSize]byte)(data), (*[secretSize]byte)(secret))
		return ok
	}
	return false
}

// openCBC decrypts an IV and a text with the padding of PKCS #7. It returns nil if that fails.
func openCBC(secret, data []byte) []byte {
	block, err := aes.NewCipher(secret)
	if err != nil || len(data) < 2*aes.BlockSize || len(data)%aes.BlockSize != 0 {
		return nil
	}
	text := make([]byte, len(data)-aes.BlockSize)
	cipher.NewCBCDecrypter(block, data[:aes.BlockSize]).CryptBlocks(text, data[aes.BlockSize:])
	last := text[len(text)-1]
	if text, ok := bytes.CutSuffix(text, bytes.Repeat([]byte{last}, int(last))); ok && last > 0 {
		return text
	}
	return nil
}
