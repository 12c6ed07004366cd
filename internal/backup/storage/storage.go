// Package storage stores the objects of an archive: in a directory, which may be a mounted share,
// or in a bucket of an S3 server. It encrypts them on request.
package storage

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"time"

	"filippo.io/age"

	"github.com/dolmen-io/dolmen/internal/backup/archive"
)

// InstanceCredentials is the value of Options.Credentials for the credentials of the machine's
// role. Only with this value, the machine's metadata service is asked.
const InstanceCredentials = "instance"

// Options are the settings of a target. The zero value suits a directory, and a bucket at Amazon.
type Options struct {
	// Credentials is InstanceCredentials, or empty for the credentials in the environment or in
	// AWS' files.
	Credentials string

	// Endpoint is the URL of an S3 server that is not Amazon's, such as https://minio.example:9000.
	// If it is empty, AWS' variables and its file config may name one.
	Endpoint string

	// Region is the region of the bucket. If it is empty, AWS_REGION or AWS_DEFAULT_REGION is used.
	// Without these, the client asks the server.
	Region string

	// PathStyle always puts the bucket's name in the path of requests. Otherwise it is in the host
	// name at Amazon, Google and Alibaba, and at servers that refuse the path.
	PathStyle bool

	// ServerEncryption is empty, "AES256", "aws:kms", or "aws:kms:" and the ID of a key: how the
	// server encrypts what it stores.
	ServerEncryption string

	// CAFile has PEM certificates that the server's certificate is verified with, beside those of
	// the system.
	CAFile string

	// Recipients are public keys of age. If there are any, new objects are encrypted for them.
	Recipients []string

	// IdentityFile has private keys of age, as age-keygen writes it. It is needed to read encrypted
	// objects only.
	IdentityFile string

	// stallTimeout replaces the timeout of a silent S3 server in tests.
	stallTimeout time.Duration

	// transport replaces the network in tests.
	transport http.RoundTripper
}

// addressForms is advice in errors about an address. These errors do not quote the address, because
// it may contain a secret.
const addressForms = "give a directory, file:///directory or s3://bucket/prefix"

// Open returns the target at an address: file:///directory, the path of a directory, or
// s3://bucket/prefix. The target encrypts and decrypts objects with the keys that o names, if any.
// Open checks the options, but does not access the directory or the server.
//
// The target never creates its directory, because a missing one may be a share that is not mounted.
// Its methods then return archive.ErrUnavailable. Use MakeDir to create the directory.
func Open(address string, o Options) (archive.Target, error) {
	keys, err := parseKeys(o)
	if err != nil {
		return nil, err
	}

	var to archive.Target
	switch parseScheme(address) {
	case "", "file":
		var path string
		if path, err = parseDir(address); err == nil {
			to = openDirectory(path)
		}
	case "s3":
		to, err = openBucket(address, o)
	default:
		err = errors.New("the backup address has an unknown scheme; " + addressForms)
	}
	if err != nil {
		return nil, err
	}

	return &sealed{Target: to, keys: keys}, nil
}

// parseScheme returns the scheme of a URL in lower case, and "" for a path. file:/directory is a
// URL too.
func parseScheme(address string) string {
	if scheme, _, isURL := strings.Cut(address, "://"); isURL {
		return strings.ToLower(scheme)
	}
	if scheme, _, isURL := strings.Cut(address, ":"); isURL && strings.EqualFold(scheme, "file") {
		return "file"
	}
	return ""
}

// MakeDir creates the directory of a file target, but not the directory above it. It does nothing
// for other targets. Callers must not use it for a target that has held an archive: if the
// directory of such a target is missing, it is not mounted.
func MakeDir(address string) error {
	path, err := parseDir(address)
	if err != nil {
		return nil // the address is not that of a directory
	}
	return openDirectory(path).makeRoot()
}

// parseDir returns the absolute path of a directory. address is the URL or the path of the
// directory.
func parseDir(address string) (string, error) {
	path := address
	if parseScheme(address) != "" {
		u, err := url.Parse(address)
		if err != nil || !isLocalFileURL(u) {
			return "",
				errors.New(
					"the backup address is not a directory URL; it needs three slashes, as in file:///mnt/backups/dolmen/prod")
		}
		path = u.Path
	}

	if path == "" {
		return "", errors.New("the backup address is empty; " + addressForms)
	}
	// A mistyped address such as s3:/bucket must not be taken for a relative path.
	if strings.HasPrefix(strings.ToLower(path), "s3:") {
		return "", errors.New("the backup address lacks a slash; " + addressForms)
	}
	return filepath.Abs(path)
}

// isLocalFileURL reports whether u has the form file:///path or file://localhost/path.
func isLocalFileURL(u *url.URL) bool {
	isLocal := u.Host == "" || u.Host == "localhost"
	return u.Scheme == "file" && u.User == nil && isLocal && u.Path != ""
}

// encryptedEnd is the end of the names of encrypted objects. Callers of a target do not see it.
const encryptedEnd = ".age"

// keys are the keys of age for objects.
type keys struct {
	recipients []age.Recipient // public keys, for which new objects are encrypted
	identities []age.Identity  // private keys, which decrypt objects
}

// sealed is a target that encrypts new objects if it has recipients. It reads encrypted objects and
// others, because encryption may have been turned on later.
type sealed struct {
	archive.Target
	keys
}

// parseKeys reads the keys that the options name. Its errors quote no key.
func parseKeys(o Options) (k keys, err error) {
	if len(o.Recipients) > 0 {
		if k.recipients, err = age.ParseRecipients(strings.NewReader(strings.Join(o.Recipients, "\n"))); err != nil {
			// The error is not wrapped, because it quotes the key, which may be a private one.
			return k, errors.New(
				"the public keys for backups must be those that age-keygen prints; they begin with age1")
		}
		// age checks only when it encrypts whether the keys can be used together.
		if _, err := age.Encrypt(io.Discard, k.recipients...); err != nil {
			return k, fmt.Errorf("cannot encrypt with the public keys for backups: %w; "+
				"give either classic keys or post-quantum ones (age1pq1...)", err)
		}
	}

	if o.IdentityFile == "" {
		return k, nil
	}
	f, err := os.Open(o.IdentityFile)
	if err != nil {
		return k, fmt.Errorf("read the private keys for backups: %w", err)
	}
	k.identities, err = age.ParseIdentities(f)
	if err = errors.Join(err, f.Close()); err != nil {
		// The error is not wrapped, because it quotes the file.
		return k, fmt.Errorf("the file %s must have private keys for backups as age-keygen writes them", o.IdentityFile)
	}
	return k, nil
}

// Create implements archive.Target.
func (s *sealed) Create(ctx context.Context, name string, r io.Reader) error {
	if len(s.recipients) == 0 {
		return s.Target.Create(ctx, name, r)
	}
	encrypted, err := age.EncryptReader(r, s.recipients...)
	if err != nil {
		return fmt.Errorf("encrypt %s: %w", name, err)
	}
	return s.Target.Create(ctx, name+encryptedEnd, encrypted)
}

// Open implements archive.Target. A plain object is stored under name, and an encrypted one under
// name with the suffix encryptedEnd. Open tries both names, and returns the plain content.
func (s *sealed) Open(ctx context.Context, name string) (io.ReadCloser, error) {
	// Without any key, the object is probably not encrypted, so try the plain name first. If only
	// the encrypted object exists, openEncrypted fails with an error that asks for the key.
	if len(s.recipients) == 0 && len(s.identities) == 0 {
		content, err := s.Target.Open(ctx, name)
		if !errors.Is(err, archive.ErrNotFound) {
			return content, err
		}
		plainNotFound := err // the result if the encrypted object is missing too
		return s.openEncrypted(ctx, name, plainNotFound)
	}

	// With keys, try the encrypted name first. No earlier "not found" error exists, so pass nil.
	content, err := s.openEncrypted(ctx, name, nil)
	if errors.Is(err, archive.ErrNotFound) {
		return s.Target.Open(ctx, name)
	}
	return content, err
}

// openEncrypted opens an encrypted object. If the object does not exist, openEncrypted returns
// notFound, or the error of the target if notFound is nil.
func (s *sealed) openEncrypted(ctx context.Context, name string, notFound error) (io.ReadCloser, error) {
	stored, err := s.Target.Open(ctx, name+encryptedEnd)
	if err != nil {
		if errors.Is(err, archive.ErrNotFound) {
			err = cmp.Or(notFound, err)
		}
		return nil, err
	}
	opened, err := s.decrypt(stored)
	if err != nil {
		return nil, errors.Join(fmt.Errorf("decrypt %s: %w", name, err), stored.Close())
	}
	return opened, nil
}

// decrypt returns the decrypted content of an object. The error says whether the key is missing or
// wrong, the content is damaged, or the target has failed.
func (s *sealed) decrypt(stored io.ReadCloser) (io.ReadCloser, error) {
	if len(s.identities) == 0 {
		return nil, archive.ErrNoKey
	}

	// source records read errors, so that a failure of the target is not reported as damage.
	source := &archive.SourceReader{Context: context.Background(), Reader: stored}
	plain, err := age.Decrypt(source, s.identities...)
	var other *age.NoIdentityMatchError
	switch {
	case source.Err != nil:
		return nil, source.Err
	case errors.As(err, &other):
		return nil, archive.ErrOtherKey
	case err != nil:
		return nil, fmt.Errorf("%w: %w", archive.ErrDamaged, err)
	}
	return &decrypted{plain: plain, source: source, Closer: stored}, nil
}

// decrypted is the decrypted content of an object. Its errors distinguish damage from a failure of
// the target.
type decrypted struct {
	plain  io.Reader
	source *archive.SourceReader
	io.Closer
}

// Read implements io.Reader.
func (d *decrypted) Read(p []byte) (int, error) {
	n, err := d.plain.Read(p)
	switch {
	case err == nil, errors.Is(err, io.EOF):
		return n, err
	case d.source.Err != nil:
		return n, d.source.Err
	}
	return n, fmt.Errorf("%w: %w", archive.ErrDamaged, err)
}

// List implements archive.Target. It lists an object once, even if it is stored both encrypted and
// not.
func (s *sealed) List(ctx context.Context, prefix, after string, fn func(archive.Object) error) error {
	last := after
	return s.Target.List(ctx, prefix, after, func(o archive.Object) error {
		o.Name, o.IsEncrypted = strings.CutSuffix(o.Name, encryptedEnd) // a clear copy is listed first
		// Skip the object if it was listed already, or if only its name with .age belongs to this
		// listing.
		if o.Name <= last || !strings.HasPrefix(o.Name, prefix) {
			return nil
		}
		last = o.Name
		return fn(o)
	})
}

// Remove implements archive.Target. It removes the object both encrypted and not, and returns
// archive.ErrNotFound only if it was stored in neither way.
func (s *sealed) Remove(ctx context.Context, name string) error {
	encryptedErr := s.Target.Remove(ctx, name+encryptedEnd)
	if encryptedErr != nil && !errors.Is(encryptedErr, archive.ErrNotFound) {
		return encryptedErr
	}
	err := s.Target.Remove(ctx, name)
	if encryptedErr == nil && errors.Is(err, archive.ErrNotFound) {
		return nil
	}
	return err
}
