//go:build chart

package chart

import (
	"crypto/tls"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"

	"github.com/stretchr/testify/require"
	core "k8s.io/api/core/v1"
	meta "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/util/httpstream"
	"k8s.io/apimachinery/pkg/util/httpstream/spdy"

	"github.com/dolmen-io/dolmen/tests/harness/proc"
)

const kubeletPort = 10250

// serveKubelet answers the requests behind kubectl logs, exec and port-forward.
func (n *node) serveKubelet() {
	mux := http.NewServeMux()
	mux.HandleFunc("/containerLogs/{namespace}/{pod}/{container}", func(w http.ResponseWriter, r *http.Request) {
		io.WriteString(w, n.logOf(r.PathValue("namespace"), r.PathValue("pod")).String())
	})
	mux.HandleFunc("/exec/{namespace}/{pod}/{container}", n.upgrade("v4.channel.k8s.io", execute))
	mux.HandleFunc("/portForward/{namespace}/{pod}", n.upgrade("portforward.k8s.io", forwardPorts))

	certificate := n.authority.Issue("kubelet", []string{hostAddress}).TLSCertificate()
	l, err := tls.Listen("tcp", fmt.Sprintf("%s:%d", hostAddress, kubeletPort),
		&tls.Config{Certificates: []tls.Certificate{certificate}})
	require.NoError(n.t, err)
	n.t.Cleanup(func() { l.Close() })
	go http.Serve(l, mux)
}

// upgrade returns a handler for a protocol with several streams. next returns the next stream, or
// nil at the end of the connection.
func (n *node) upgrade(
	protocol string, serve func(p *pod, r *http.Request, next func() httpstream.Stream),
) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		pods := n.findPods(r.PathValue("namespace"), func(p *pod) bool {
			return p.Name == r.PathValue("pod") && p.environ.Load() != nil
		})
		if len(pods) == 0 {
			http.Error(w, "the container does not run", http.StatusNotFound)
			return
		}
		if _, err := httpstream.Handshake(r, w, []string{protocol}); err != nil {
			return
		}

		streams := make(chan httpstream.Stream, 16)
		upgrader := spdy.NewResponseUpgrader()
		conn := upgrader.UpgradeResponse(w, r, func(s httpstream.Stream, replied <-chan struct{}) error {
			go func() {
				<-replied
				streams <- s
			}()
			return nil
		})
		if conn == nil {
			return
		}
		defer conn.Close()
		serve(pods[0], r, func() httpstream.Stream {
			select {
			case s := <-streams:
				return s
			case <-conn.CloseChan():
				return nil
			}
		})
	}
}

// execute runs a command in a container. The image has no other program than dolmen.
func execute(p *pod, r *http.Request, next func() httpstream.Stream) {
	streams := map[string]httpstream.Stream{}
	expected := 3 // both outputs and the status
	if r.URL.Query().Get(core.ExecStdinParam) == "1" {
		expected++
	}
	for len(streams) < expected {
		s := next()
		if s == nil {
			return
		}
		defer s.Close()
		streams[s.Headers().Get(core.StreamType)] = s
	}

	words := r.URL.Query()["command"]
	err := fmt.Errorf("the image has no %s", words[0])
	if words[0] == "dolmen" {
		cmd := p.command(p.node.t.Context(), words[1:])
		cmd.Stdin = streams[core.StreamTypeStdin]
		cmd.Stdout, cmd.Stderr = streams[core.StreamTypeStdout], streams[core.StreamTypeStderr]
		var process *proc.Process
		if process, err = p.network.Start(cmd); err == nil {
			err = process.Wait()
		}
	}

	status := meta.Status{Status: meta.StatusSuccess}
	if err != nil {
		status = meta.Status{Status: meta.StatusFailure, Message: err.Error()}
	}
	json.NewEncoder(streams[core.StreamTypeError]).Encode(status)
}

func forwardPorts(p *pod, _ *http.Request, next func() httpstream.Stream) {
	for s := next(); s != nil; s = next() {
		if s.Headers().Get(core.StreamType) == core.StreamTypeData {
			go relay(s, net.JoinHostPort(p.address(), s.Headers().Get(core.PortHeader)))
		} else {
			s.Close()
		}
	}
}
