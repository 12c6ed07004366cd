package remote

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/dolmen-io/dolmen/internal/client/rpcerr"
)

// Client asks the members of a cluster.
type Client struct {
	Access *Access
	HTTP   *http.Client
	URLs   []string // of the endpoints; RequestJSON moves the one that has answered to the front
	Token  string
	// RenewToken, if not nil, returns a new token, or "" if there is none. A read is repeated with
	// it if a member does not accept Token, as after its restart.
	RenewToken func() string

	// seesOwnPrefixes keeps FetchPrefixes from repeating a denied request, which audit logs record.
	seesOwnPrefixes bool
}

// NewClient returns a client for the members at the endpoints. It sends no request, so the client
// has a token only if the access has one.
func NewClient(a *Access) (*Client, error) {
	cfg, err := a.TLSConfig()
	if err != nil {
		return nil, err
	}
	var transport http.RoundTripper = &http.Transport{TLSClientConfig: cfg, IdleConnTimeout: time.Minute}
	if a.Browser != nil { // a console that a member serves has its own transport to the members
		transport = a.Browser
	}

	own := *a
	own.named = slices.Clone(a.operatorEndpoints())
	c := &Client{
		Access: &own,
		HTTP:   &http.Client{Transport: guardedTransport{transport, &own}, Timeout: a.DialTimeout + a.Timeout},
		Token:  a.Token,
	}
	for _, endpoint := range a.Endpoints {
		c.URLs = append(c.URLs, a.completeURL(endpoint))
	}
	if len(c.URLs) == 0 {
		return nil, errors.New("--endpoints is empty; give the client address of a member, as in 10.0.0.1:2379")
	}
	return c, nil
}

// Close closes the idle connections.
func (c *Client) Close() { c.HTTP.CloseIdleConnections() }

// LogIn returns a new client that has the token of the user, if there is a user.
//
// If the password is missing or the login fails, it returns the error together with a client that
// has no token. That client can still ask for status pages. After any other error, the client is
// nil.
func LogIn(a *Access) (*Client, error) {
	c, err := NewClient(a)
	if err != nil {
		return nil, err
	}

	// A login is needed only if there is a user and no token.
	if c.Token != "" {
		return c, nil
	}
	name, password, err := a.Credentials()
	if err != nil {
		return c, err
	}
	if name == "" {
		return c, nil
	}

	c.Token, err = a.FetchToken(name, password)
	// FetchToken uses gRPC. These codes may mean that the endpoint serves only HTTP, so try that.
	if code := status.Code(err); code == codes.Unavailable || code == codes.Unimplemented {
		c.Token, err = c.logInOverHTTP(name, password)
	}
	return c, err
}

// logInOverHTTP returns a token from the JSON gateway, for URLs that serve no gRPC
// (--listen-client-http-urls).
func (c *Client) logInOverHTTP(name, password string) (string, error) {
	request, err := json.Marshal(map[string]string{"name": name, "password": password})
	if err != nil {
		return "", err
	}
	var answer struct{ Token string }
	err = c.RequestJSON(context.Background(), http.MethodPost, "/v3/auth/authenticate", request, &answer)
	return answer.Token, err
}

// RequestJSON tries the members in order until one responds, and decodes its response into answer.
// It also moves on after a 404, because members of etcd in a mixed cluster lack Dolmen's paths. Any
// other response is final, even an error, and the next call tries that member first.
func (c *Client) RequestJSON(ctx context.Context, method, path string, body []byte, answer any) error {
	var failed []error
	for i, url := range c.URLs {
		resp, err := c.send(ctx, method, url+path, body)
		if err != nil {
			failed = append(failed, err)
			continue
		}
		err = decodeResponse(url+path, resp, answer)
		if errors.Is(err, ErrNoPage) {
			failed = append(failed, err)
			continue
		}

		c.URLs[0], c.URLs[i] = c.URLs[i], c.URLs[0]
		return err
	}
	return errors.Join(failed...)
}

// GetJSON requests a URL of one member and decodes the response.
func (c *Client) GetJSON(ctx context.Context, url string, answer any) error {
	resp, err := c.send(ctx, http.MethodGet, url, nil)
	if err != nil {
		return err
	}
	return decodeResponse(url, resp, answer)
}

// send sends a request with the token, if there is one. The caller must close the body of the
// response.
func (c *Client) send(ctx context.Context, method, url string, body []byte) (*http.Response, error) {
	req, err := http.NewRequestWithContext(ctx, method, url, bytes.NewReader(body))
	if err != nil {
		return nil, err
	}
	if c.Token != "" {
		req.Header.Set("Authorization", c.Token)
	}
	resp, err := c.HTTP.Do(req)
	if err != nil || resp.StatusCode != http.StatusForbidden || method != http.MethodGet {
		return resp, err
	}

	reason, _ := io.ReadAll(io.LimitReader(resp.Body, maxShortPage)) // the status stands without it
	_ = resp.Body.Close()                                            // it was read
	if rpcerr.NeedsLogin(rpcerr.Mentioned(string(reason))) {
		if token := c.renewToken(); token != "" {
			return (&Client{HTTP: c.HTTP, Token: token}).send(ctx, method, url, body)
		}
	}
	resp.Body = io.NopCloser(bytes.NewReader(reason))
	return resp, nil
}

// renewToken returns the result of RenewToken, or "" if that is nil.
func (c *Client) renewToken() string {
	if c.RenewToken == nil {
		return ""
	}
	return c.RenewToken()
}

// The errors of an HTTP page that a member does not have, or does not show to this user.
var (
	ErrNoPage          = errors.New("the member is etcd, or older than this program, or this is its peer port or a proxy")
	ErrNoAdministrator = errors.New("name an administrator with --user")
)

// decodeResponse reads the body of resp, closes it, and decodes its JSON into answer. Any status
// other than 200 is an error, which wraps ErrNoPage for 404 and ErrNoAdministrator for 403.
func decodeResponse(url string, resp *http.Response, answer any) error {
	text, err := io.ReadAll(resp.Body)
	if err = errors.Join(err, resp.Body.Close()); err != nil {
		return err
	}

	// The JSON gateway returns an error as an object. Only its message is of use to the operator.
	var failed struct{ Message string }
	if resp.StatusCode != http.StatusOK && json.Unmarshal(text, &failed) == nil && failed.Message != "" {
		text = []byte(failed.Message)
	}
	switch {
	case resp.StatusCode == http.StatusNotFound:
		return fmt.Errorf("%s does not exist: %w", url, ErrNoPage)
	case resp.StatusCode == http.StatusForbidden:
		return fmt.Errorf("%s: %s; %w", url, strings.TrimSpace(string(text)), ErrNoAdministrator)
	case resp.StatusCode != http.StatusOK:
		return fmt.Errorf("%s: %s: %s", url, resp.Status, strings.TrimSpace(string(text)))
	}
	if err := json.Unmarshal(text, answer); err != nil {
		return fmt.Errorf("%s: %w", url, err)
	}
	return nil
}
