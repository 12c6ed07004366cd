//go:build kubeadm

package kubeadm

import (
	"regexp"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"
)

// TestFrom36 swaps one member at a time, and goes back.
func TestFrom36(t *testing.T) {
	inSite(t, with36, func(c *cluster) {
		for _, n := range c.nodes {
			n.follow("Prepare", 1)
			n.prepare()
			c.swap(n)
		}
		c.goBackTo36()
	})
}

// TestFrom35: one swap is refused without harm, and the swap works with all members stopped.
func TestFrom35(t *testing.T) {
	inSite(t, with35, func(c *cluster) {
		for _, n := range c.nodes {
			n.prepare()
		}

		// The manifest of the first node names no other member.
		n := c.nodes[0]
		require.Contains(t, n.Run(block(t, "Prepare", 1)).Output(), "stop all members")
		n.stop()
		const listFiles = "find /var/lib/etcd -print -type f -exec cksum {} + | sort"
		before := n.must(listFiles)
		n.follow("Swap", 1)
		require.Regexp(t, "is left as it was.*etcd 3.6 first.*stop all members", n.awaitFailure())
		require.Equal(t, before, n.must(listFiles))
		n.restoreManifest()
		c.requireNothingLost()

		for _, n := range c.nodes {
			n.stop()
		}
		for _, n := range c.nodes {
			n.follow("Swap", 1)
		}
		c.requireNothingLost()

		for _, n := range c.nodes {
			n.must(`sed -i 's/etcd:3\.5.*/etcd:3.6.5-0/' /etc/kubernetes/etcd-before.yaml`)
		}
		c.goBackTo36()
	})
}

// TestFailureFrom36: swaps fail before and after the conversion.
func TestFailureFrom36(t *testing.T) {
	inSite(t, with36, func(c *cluster) {
		c.failBeforeConversion(c.nodes[0])

		// This member crashes after it has served, and its next start fails.
		n := c.nodes[1]
		n.prepare()
		c.swap(n)
		n.must("mv /etc/kubernetes/pki/etcd/server.key{,.away}")
		n.kill()
		printed := n.awaitWayBack()
		n.stop()
		n.must("mv /etc/kubernetes/pki/etcd/server.key{.away,}")
		c.rescue(n, printed)

		// The page's way back does no harm if there is nothing to convert.
		n.follow("Go back", 2)
		c.requireNothingLost()
	})
}

// TestFailureFrom35: the other members are silent at the swap, so Dolmen cannot refuse it. After
// the way back, the member survives the upgrade to 3.6 that Dolmen advises.
func TestFailureFrom35(t *testing.T) {
	inSite(t, with35, func(c *cluster) {
		c.failBeforeConversion(c.nodes[0])

		// Earlier releases converted the directory at once. This one waits for an entry, which
		// etcd 3.5 does not send it. So the test does the first step of datadir's CommitConversion.
		n := c.nodes[2]
		c.swapCutOff(n)
		n.must("mv /var/lib/etcd/member/FORMAT{.back,}")
		n.kill()
		n.awaitLog("etcd's files were put aside")
		c.reconnect(n)
		c.rescue(n, n.awaitWayBack())

		for _, n := range c.nodes {
			c.configure(n, with36)
			n.must("kubeadm init phase etcd local --config kubeadm.yaml")
			c.requireNothingLost()
		}
		c.awaitVersion("3.6.0")
		n.prepare()
		c.swap(n)
	})
}

func (n *node) prepare() {
	n.follow("Prepare", 2)
	n.follow("Prepare", 3)
}

func (n *node) restoreManifest() { n.follow("Go back", 3) }

func (n *node) stop() {
	n.follow("Stop all members of etcd 3.5", 1)
	n.awaitStop()
}

func (c *cluster) swap(n *node) {
	n.follow("Swap", 1)
	c.requireNothingLost()

	// The exit status is ignored, because a busy machine causes warnings.
	status, row := block(c.t, "Swap", 2), regexp.MustCompile(`(?m)^`+n.Name+` +\S+ +\S+ +(leader|follower)`)
	require.Eventually(c.t, func() bool { return row.MatchString(n.Run(status).Output()) }, patience, poll,
		"the build of %s is one word, unlike etcd's", n.Name)
}

// goBackTo36 takes a cluster of Dolmen back. Only the downgrade uses the program on a node.
func (c *cluster) goBackTo36() {
	c.awaitVersion("3.7.0")
	c.nodes[0].follow("Go back", 1)
	c.awaitVersion("3.6.0")

	for _, n := range c.nodes {
		n.must("rm /usr/local/bin/dolmen")
		n.follow("Go back", 2)
		n.awaitReady()
		n.restoreManifest()
		c.requireNothingLost()
	}
}

// swapCutOff swaps a member that cannot reach the others, and so never gets ready.
func (c *cluster) swapCutOff(n *node) {
	n.prepare()
	c.site.Must("ip link set dev " + n.Name + " down")
	n.follow("Swap", 1)
	n.awaitLog("is starting a new election")
}

func (c *cluster) reconnect(n *node) { c.site.Must("ip link set dev " + n.Name + " up") }

// failBeforeConversion checks that the old manifest undoes the swap of a member that is cut off.
func (c *cluster) failBeforeConversion(n *node) {
	c.swapCutOff(n)
	n.restoreManifest()
	n.awaitLog("starting etcd server")
	c.reconnect(n)
	c.requireNothingLost()
}

func (n *node) kill() { require.NoError(n.t, n.pod.Load().process.Load().Signal(syscall.SIGKILL)) }

// awaitWayBack returns the command that a failing member prints.
func (n *node) awaitWayBack() string {
	const command = "dolmen migrate back"
	return regexp.MustCompile(command + `( --[\w-]+ [\w/]+)*`).FindString(n.awaitLog(command))
}

// rescue puts the old manifest back, as kubeadm does after a failure. etcd fails on the converted
// directory, until the printed command has run as the page's init container.
func (c *cluster) rescue(n *node, printed string) {
	n.restoreManifest()
	require.Contains(c.t, n.awaitFailure(), "failed to find database snapshot file")

	command := "command: [" + strings.ReplaceAll(printed, " ", ", ") + "]"
	n.must(regexp.MustCompile(`command: .*`).ReplaceAllString(block(c.t, "Go back", 2), command))
	n.awaitReady()
	n.restoreManifest()
	c.requireNothingLost()
}
