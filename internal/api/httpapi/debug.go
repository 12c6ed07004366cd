package httpapi

import (
	"io"
	"net/http"
	"net/http/pprof"
	"os"
	"strings"

	"github.com/dolmen-io/dolmen/internal/config"
)

// installDebugPaths registers /debug/vars and, if cfg asks for them, the profiles of Go's runtime.
func installDebugPaths(mux *Mux, cfg Config) {
	guard := func(next http.HandlerFunc) http.HandlerFunc {
		if cfg.GuardsDebugPaths {
			return onlyAdministrators(cfg, next)
		}
		return next
	}

	mux.Handle("/debug/vars", onlyGET(guard(serveVars(cfg))))
	if !cfg.Pprof {
		return
	}
	mux.Handle("/debug/pprof/", guard(pprof.Index))
	mux.Handle("/debug/pprof/profile", guard(pprof.Profile))
	mux.Handle("/debug/pprof/symbol", guard(pprof.Symbol))
	mux.Handle("/debug/pprof/cmdline", guard(serveCommandLine))
	mux.Handle("/debug/pprof/trace", guard(pprof.Trace))
}

// commandLine returns the command line of the process without its secrets. The process may be
// another program that embeds the member.
func commandLine() []string { return config.HideSecrets(os.Args) }

// serveCommandLine is pprof.Cmdline without secrets.
func serveCommandLine(w http.ResponseWriter, _ *http.Request) {
	w.Header().Set("X-Content-Type-Options", "nosniff")
	w.Header().Set("Content-Type", "text/plain; charset=utf-8")
	_, _ = io.WriteString(w, strings.Join(commandLine(), "\x00")) // it fails only if the client has gone
}
