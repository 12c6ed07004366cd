package pod

import (
	"bytes"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"time"
)

const (
	// accountDir is where Kubernetes mounts the files of the pod's service account.
	accountDir = "/var/run/secrets/kubernetes.io/serviceaccount"
	// apiTimeout limits a request to Kubernetes.
	apiTimeout = 5 * time.Second
	// maxResponseBytes limits how much of a response is read.
	maxResponseBytes = 1 << 20

	// coreAPI and appsAPI are the paths of two API groups.
	coreAPI, appsAPI = "/api/v1", "/apis/apps/v1"
)

// object is a JSON object.
type object = map[string]any

// apiClient sends requests about the objects in the pod's namespace.
type apiClient struct {
	client                   *http.Client
	server, namespace, token string
}

// connect returns a client with the pod's service account. Kubernetes renews its token, so a client
// must not be kept for long.
func (p *Pod) connect() (*apiClient, error) {
	account := map[string]string{}
	for _, name := range []string{"ca.crt", "token", "namespace"} {
		text, err := os.ReadFile(filepath.Join(p.accountDir, name))
		if err != nil {
			return nil, fmt.Errorf("read the service account: %w", err)
		}
		account[name] = strings.TrimSpace(string(text))
	}

	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM([]byte(account["ca.crt"])) // without any, the handshake reports an unknown authority
	transport := &http.Transport{TLSClientConfig: &tls.Config{RootCAs: roots}}
	return &apiClient{
		client:    &http.Client{Timeout: apiTimeout, Transport: transport},
		server:    p.apiServer,
		namespace: account["namespace"],
		token:     account["token"],
	}, nil
}

// locate returns the URL of an object, such as "services/NAME" in coreAPI.
func (c *apiClient) locate(group, path string) string {
	return "https://" + c.server + group + "/namespaces/" + c.namespace + "/" + path
}

// call sends a request, and decodes the response into result. patch is the object for a server-side
// apply, or nil for a request without a body.
func (c *apiClient) call(ctx context.Context, method, url string, patch object, result any) (err error) {
	var body []byte
	if patch != nil {
		if body, err = json.Marshal(patch); err != nil {
			return err
		}
	}
	request, err := http.NewRequestWithContext(ctx, method, url, bytes.NewReader(body))
	if err != nil {
		return err
	}
	request.Header.Set("Authorization", "Bearer "+c.token)
	// This type selects a server-side apply. The body is JSON, which is also valid YAML.
	request.Header.Set("Content-Type", "application/apply-patch+yaml")

	response, err := c.client.Do(request)
	if err != nil {
		return err
	}
	defer func() { _ = response.Body.Close() }() // it was only read
	decoder := json.NewDecoder(io.LimitReader(response.Body, maxResponseBytes))
	if isSuccess := response.StatusCode < http.StatusMultipleChoices; isSuccess {
		return decoder.Decode(result)
	}

	var status struct{ Message string }
	_ = decoder.Decode(&status) // a proxy may answer in another form
	return fmt.Errorf("%s %s: %s: %s", method, request.URL.Path, response.Status, status.Message)
}
