package transport

import (
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/net/http2"
)

// pages are handlers with different responses. A client must see the same as from net/http.
var pages = map[string]http.HandlerFunc{
	"/text":    func(w http.ResponseWriter, _ *http.Request) { _, _ = io.WriteString(w, "text") },
	"/nothing": func(http.ResponseWriter, *http.Request) {},
	"/typed": func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Content-Type", "application/json")
		w.Header()["X-Several"] = []string{"a", "b"}
		w.Header().Set("Connection", "close")
		_, _ = io.WriteString(w, "{}")
	},
	"/dated": func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Date", "some day")
		_, _ = io.WriteString(w, "text")
	},
	"/undated": func(w http.ResponseWriter, _ *http.Request) {
		w.Header()["Date"] = nil
		w.Header()["Content-Type"] = nil
		_, _ = io.WriteString(w, "text")
	},
	"/large": func(w http.ResponseWriter, _ *http.Request) {
		_, _ = io.WriteString(w, strings.Repeat("large ", 20_000))
	},
	"/no-content":  func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(http.StatusNoContent) },
	"/not-changed": func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(http.StatusNotModified) },
	"/moved":       func(w http.ResponseWriter, r *http.Request) { http.Redirect(w, r, "/text", http.StatusSeeOther) },
	"/error":       func(w http.ResponseWriter, _ *http.Request) { http.Error(w, "wrong", http.StatusTeapot) },
	"/flushed": func(w http.ResponseWriter, _ *http.Request) {
		_, _ = io.WriteString(w, "one")
		w.(http.Flusher).Flush()
		_, _ = io.WriteString(w, "two")
	},
	"/long": func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Content-Length", "4")
		_, _ = io.WriteString(w, "text")
	},
	"/request": func(w http.ResponseWriter, r *http.Request) {
		body, err := io.ReadAll(r.Body)
		fmt.Fprintf(w, "%s %s %s %s %d %q %v %v", r.Method, r.Proto, r.URL, r.Host, r.ContentLength, r.Header,
			len(body), err)
	},
}

// TestWebAsNetHTTP: requests that are not gRPC get the same response as from net/http.
func TestWebAsNetHTTP(t *testing.T) {
	mux := http.NewServeMux()
	for path, page := range pages {
		mux.Handle(path, page)
	}
	ours, theirs := serveOwnWeb(t, mux), serveNetHTTP(t, mux)
	for path := range pages {
		for _, method := range []string{http.MethodGet, http.MethodHead, http.MethodPost} {
			t.Run(method+path, func(t *testing.T) {
				want := fetch(t, theirs, method, path)
				t.Log(want)
				require.Equal(t, want, fetch(t, ours, method, path))
			})
		}
	}
}

// fetch returns everything that a client sees of a response.
func fetch(t *testing.T, address, method, path string) string {
	var protocols http.Protocols
	protocols.SetUnencryptedHTTP2(true)
	client := http.Transport{Protocols: &protocols}
	defer client.CloseIdleConnections()
	var body io.Reader
	if method == http.MethodPost {
		body = strings.NewReader("a body")
	}
	r, err := http.NewRequestWithContext(testContext(t), method, "http://"+address+path+"?a=b", body)
	require.NoError(t, err)
	r.Host = "host"
	r.Header.Set("Cookie", "a=b; c=d")
	answer, err := client.RoundTrip(r)
	require.NoError(t, err)
	defer answer.Body.Close()
	text, err := io.ReadAll(answer.Body)
	if answer.Header.Get("Date") != "some day" && answer.Header.Get("Date") != "" {
		answer.Header.Set("Date", "now")
	}
	return fmt.Sprintf("%s %q length %d: %d bytes, %.300s %v", answer.Status, answer.Header, answer.ContentLength,
		len(text), text, err)
}

func serveOwnWeb(t *testing.T, handler http.Handler) (address string) {
	return serve(t, New(Config{}), handler)
}

// serve serves until the test ends.
func serve(t *testing.T, s *Server, web http.Handler) (address string) {
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	served := make(chan error, 1)
	go func() { served <- s.Serve(ln, web) }()
	t.Cleanup(func() {
		require.NoError(t, s.Shutdown(context.Background()))
		require.ErrorIs(t, <-served, ErrStopped)
	})
	return ln.Addr().String()
}

func serveNetHTTP(t *testing.T, handler http.Handler) (address string) {
	var protocols http.Protocols
	protocols.SetUnencryptedHTTP2(true)
	s := &http.Server{Handler: handler, Protocols: &protocols}
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	served := make(chan error, 1)
	go func() { served <- s.Serve(ln) }()
	t.Cleanup(func() {
		require.NoError(t, s.Close())
		require.ErrorIs(t, <-served, http.ErrServerClosed)
	})
	return ln.Addr().String()
}

// TestBodyOfBytes: a body that arrives byte by byte takes no more memory than one that arrives in
// large pieces.
func TestBodyOfBytes(t *testing.T) {
	taken, enough := make(chan int, 1), make(chan struct{})
	s := New(Config{})
	c := newConn(s, &tape{}, nil, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		<-enough
		b := make([]byte, 2*streamWindow)
		n, _ := r.Body.Read(b)
		taken <- n
	}))
	st := c.newStream(1, &requestHeader{method: http.MethodPost, path: "/", contentLength: -1}, false)
	c.mu.streams[1] = st
	for range 10_000 {
		c.mu.Lock()
		_, err := st.receiveData([]byte{1}, 1, false)
		c.mu.Unlock()
		require.NoError(t, err)
	}
	require.Len(t, st.inbox.messages, 1)
	close(enough)
	go st.serveRequest()
	require.Equal(t, 10_000, <-taken)
}

// TestRefusalBeforeTheBody: a client that gets its response before it has sent the whole body is
// reset only after it has read the response. Otherwise curl drops the response.
func TestRefusalBeforeTheBody(t *testing.T) {
	for name, change := range map[string]func(*Config){
		"by a handler": nil,
		"by a limit": func(c *Config) {
			c.CountConnection = func(net.Addr) (func(), string) { return nil, "too many" }
		},
		"by its headers": nil,
	} {
		t.Run(name, func(t *testing.T) {
			r := dialRaw(t, start(t, change))
			fields := []string{
				":method", "POST", ":scheme", "http", ":path", "/", ":authority", "a", "content-type", "text/plain",
			}
			if name == "by its headers" {
				fields = append(fields, "host", "a", "host", "b")
			}
			require.NoError(t, r.WriteHeaders(http2.HeadersFrameParam{
				StreamID:      1,
				BlockFragment: r.block(fields...),
				EndHeaders:    true,
			}))
			var ping *http2.PingFrame
			ended := false
			r.until(func(f http2.Frame) bool {
				require.NotEqual(t, http2.FrameRSTStream, f.Header().Type)
				ended = ended || f.Header().StreamID == 1 && f.Header().Flags.Has(http2.FlagDataEndStream)
				p, ok := f.(*http2.PingFrame)
				ping = p
				return ok
			})
			require.True(t, ended)
			require.NoError(t, r.WriteData(1, false, make([]byte, 1000)), "what is on its way is not held against it")
			require.NoError(t, r.WritePing(true, ping.Data))
			r.until(func(f http2.Frame) bool {
				reset, ok := f.(*http2.RSTStreamFrame)
				if ok {
					require.EqualValues(t, 1, reset.StreamID)
					require.Equal(t, http2.ErrCodeNo, reset.ErrCode)
				}
				return ok
			})
		})
	}
}

// TestUploadWindows: a client can send a large body with few waits for window updates, each of
// which costs a round trip.
func TestUploadWindows(t *testing.T) {
	const size = 1_300_000
	for name, one := range map[string]struct {
		fields []string
		waits  int
	}{
		"of known length":   {[]string{"content-length", strconv.Itoa(size)}, 1},
		"of unknown length": {nil, 4},
	} {
		t.Run(name, func(t *testing.T) {
			taken := make(chan int64, 1)
			r := dialRaw(t, &place{
				address: serveOwnWeb(t, http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
					n, _ := io.Copy(io.Discard, r.Body)
					taken <- n
				})),
			})
			fields := append([]string{":method", "POST", ":scheme", "http", ":path", "/", ":authority", "a"},
				one.fields...)
			require.NoError(t, r.WriteHeaders(http2.HeadersFrameParam{
				StreamID:      1,
				BlockFragment: r.block(fields...),
				EndHeaders:    true,
			}))
			for _, greeting := range []http2.FrameType{http2.FrameSettings, http2.FrameWindowUpdate} {
				f, err := r.ReadFrame()
				require.NoError(t, err)
				require.Equal(t, greeting, f.Header().Type)
			}
			whole, window, left, waits := connWindow, streamWindow, size, 0
			for {
				for left > 0 && min(whole, window) > 0 {
					n := min(left, whole, window, maxFrame)
					require.NoError(t, r.WriteData(1, n == left, make([]byte, n)))
					whole, window, left = whole-n, window-n, left-n
				}
				if left == 0 {
					break
				}
				waits++
				r.until(func(f http2.Frame) bool {
					if update, ok := f.(*http2.WindowUpdateFrame); ok && update.StreamID == 0 {
						whole += int(update.Increment)
					} else if ok {
						window += int(update.Increment)
					}
					return min(whole, window) > 0
				})
			}
			require.LessOrEqual(t, waits, one.waits)
			require.EqualValues(t, size, <-taken)
		})
	}
}

// TestContinue: a client that waits for the status 100 gets it when the handler reads the body, as
// from net/http.
func TestContinue(t *testing.T) {
	mux := http.NewServeMux()
	mux.HandleFunc("/reads", func(w http.ResponseWriter, r *http.Request) {
		_, _ = io.Copy(w, r.Body)
		fmt.Fprint(w, r.Header["Expect"])
	})
	mux.HandleFunc("/refuses", func(w http.ResponseWriter, _ *http.Request) {
		http.Error(w, "no", http.StatusForbidden)
	})
	ours, theirs := serveOwnWeb(t, mux), serveNetHTTP(t, mux)
	ask := func(address, path string) string {
		r := dialRaw(t, &place{address: address})
		fields := []string{
			":method", "POST", ":scheme", "http", ":path", path, ":authority", "a", "content-length", "4", "expect",
			"100-continue",
		}
		require.NoError(t, r.WriteHeaders(http2.HeadersFrameParam{
			StreamID:      1,
			BlockFragment: r.block(fields...),
			EndHeaders:    true,
		}))
		var said []string
		r.until(func(f http2.Frame) bool {
			switch f := f.(type) {
			case *http2.MetaHeadersFrame:
				said = append(said, f.PseudoValue("status"))
				if f.PseudoValue("status") == "100" {
					require.NoError(t, r.WriteData(1, true, []byte("body")))
				}
			case *http2.DataFrame:
				said = append(said, string(f.Data()))
			}
			return f.Header().StreamID == 1 && f.Header().Flags.Has(http2.FlagDataEndStream)
		})
		return strings.Join(said, " ")
	}
	for path, want := range map[string]string{"/reads": "100 200 body[]", "/refuses": "403 no\n"} {
		require.Equal(t, want, strings.TrimSuffix(ask(theirs, path), " "))
		require.Equal(t, want, strings.TrimSuffix(ask(ours, path), " "))
	}
}

// TestNoResetOfAClosedStream: a client that ends its side after an early response gets no reset.
func TestNoResetOfAClosedStream(t *testing.T) {
	for name, end := range map[string]func(*raw) error{
		"data": func(r *raw) error { return r.WriteData(1, true, []byte("rest")) },
		"trailers": func(r *raw) error {
			return r.WriteHeaders(http2.HeadersFrameParam{
				StreamID:      1,
				BlockFragment: r.block("a", "b"),
				EndHeaders:    true,
				EndStream:     true,
			})
		},
		"reset": func(r *raw) error { return r.WriteRSTStream(1, http2.ErrCodeCancel) },
	} {
		t.Run(name, func(t *testing.T) {
			r := dialRaw(t, start(t, nil))
			fields := r.block(":method", "POST", ":scheme", "http", ":path", "/", ":authority", "a",
				"content-type", "text/plain")
			require.NoError(t,
				r.WriteHeaders(http2.HeadersFrameParam{StreamID: 1, BlockFragment: fields, EndHeaders: true}))
			var read [8]byte
			r.until(func(f http2.Frame) bool {
				ping, ok := f.(*http2.PingFrame)
				if ok {
					read = ping.Data
				}
				return ok
			})
			require.NoError(t, end(r))
			require.NoError(t, r.WritePing(true, read))
			require.NoError(t, r.WritePing(false, [8]byte{}))
			r.until(func(f http2.Frame) bool {
				require.NotEqual(t, http2.FrameRSTStream, f.Header().Type)
				return f.Header().Type == http2.FramePing
			})
		})
	}
}
