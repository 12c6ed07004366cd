package main

import (
	"errors"
	"fmt"
	"net"
	"net/http"
	"slices"

	"github.com/google/go-containerregistry/pkg/authn"
	"github.com/google/go-containerregistry/pkg/name"
	v1 "github.com/google/go-containerregistry/pkg/v1"
	"github.com/google/go-containerregistry/pkg/v1/remote"
	"github.com/google/go-containerregistry/pkg/v1/remote/transport"
)

// artifact is an index of images or a chart, and the name under which it is published.
type artifact struct {
	tag     name.Tag
	content interface {
		remote.Taggable
		Digest() (v1.Hash, error)
	}
}

// publish pushes the artifacts that the registry lacks, in their order. It pushes nothing unless
// the registry has confirmed, for each of them, that it has either the same bytes or none.
func publish(artifacts []artifact) error {
	access := []remote.Option{
		remote.WithAuthFromKeychain(authn.DefaultKeychain),
		remote.WithTransport(encryptedOnly{remote.DefaultTransport}),
	}

	var missing []artifact
	for _, a := range artifacts {
		isPublished, err := a.check(access)
		switch {
		case err != nil:
			return fmt.Errorf("nothing was pushed: %w", err)
		case isPublished:
			fmt.Println(a.tag, "is published already")
		default:
			missing = append(missing, a)
		}
	}

	for _, a := range missing {
		if err := remote.Push(a.tag, a.content, access...); err != nil {
			return fmt.Errorf("push %s: %w; run the command again to continue", a.tag, err)
		}

		// A registry may convert what it gets, and another publisher may have come in between.
		if isPublished, err := a.check(access); err != nil {
			return fmt.Errorf("read back what was pushed: %w", err)
		} else if !isPublished {
			return fmt.Errorf("the registry has accepted %s, but does not serve it", a.tag)
		}
		fmt.Println(a.tag, "is published")
	}
	return nil
}

// check reports whether the registry has the artifact. Other bytes under its tag are an error.
func (a artifact) check(access []remote.Option) (isPublished bool, err error) {
	own, err := a.content.Digest()
	if err != nil {
		return false, err
	}

	found, err := remote.Get(a.tag, access...) // the response to a HEAD request has no error code
	switch {
	case isUnknown(err):
		return false, nil
	case err != nil:
		return false, fmt.Errorf("cannot ask the registry for %s: %w; check its address and your login. "+
			"Some registries answer only for repositories that you have created", a.tag, err)
	case found.Digest != own:
		return false, fmt.Errorf("%s is published with other bytes: the registry has %s, and this release %s. "+
			"A published version is never replaced, so raise the version", a.tag, found.Digest, own)
	}
	return true, nil
}

// isUnknown reports whether the registry itself has answered that it lacks a tag. The status 404
// alone is no proof, because it can come from a proxy.
func isUnknown(err error) bool {
	const harborsCode = "NOT_FOUND"
	codes := []transport.ErrorCode{transport.ManifestUnknownErrorCode, transport.NameUnknownErrorCode, harborsCode}
	answer, ok := errors.AsType[*transport.Error](err)
	return ok && answer.StatusCode == http.StatusNotFound &&
		slices.ContainsFunc(answer.Errors, func(d transport.Diagnostic) bool { return slices.Contains(codes, d.Code) })
}

// encryptedOnly refuses plain HTTP to other machines. The library falls back to it for private
// addresses, and would send the password in clear text.
type encryptedOnly struct{ next http.RoundTripper }

var errPlainHTTP = errors.New("only a registry on this machine may use plain HTTP")

// RoundTrip implements http.RoundTripper.
func (e encryptedOnly) RoundTrip(r *http.Request) (*http.Response, error) {
	host := r.URL.Hostname()
	if r.URL.Scheme != "https" && host != "localhost" && !net.ParseIP(host).IsLoopback() {
		return nil, errPlainHTTP
	}
	return e.next.RoundTrip(r)
}
