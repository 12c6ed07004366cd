//go:build chart

package chart

import (
	"bufio"
	"bytes"
	"encoding/xml"
	"fmt"
	"io"
	"maps"
	"net"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// storeAddress is where the S3 server of the test listens.
const storeAddress = hostAddress + ":9000"

// storeVariables lead each S3 client to the server of the test. All containers and shells have
// them, so that the commands of the page run as they are written.
func storeVariables() map[string]string {
	return map[string]string{
		"DOLMEN_BACKUP_S3_ENDPOINT": "http://" + storeAddress, "DOLMEN_BACKUP_S3_REGION": "us-east-1",
	}
}

// objectStore is an S3 server for small objects. It checks no signatures.
type objectStore struct {
	mu      sync.Mutex
	objects map[string][]byte // by bucket and key
}

func startObjectStore(t *testing.T) {
	l, err := net.Listen("tcp", storeAddress)
	require.NoError(t, err)
	t.Cleanup(func() { l.Close() })
	go http.Serve(l, &objectStore{objects: map[string][]byte{}})
}

// ServeHTTP implements http.Handler.
func (s *objectStore) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	body, err := readChunks(r)
	s.mu.Lock()
	defer s.mu.Unlock()

	bucket, key, _ := strings.Cut(r.URL.Path[1:], "/")
	content, exists := s.objects[bucket+"/"+key]
	w.Header().Set("ETag", `"0"`)
	switch {
	case err != nil:
		w.WriteHeader(http.StatusBadRequest)
	case key == "":
		s.list(w, bucket+"/", r.FormValue("prefix"), r.FormValue("start-after"))
	case r.Method == http.MethodPut && exists:
		w.WriteHeader(http.StatusPreconditionFailed)
	case r.Method == http.MethodPut:
		s.objects[bucket+"/"+key] = body
	case r.Method == http.MethodDelete:
		delete(s.objects, bucket+"/"+key)
		w.WriteHeader(http.StatusNoContent)
	case exists:
		http.ServeContent(w, r, "", time.Now(), bytes.NewReader(content))
	default:
		w.WriteHeader(http.StatusNotFound)
	}
}

func (s *objectStore) list(w io.Writer, bucket, prefix, after string) {
	type entry struct {
		Key  string
		Size int
	}
	var result struct {
		XMLName  xml.Name `xml:"ListBucketResult"`
		Contents []entry
	}
	for _, name := range slices.Sorted(maps.Keys(s.objects)) {
		if strings.HasPrefix(name, bucket+prefix) && name > bucket+after {
			result.Contents = append(result.Contents, entry{name[len(bucket):], len(s.objects[name])})
		}
	}
	xml.NewEncoder(w).Encode(result)
}

// readChunks returns the body of a request, without the signatures between its chunks.
func readChunks(r *http.Request) ([]byte, error) {
	if !strings.HasPrefix(r.Header.Get("X-Amz-Content-Sha256"), "STREAMING-") {
		return io.ReadAll(r.Body)
	}
	var body bytes.Buffer
	for in := bufio.NewReader(r.Body); ; in.Discard(len("\r\n")) {
		var size int64
		head, _ := in.ReadString('\n')
		if _, err := fmt.Sscanf(head, "%x;", &size); err != nil || size == 0 {
			return body.Bytes(), err
		}
		if _, err := io.CopyN(&body, in, size); err != nil {
			return nil, err
		}
	}
}
