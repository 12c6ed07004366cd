// Package pemfile reads certificates and keys from PEM files in the variants that common tools
// write.
package pemfile

import (
	"bytes"
	"crypto"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"io"
	"strings"

	"github.com/dolmen-io/dolmen/internal/base/input"
)

// ErrNoBlock and ErrEncrypted say why a file that could be read has no usable content.
var (
	ErrNoBlock   = errors.New("it holds no PEM block")
	ErrEncrypted = errors.New(
		"its key is encrypted, and a member cannot ask for the password; write it without one: openssl pkey -in FILE -out NEW")
)

var beginBlock = []byte("-----BEGIN ")

// HasBlock reports whether a file contains a PEM block.
func HasBlock(content []byte) bool { return bytes.Contains(normalize(content), beginBlock) }

// Decode returns the PEM blocks of a file, and ignores text around them. It returns at least one
// block or an error, which is ErrNoBlock for a file without any.
//
// A damaged or incomplete block is an error too. Package encoding/pem skips such blocks, so that a
// half-written file would look like a valid file with fewer certificates.
func Decode(content []byte) ([]*pem.Block, error) {
	content = normalize(content)
	var blocks []*pem.Block
	for block, rest := pem.Decode(content); block != nil; block, rest = pem.Decode(rest) {
		blocks = append(blocks, block)
	}

	if begun := bytes.Count(content, beginBlock); begun != len(blocks) {
		return nil, fmt.Errorf("%d of its %d PEM blocks are damaged or incomplete", begun-len(blocks), begun)
	}
	if len(blocks) == 0 {
		return nil, ErrNoBlock
	}
	return blocks, nil
}

// toUTF8 decodes a file. For damaged text the result is empty, and so has no block.
func toUTF8(content []byte) []byte {
	content, err := io.ReadAll(input.Decode(bytes.NewReader(content)))
	if err != nil {
		return nil
	}

	// Each of several concatenated files may have a byte order mark.
	return bytes.ReplaceAll(content, []byte("\uFEFF"), nil)
}

// normalize returns a file in UTF-8, without spaces around lines and without comments that begin
// with "#". It adds a missing line break between concatenated files.
func normalize(content []byte) []byte {
	content = toUTF8(content)
	out := make([]byte, 0, len(content)+1)
	for line := range bytes.Lines(content) {
		if end, rest := splitEndLine(line); len(rest) > 0 {
			out, line = append(append(out, end...), '\n'), rest
		}
		if line = bytes.TrimSpace(line); !bytes.HasPrefix(line, []byte("#")) {
			out = append(append(out, line...), '\n')
		}
	}
	return out
}

// splitEndLine returns the end of a block with which a line begins, and the text after it. Both are
// empty for other lines.
func splitEndLine(line []byte) (end, rest []byte) {
	line = bytes.TrimSpace(line)
	kind, isEnd := bytes.CutPrefix(line, []byte("-----END "))
	_, rest, isComplete := bytes.Cut(kind, []byte("-----"))
	if !isEnd || !isComplete {
		return nil, nil
	}
	return line[:len(line)-len(rest)], rest
}

// ParseCertificates returns the certificates of a file in their order. Other blocks are ignored.
func ParseCertificates(content []byte) ([]*x509.Certificate, error) {
	blocks, err := Decode(content)
	if err != nil {
		return nil, err
	}

	var all []*x509.Certificate
	for _, block := range blocks {
		if block.Type != "CERTIFICATE" {
			continue
		}
		cert, err := x509.ParseCertificate(block.Bytes)
		if err != nil {
			return nil, err
		}
		all = append(all, cert)
	}
	if len(all) == 0 {
		return nil, fmt.Errorf("it holds no certificate, but a block %q", blocks[0].Type)
	}
	return all, nil
}

// FindCertificates returns the certificates that etcd's client would trust in a file: it skips
// damaged and indented blocks, and ignores the type of a block. Unlike that client, it accepts
// UTF-16 and byte order marks. If it finds none, it returns the results of ParseCertificates.
func FindCertificates(content []byte) ([]*x509.Certificate, error) {
	var all []*x509.Certificate
	for block, rest := pem.Decode(toUTF8(content)); block != nil; block, rest = pem.Decode(rest) {
		if cert, err := x509.ParseCertificate(block.Bytes); err == nil {
			all = append(all, cert)
		}
	}
	if len(all) == 0 {
		return ParseCertificates(content)
	}
	return all, nil
}

// ParsePrivateKey returns the first private key of a file, in PKCS#8, PKCS#1 or SEC 1. Other blocks
// are ignored, such as the parameters that openssl ecparam writes before its key. For an encrypted
// key the error is ErrEncrypted.
func ParsePrivateKey(content []byte) (crypto.Signer, error) {
	blocks, err := Decode(content)
	if err != nil {
		return nil, err
	}

	for _, block := range blocks {
		if !strings.HasSuffix(block.Type, "PRIVATE KEY") {
			continue
		}
		if block.Type == "ENCRYPTED PRIVATE KEY" || strings.Contains(block.Headers["Proc-Type"], "ENCRYPTED") {
			return nil, ErrEncrypted
		}

		// Each encoding is tried, whatever the type of the block says.
		if key, err := x509.ParsePKCS8PrivateKey(block.Bytes); err == nil {
			if signer, ok := key.(crypto.Signer); ok {
				return signer, nil
			}
		}
		if key, err := x509.ParsePKCS1PrivateKey(block.Bytes); err == nil {
			return key, nil
		}
		if key, err := x509.ParseECPrivateKey(block.Bytes); err == nil {
			return key, nil
		}
		return nil, fmt.Errorf(
			"its block %q is damaged or of an unknown kind; give an RSA, EC or Ed25519 key in PKCS#8, PKCS#1 or SEC 1",
			block.Type)
	}
	return nil, fmt.Errorf("it holds no private key, but a block %q", blocks[0].Type)
}

// ParsePublicKey returns the first public key of a file: a key in PKIX or PKCS#1, or that of a
// certificate.
func ParsePublicKey(content []byte) (crypto.PublicKey, error) {
	blocks, err := Decode(content)
	if err != nil {
		return nil, err
	}

	for _, block := range blocks {
		if key, err := x509.ParsePKIXPublicKey(block.Bytes); err == nil {
			return key, nil
		}
		if key, err := x509.ParsePKCS1PublicKey(block.Bytes); err == nil {
			return key, nil
		}
		if cert, err := x509.ParseCertificate(block.Bytes); err == nil {
			return cert.PublicKey, nil
		}
	}
	return nil, fmt.Errorf("it holds no public key, but a block %q", blocks[0].Type)
}
