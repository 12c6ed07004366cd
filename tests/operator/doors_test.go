//go:build outages

package operator

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"go.uber.org/zap"
	"google.golang.org/grpc"

	"github.com/dolmen-io/dolmen/tests/robustness"
)

// The doors through which the application's clients reach the cluster.
const (
	votersDoor  = "the voters"
	jsonDoor    = "the JSON API"
	proxyDoor   = "the proxy"
	replicaDoor = "the replica"
	standbyDoor = "the standby"
)

const appPassword = "wonderland"

// addApp creates the user of the application. Tenants get its role too.
const addApp = "dolmen ctl role add app\n" +
	"dolmen ctl role grant-permission app --prefix readwrite " + appPrefix + "\n" +
	"dolmen ctl role grant-permission app --prefix read " + loadPrefix + "\n" +
	"dolmen ctl user add app:" + appPassword + "\ndolmen ctl user grant-role app app"

func (o *operator) appLogin() login { return o.loginAs("app", appPassword, appCertificate) }

// door is a client of the application. It stays the same while the machines behind it change.
type door struct {
	robustness.Door
	// point gives the client new client URLs.
	point func(urls ...string)
	close context.CancelFunc
}

// servers returns the machines of the voters and of the replica.
func (o *operator) servers() []*machine {
	return slices.DeleteFunc(append(slices.Clone(o.members), o.readReplica), func(m *machine) bool { return m == nil })
}

// entrances returns all machines that serve clients.
func (o *operator) entrances() []*machine {
	all := slices.Concat(o.servers(), o.standby, []*machine{o.proxy})
	return slices.DeleteFunc(all, func(m *machine) bool { return m == nil })
}

// tendDoors lets the replica, the proxy and the clients follow the changes of a step.
func (o *operator) tendDoors() {
	if o.replica && o.readReplica == nil {
		o.addReplica()
	}
	o.runProxy(o.proxyGuards())
	o.awaitServing(o.proxy)

	behind := map[string][]*machine{
		votersDoor: o.members, jsonDoor: o.members[:1], proxyDoor: {o.proxy}, standbyDoor: o.standby,
		replicaDoor: without(o.servers(), o.members...),
	}
	for name, machines := range behind {
		switch d, urls := o.history.doors[name], o.listURLs(machines); {
		case len(urls) == 0 && d != nil:
			d.close()
			delete(o.history.doors, name)
		case len(urls) > 0 && d == nil:
			o.history.doors[name] = o.openDoor(name, urls)
			o.history.newDoors = append(o.history.newDoors, name)
		case len(urls) > 0:
			d.point(urls...)
		}
	}
}

func (o *operator) listURLs(machines []*machine) (urls []string) {
	for _, m := range machines {
		urls = append(urls, o.url(m.Address, 2379))
	}
	return urls
}

// openDoor connects the application to client URLs. Except for JSON, it uses etcd's own client.
func (o *operator) openDoor(name string, urls []string) *door {
	l := o.appLogin()
	closed, cancel := context.WithCancel(context.Background())
	d := &door{Door: robustness.Door{Name: name, Closed: closed}, close: cancel}

	if name == jsonDoor {
		var url atomic.Value
		d.point = func(urls ...string) { url.Store(urls[0]) }
		d.point(urls...)
		conn := dialJSON(func() string { return url.Load().(string) }, l)
		d.Etcd = clientv3.NewCtxClient(closed)
		d.Etcd.KV = clientv3.NewKVFromKVClient(pb.NewKVClient(conn), d.Etcd)
		d.Etcd.Lease = clientv3.NewLeaseFromLeaseClient(pb.NewLeaseClient(conn), d.Etcd, requestTimeout)
		d.NewWatcher = func() clientv3.Watcher {
			return clientv3.NewWatchFromWatchClient(pb.NewWatchClient(conn), d.Etcd)
		}
		d.Locks = v3lockpb.NewLockClient(conn)
		return d
	}

	o.await(goodAdvice, func() (err error) {
		d.Etcd, err = clientv3.New(clientv3.Config{
			Endpoints: urls, TLS: l.config, Username: l.user, Password: l.password, Logger: zap.NewNop(),
			DialTimeout: requestTimeout, DialKeepAliveTime: 10 * time.Second, DialKeepAliveTimeout: 10 * time.Second,
			DialOptions: []grpc.DialOption{grpc.WithNoProxy(), reconnectQuickly},
		})
		return err
	})
	context.AfterFunc(closed, func() { _ = d.Etcd.Close() })
	d.NewWatcher = func() clientv3.Watcher { return clientv3.NewWatcher(d.Etcd) }
	d.point, d.Locks = d.Etcd.SetEndpoints, v3lockpb.NewLockClient(d.Etcd.ActiveConnection())
	return d
}

// closeDoors ends all clients of the application.
func (o *operator) closeDoors() {
	for _, d := range o.history.doors {
		d.close()
	}
}

// proxyGuards returns the flags for TLS at the proxy, as proxies.md says.
func (s setup) proxyGuards() []string {
	switch {
	case s.clusterKey:
		return []string{"--cluster-key=" + keyFile}
	case s.tls:
		return []string{
			"--cacert=/etc/dolmen/ca.crt", "--cert=/etc/dolmen/app.crt", "--key=/etc/dolmen/app.key",
			"--cert-file=/etc/dolmen/member.crt", "--key-file=/etc/dolmen/member.key",
			"--trusted-ca-file=/etc/dolmen/ca.crt",
		}
	}
	return nil
}

// runProxy starts the proxy in front of the voters, or restarts it if its flags have changed.
func (o *operator) runProxy(guards []string) {
	if o.proxy == nil {
		o.proxy = o.newMachine()
		if o.hasOwnCA() {
			o.must(o.proxy, "install -m 644 app.crt app.key /etc/dolmen")
		}
	}

	line := fmt.Sprintf("grpc-proxy start --listen-addr=0.0.0.0:2379 --endpoints=%s %s",
		strings.Join(o.listURLs(o.members), ","), strings.Join(guards, " "))
	if o.proxy.Peek(fmt.Sprintf("grep -qxF '%s' /etc/dolmen/arguments", line)).Wait() != nil {
		o.must(o.proxy, fmt.Sprintf("echo '%s' >/etc/dolmen/arguments\nsystemctl restart dolmen", line))
	}
}

// addReplica adds a read replica as read-replicas.md says. It reuses the machine of the last one.
func (o *operator) addReplica() {
	if o.history.replicaMachine == nil {
		o.history.replicaMachine = o.newMachine()
	}
	m := o.history.replicaMachine
	o.must(m, "rm -rf "+dataDir)
	o.configure(m, o.commonSettings(), o.joiningSettings(), settings{"READ_REPLICA": "true"})
	o.start(m)
	o.followJoinAdvice([]*machine{m})
	o.readReplica = m
}

// removeReplica removes the read replica, if there is one. It comes back after the step.
func (o *operator) removeReplica() {
	if o.readReplica != nil {
		o.must(o.contact(), "dolmen cluster remove "+o.readReplica.Name)
		o.stopReplica()
	}
}

// stopReplica stops a read replica that has lost its membership, or is about to.
func (o *operator) stopReplica() {
	if o.readReplica != nil {
		o.must(o.readReplica, "systemctl stop dolmen")
		o.readReplica = nil
	}
}
