//go:build chart

package chart

import (
	"context"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/net/dns/dnsmessage"
	core "k8s.io/api/core/v1"
	"k8s.io/apimachinery/pkg/labels"
	"k8s.io/apimachinery/pkg/types"
)

const nodeName = "node"

// node stands in for the scheduler, the kubelet, DNS, kube-proxy and the provider of volumes. It
// ignores resources and affinities.
type node struct {
	*controlPlane
	// images has the programs by image. The key "" is for all other images.
	images  map[string]string
	volumes string // has a directory for each PersistentVolumeClaim
	running sync.WaitGroup

	mu        sync.Mutex
	pods      map[types.UID]*pod
	services  map[string]*service   // by namespace and name
	logs      map[string]*logBuffer // by namespace and name, of all pods that had this name
	addresses int                   // how many pods have got one
}

// service is a Service with the listeners at its address.
type service struct {
	*core.Service
	listeners []net.Listener
}

func startNode(t *testing.T, c *controlPlane, images map[string]string) *node {
	n := &node{
		controlPlane: c, images: images, volumes: t.TempDir(),
		pods: map[types.UID]*pod{}, services: map[string]*service{}, logs: map[string]*logBuffer{},
	}
	t.Cleanup(n.running.Wait)
	require.NoError(t, c.call(http.MethodPost, "/api/v1/nodes", object{
		"metadata": object{"name": nodeName},
		"status": core.NodeStatus{
			Addresses:       []core.NodeAddress{{Type: core.NodeInternalIP, Address: hostAddress}},
			DaemonEndpoints: core.NodeDaemonEndpoints{KubeletEndpoint: core.DaemonEndpoint{Port: kubeletPort}},
		},
	}, nil))

	n.serveKubelet()
	n.serveDNS()
	watch(c, "pods", n.notePod)
	watch(c, "services", n.noteService)
	return n
}

func (n *node) notePod(o *core.Pod, isGone bool) {
	n.mu.Lock()
	defer n.mu.Unlock()
	p := n.pods[o.UID]
	if p == nil {
		n.addresses++
		p = &pod{Pod: o, node: n, number: n.addresses, log: n.logOfLocked(o.Namespace, o.Name)}
		var ctx context.Context
		ctx, p.terminate = context.WithCancel(n.t.Context())
		n.pods[o.UID] = p
		n.running.Go(func() { p.run(ctx) })
	}

	if isGone || o.DeletionTimestamp != nil {
		p.terminate()
	}
	if isGone {
		delete(n.pods, o.UID)
	}
}

// logOf returns the output of all pods with a name.
func (n *node) logOf(namespace, name string) *logBuffer {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.logOfLocked(namespace, name)
}

func (n *node) logOfLocked(namespace, name string) *logBuffer {
	key := namespace + "/" + name
	if n.logs[key] == nil {
		n.logs[key] = &logBuffer{}
		if *logDir != "" {
			n.logs[key].file, _ = os.Create(filepath.Join(*logDir, namespace+"."+name)) // nil after an error
		}
	}
	return n.logs[key]
}

// findPods returns the pods in a namespace that have an address and fit.
func (n *node) findPods(namespace string, fits func(*pod) bool) (found []*pod) {
	n.mu.Lock()
	defer n.mu.Unlock()
	for _, p := range n.pods {
		if p.Namespace == namespace && p.hasAddress.Load() && fits(p) {
			found = append(found, p)
		}
	}
	return found
}

// findEndpoints returns the pods to which a service leads.
func (n *node) findEndpoints(s *core.Service) []*pod {
	return n.findPods(s.Namespace, func(p *pod) bool {
		return labels.SelectorFromSet(s.Spec.Selector).Matches(labels.Set(p.Labels)) &&
			(s.Spec.PublishNotReadyAddresses || p.isReady.Load())
	})
}

func (n *node) noteService(o *core.Service, isGone bool) {
	n.mu.Lock()
	defer n.mu.Unlock()
	key := o.Namespace + "/" + o.Name
	if old := n.services[key]; old != nil {
		for _, l := range old.listeners {
			l.Close()
		}
		delete(n.services, key)
	}
	if isGone || len(o.Spec.Selector) == 0 {
		return
	}

	s := &service{Service: o}
	n.services[key] = s
	for _, port := range o.Spec.Ports {
		if o.Spec.ClusterIP == core.ClusterIPNone {
			break
		}
		l, err := net.Listen("tcp", fmt.Sprintf("%s:%d", o.Spec.ClusterIP, port.Port))
		if err != nil {
			n.t.Error(err)
			return
		}
		s.listeners = append(s.listeners, l)
		go n.balance(l, o, port.TargetPort.String())
	}
}

// balance connects each client of a service with one of its pods.
func (n *node) balance(l net.Listener, s *core.Service, port string) {
	for {
		conn, err := l.Accept()
		if err != nil {
			return
		}
		if pods := n.findEndpoints(s); len(pods) > 0 {
			go relay(conn, net.JoinHostPort(pods[rand.IntN(len(pods))].address(), port))
		} else {
			conn.Close()
		}
	}
}

// relay connects a client with an address, until one side ends the connection.
func relay(client io.ReadWriteCloser, address string) {
	defer client.Close()
	server, err := net.DialTimeout("tcp", address, requestTimeout)
	if err != nil {
		return
	}
	go func() {
		defer server.Close()
		io.Copy(server, client)
	}()
	io.Copy(client, server)
}

// resolve returns the address of a service, or of a pod of a headless service. It is nil for
// other names.
func (n *node) resolve(name string) net.IP {
	name, isLocal := strings.CutSuffix(name, ".svc.cluster.local.")
	parts := strings.Split(name, ".")
	slices.Reverse(parts)
	if !isLocal || len(parts) < 2 || len(parts) > 3 {
		return nil
	}
	n.mu.Lock()
	s := n.services[parts[0]+"/"+parts[1]]
	n.mu.Unlock()

	switch {
	case s == nil:
		return nil
	case len(parts) == 2:
		return net.ParseIP(s.Spec.ClusterIP)
	}
	for _, p := range n.findEndpoints(s.Service) {
		if p.Spec.Hostname == parts[2] && p.Spec.Subdomain == s.Name {
			return net.ParseIP(p.address())
		}
	}
	return nil
}

func (n *node) serveDNS() {
	conn, err := net.ListenPacket("udp", hostAddress+":53")
	require.NoError(n.t, err)
	n.t.Cleanup(func() { conn.Close() })

	go func() {
		for buffer := make([]byte, 1500); ; {
			size, from, err := conn.ReadFrom(buffer)
			if err != nil {
				return
			}
			var m dnsmessage.Message
			if m.Unpack(buffer[:size]) != nil || len(m.Questions) != 1 {
				continue
			}

			m.Response, m.Authoritative, m.RecursionAvailable, m.Additionals = true, true, true, nil
			switch q, ip := m.Questions[0], n.resolve(m.Questions[0].Name.String()); {
			case !strings.HasSuffix(q.Name.String(), ".cluster.local."): // as in a cluster without the Internet
				m.RCode = dnsmessage.RCodeServerFailure
			case ip == nil:
				m.RCode = dnsmessage.RCodeNameError
			case q.Type == dnsmessage.TypeA:
				m.Answers = []dnsmessage.Resource{{
					Header: dnsmessage.ResourceHeader{Name: q.Name, Class: q.Class},
					Body:   &dnsmessage.AResource{A: [4]byte(ip.To4())},
				}}
			}
			if answer, err := m.Pack(); err == nil {
				conn.WriteTo(answer, from)
			}
		}
	}()
}
