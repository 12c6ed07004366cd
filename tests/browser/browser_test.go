//go:build browser

package browser

import (
	"context"
	"flag"
	"fmt"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	cdpbrowser "github.com/chromedp/cdproto/browser"
	"github.com/chromedp/cdproto/emulation"
	"github.com/chromedp/cdproto/input"
	"github.com/chromedp/cdproto/page"
	"github.com/chromedp/cdproto/runtime"
	"github.com/chromedp/chromedp"
	"github.com/chromedp/chromedp/kb"
	"github.com/stretchr/testify/require"
)

var (
	shots    = flag.String("shots", "", "directory for screenshots")
	patience = flag.Duration("patience", time.Minute, "how long a page may take on a busy machine")
)

// browser is a tab of Chromium. It uses the keyboard alone.
type browser struct {
	ctx   context.Context
	t     *testing.T
	base  string // the address of the console
	proxy *proxy // nil if the browser connects directly
	// restored counts the pages that came from the browser's cache of pages.
	restored *atomic.Int64
	marks    int // how many pages leave has marked
}

// do runs actions, such as the press of a key.
func (b *browser) do(actions ...chromedp.Action[chromedp.Void]) {
	b.t.Helper()
	ctx, cancel := context.WithTimeout(b.ctx, *patience)
	defer cancel()
	require.NoError(b.t, chromedp.Do(ctx, actions...))
}

// open opens a page of the console.
func (b *browser) open(address string) {
	b.t.Helper()
	b.do(chromedp.Navigate(b.base + address))
}

// await waits until an expression of JavaScript is true on a page that has been loaded.
func (b *browser) await(format string, values ...any) {
	b.t.Helper()
	expression := fmt.Sprintf(format, values...)
	isTrue := func() bool {
		ctx, cancel := context.WithTimeout(b.ctx, *patience)
		defer cancel()
		// it fails while a page is replaced
		result, err := chromedp.Run(ctx,
			chromedp.Evaluate[bool]("document.readyState === 'complete' && !!("+expression+")"))
		return err == nil && result
	}
	ticker, end := time.NewTicker(50*time.Millisecond), time.Now().Add(*patience)
	defer ticker.Stop()
	for ; !isTrue(); <-ticker.C {
		if time.Now().After(end) {
			b.shoot("failure-" + filepath.Base(b.t.Name()))
			require.FailNow(b.t, "the page does not meet the condition", "%.500s", expression)
		}
	}
}

// see waits until an element shows a text.
func (b *browser) see(selector, text string) {
	b.t.Helper()
	b.await(`[...document.querySelectorAll(%q)].some(e => e.innerText.includes(%q))`, selector, text)
}

// count waits until a number of elements are visible.
func (b *browser) count(selector string, n int) {
	b.t.Helper()
	b.await(`[...document.querySelectorAll(%q)].filter(e => e.checkVisibility()).length === %d`, selector, n)
}

// focus goes to the first element that has a text, and that the Tab key reaches.
func (b *browser) focus(selector, text string) {
	b.t.Helper()
	b.await(`(e => e && (e.focus(), document.activeElement === e))(
		[...document.querySelectorAll(%q)].find(e => e.tabIndex >= 0 && e.checkVisibility() && e.textContent === %q))`,
		selector, text)
}

// press presses Enter on the first link or button with a text.
func (b *browser) press(text string) {
	b.t.Helper()
	b.focus("a[href], button", text)
	b.keys(kb.Enter)
}

// keys types keys, of which the last one may be Enter.
func (b *browser) keys(keys string) {
	b.t.Helper()
	keys, hasEnter := strings.CutSuffix(keys, kb.Enter)
	b.do(chromedp.KeyEvent(keys))
	if hasEnter {
		b.hit("Enter", "\r", 13)
	}
}

// hit presses a key that may move the focus. chromedp would send its character separately, to the
// element that has the focus then.
func (b *browser) hit(key, text string, code int64) {
	_, err := chromedp.Call(b.ctx, input.DispatchKeyEvent,
		input.DispatchKeyEventParams{Type: "keyDown", Key: key, Text: text, WindowsVirtualKeyCode: code})
	require.NoError(b.t, err)
}

// chooseScheme sets the colors of the system to "dark" or "light".
func (b *browser) chooseScheme(scheme string) {
	_, err := chromedp.Call(b.ctx, emulation.SetEmulatedMedia, emulation.SetEmulatedMediaParams{
		Features: []*emulation.MediaFeature{{Name: "prefers-color-scheme", Value: scheme}},
	})
	require.NoError(b.t, err)
}

// allowDownloads makes the browser save downloads in a directory.
func (b *browser) allowDownloads(dir string) {
	_, err := chromedp.Call(b.ctx, cdpbrowser.SetDownloadBehavior,
		cdpbrowser.SetDownloadBehaviorParams{Behavior: "allow", DownloadPath: dir})
	require.NoError(b.t, err)
}

// chooseFile puts a file into the form of the page.
func (b *browser) chooseFile(path string) {
	b.do(chromedp.SetUploadFiles(chromedp.CSS("input[type=file]"), []string{path}))
}

// shoot saves a screenshot, if the flag asks for it.
func (b *browser) shoot(name string) {
	if *shots == "" {
		return
	}
	image, err := chromedp.Run(b.ctx, chromedp.CaptureScreenshot())
	require.NoError(b.t, err)
	require.NoError(b.t, os.MkdirAll(*shots, 0o755))
	tests := strings.Split(strings.TrimPrefix(strings.TrimPrefix(b.t.Name(), "TestConsole/"), "Test"), "/")
	depth := map[bool]int{true: 3, false: 2}[tests[0] == "TLS"] // up to the name of the user
	name = strings.ToLower(strings.Join(append(tests[:min(len(tests), depth)], name), "-"))
	require.NoError(b.t, os.WriteFile(filepath.Join(*shots, name+".png"), image, 0o644))
}

// proxy serves a console below a path.
type proxy struct {
	base string
	// holdsScans makes the further pages of searches wait until the browser cancels them, and held
	// counts those that wait.
	holdsScans atomic.Bool
	held       atomic.Int64
	// isCut makes all requests fail, as if the console had stopped.
	isCut atomic.Bool
	// streams makes new streams of changes wait while it is locked.
	streams sync.RWMutex
	server  *httptest.Server
}

func startProxy(t *testing.T, console *url.URL) *proxy {
	const path = "/tools/etcd"
	p, forward := &proxy{},
		httputil.NewSingleHostReverseProxy(&url.URL{Scheme: "http", Host: console.Host, Path: console.Path})
	server := httptest.NewServer(http.StripPrefix(path, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if p.isCut.Load() {
			panic(http.ErrAbortHandler)
		}
		if strings.HasSuffix(r.URL.Path, "/events") {
			p.streams.RLock()
			p.streams.RUnlock() //nolint:staticcheck // it only waits
		}
		if !p.holdsScans.Load() || !r.URL.Query().Has("seen") {
			forward.ServeHTTP(w, r)
			return
		}
		p.held.Add(1)
		<-r.Context().Done()
		p.held.Add(-1)
	})))
	t.Cleanup(server.Close)
	p.base, p.server = server.URL+path+"/", server
	return p
}

// startBrowser opens the address of a console through a proxy.
func startBrowser(t *testing.T, address *url.URL, more ...chromedp.ExecAllocatorOption) *browser {
	p := startProxy(t, address)
	b := startChromium(t, p.base, more...)
	b.proxy = p
	b.open("?" + address.RawQuery)
	return b
}

// startChromium starts a browser for the console at base. It fails the test if a page has an error
// of JavaScript. The cache of pages is on, also for pages with "no-store", as in a desktop's
// Chrome.
func startChromium(t *testing.T, base string, more ...chromedp.ExecAllocatorOption) *browser {
	options := append(chromedp.DefaultExecAllocatorOptions[:], chromedp.Flag("disable-quic", true),
		chromedp.Flag("accept-lang", "en"),
		chromedp.Flag("disable-component-update", true),
		chromedp.Flag("enable-features",
			"BackForwardCache,CacheControlNoStoreEnterBackForwardCache:level/restore-unless-cookie-change"),
		chromedp.Flag("host-resolver-rules", "MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"))
	if os.Geteuid() == 0 {
		options = append(options, chromedp.NoSandbox) // Chromium does not start as root otherwise
	}
	allocator, end := chromedp.NewExecAllocator(context.Background(), append(options, more...)...)
	var mu sync.Mutex
	var faults []string
	var restored atomic.Int64
	ctx, closeTab := chromedp.NewContext(allocator, chromedp.WithListener(func(event any) {
		if e, ok := event.(*page.EventFrameNavigated); ok && e.Type == page.NavigationTypeBackForwardCacheRestore {
			restored.Add(1)
		}
		if e, ok := event.(*runtime.EventExceptionThrown); ok {
			mu.Lock()
			defer mu.Unlock()
			faults = append(faults, fmt.Sprintf("%+v", e.ExceptionDetails))
		}
	}))
	t.Cleanup(func() {
		closeTab()
		end()
		mu.Lock()
		defer mu.Unlock()
		require.Empty(t, faults)
	})
	// The first call starts Chromium, which ends with the context.
	require.NoError(t, chromedp.Do(ctx, chromedp.EmulateViewport(1060, 620)))
	return &browser{ctx: ctx, t: t, base: base, restored: &restored}
}
