//go:build outages

package standby

import (
	"context"
	"fmt"
	"os"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/testkit/servertest"
	"github.com/dolmen-io/dolmen/tests/harness"
	"github.com/dolmen-io/dolmen/tests/harness/proc"
	"github.com/dolmen-io/dolmen/tests/harness/site"
)

// readPageBlock returns the only block of code on the standby's pages that contains a text.
func readPageBlock(t testing.TB, text string) string {
	t.Helper()
	var page []byte
	for _, name := range []string{"standby-clients.md", "switchover.md", "failover.md"} {
		content, err := os.ReadFile("../../docs/" + name)
		require.NoError(t, err)
		page = append(page, content...)
	}

	var blocks []string
	for _, match := range regexp.MustCompile("(?s)```\\w+\n(.*?)```").FindAllStringSubmatch(string(page), -1) {
		if strings.Contains(match[1], text) {
			blocks = append(blocks, match[1])
		}
	}
	require.Len(t, blocks, 1, "blocks with %q", text)
	return blocks[0]
}

// foundForBalancers starts a and its standby b, with the settings of the page.
func (w *world) foundForBalancers(members int) {
	w.a.add(dolmenProgram(w.t), members)
	w.b.add(dolmenProgram(w.t), members, w.b.standbyFlags()...)

	for _, c := range []*cluster{w.a, w.b} {
		for setting := range strings.FieldsSeq(readPageBlock(w.t, "DOLMEN_LISTEN_METRICS_URLS")) {
			name, value, _ := strings.Cut(strings.TrimPrefix(setting, "DOLMEN_"), "=")
			flag := "--" + strings.ToLower(strings.ReplaceAll(name, "_", "-")) + "=" + value
			for _, m := range c.members { // they share a network
				m.flags = append(m.flags, strings.Replace(flag, "0.0.0.0", m.address, 1))
			}
		}
		c.start()
	}
}

// typeFromPage runs the commands of Dolmen in the block that contains a text.
func (c *cluster) typeFromPage(text string) (output string) {
	block := strings.Replace(readPageBlock(c.w.t, text), "--export ", "--export "+c.w.t.TempDir()+"/", 1)
	for line := range strings.Lines(block) {
		output += c.dolmen(strings.Fields(line)[1:]...)
	}
	return output
}

// checkSaysFenced returns an error unless `dolmen status` says that the site is fenced.
func (c *cluster) checkSaysFenced(context.Context) error {
	output, _ := c.tryDolmen("status") // it fails if it finds a problem
	if !strings.Contains(output, "This site is fenced") {
		return fmt.Errorf("status says:\n%s", output)
	}
	return nil
}

// rejoinByPage makes an old site the standby, and returns the output with the lost writes.
func (c *cluster) rejoinByPage() (output string) {
	c.w.await(c.name+" is fenced", c.checkSaysFenced)
	return c.typeFromPage("cluster lost-writes")
}

// balancer is HAProxy with the configuration of the page.
type balancer struct {
	w       *world
	network site.Network
	config  string // the path
	process *proc.Process
}

func startBalancer(w *world, network site.Network) *balancer {
	subnets := strings.NewReplacer("10.0.1.", w.a.subnet, "10.0.2.", w.b.subnet)
	config := subnets.Replace(readPageBlock(w.t, "listen dolmen"))
	b := &balancer{w: w, network: network}
	b.config = servertest.WriteFile(w.t, w.t.TempDir(), "haproxy.cfg", []byte(config))
	b.start()
	return b
}

func (b *balancer) start() {
	b.process = harness.StartProcess(b.w.t, b.network.Command(b.w.t.Context(), "haproxy", "-db", "-f", b.config))
}

func (b *balancer) restart() {
	b.process.Kill()
	b.start()
}

// useChecksForEtcd replaces the health checks by those that the page gives for a source of etcd.
func (b *balancer) useChecksForEtcd() {
	config, err := os.ReadFile(b.config)
	require.NoError(b.w.t, err)
	checks := readPageBlock(b.w.t, "uri /health")
	config = regexp.MustCompile(`(    http-check .*\n)+`).ReplaceAllLiteral(config, []byte(checks))
	require.NoError(b.w.t, os.WriteFile(b.config, config, 0o600))
	b.restart()
}

func (b *balancer) disableSiteA() { b.edit("/ disabled/") }
func (b *balancer) enableSiteA()  { b.edit("/ disabled$/") }

// edit changes the configuration with the block of the page that contains a text.
func (b *balancer) edit(text string) {
	command, restarts := strings.CutSuffix(readPageBlock(b.w.t, text),
		"/etc/haproxy/haproxy.cfg\nsystemctl restart haproxy\n")
	require.True(b.w.t, restarts, command)
	b.w.shell(b.network, "%s %s", command, site.Quote(b.config))
	b.restart()
}
