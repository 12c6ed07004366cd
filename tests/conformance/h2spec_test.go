package conformance

import (
	"errors"
	"fmt"
	"net"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/summerwind/h2spec/config"
	"github.com/summerwind/h2spec/generic"
	"github.com/summerwind/h2spec/hpack"
	"github.com/summerwind/h2spec/http2"
	"github.com/summerwind/h2spec/spec"

	"github.com/dolmen-io/dolmen/tests/harness"
)

// answerPatience is how long a case waits for the next frame.
const answerPatience = 10 * time.Second

// largePath is what h2spec asks for. Its answer is larger than the first windows, so that it cannot
// be complete before a case has said all that it has to say.
const largePath = "/metrics"

// otherwise is the cases that expect what RFC 9113 does not, in cleartext, with what they find
// instead.
var otherwise = map[string]struct{ found, clause string }{
	"http2/3.5/2": {
		"looked like an HTTP/1.1 header",
		"3.4: who sends no preface does not speak HTTP/2; here it gets an answer in HTTP/1.1, which ends the connection",
	},
}

// dropped is the cases that send a frame for a stream that was never opened, and expect the end of
// the connection. Like grpc-go, Dolmen drops such a frame, because gRPC's C core sends them.
var dropped = []string{"http2/5.1/1", "http2/5.1/2", "http2/5.1/3", "http2/5.3.1/2", "http2/6.4/2"}

// droppedPatience is how long these cases wait for a frame that must not come.
const droppedPatience = time.Second

// TestHTTP2: our program is as strict as h2spec asks of any server, in cleartext and over TLS.
func TestHTTP2(t *testing.T) {
	secure := harness.NewTLSFiles(t)
	for name, o := range map[string]harness.Options{
		"cleartext": {},
		"TLS":       {TLS: secure.Authority.ClientConfig(nil), Args: secure.Args},
	} {
		t.Run(name, func(t *testing.T) {
			// Without a limit of streams the case that exceeds it would have nothing to try.
			o.Args = append(o.Args, "--max-concurrent-streams=100")
			host, port, err := net.SplitHostPort(harness.Start(t, harness.Dolmen, o).Endpoint())
			require.NoError(t, err)
			c := config.Config{
				Host: host, Path: largePath, Timeout: answerPatience, MaxHeaderLen: 4000, Strict: true,
				TLS: o.TLS != nil, Insecure: true, // h2spec has no option for a CA; other tests verify certificates
			}
			c.Port, err = strconv.Atoi(port)
			require.NoError(t, err)
			ran := 0
			for _, group := range []*spec.TestGroup{generic.Spec(), http2.Spec(), hpack.Spec()} {
				ran += runGroup(t, c, group)
			}
			require.Greater(t, ran, 140, "h2spec has more cases")
		})
	}
}

// runGroup runs the cases of a group and of those below it, and returns how many there are.
func runGroup(t *testing.T, c config.Config, group *spec.TestGroup) (ran int) {
	for i, one := range append(group.Tests, group.StrictTests...) {
		ran++
		id := fmt.Sprintf("%s/%d", group.ID(), i+1)
		t.Run(id, func(t *testing.T) {
			t.Parallel()
			conn, err := spec.Dial(&c)
			require.NoError(t, err)
			defer conn.Close()
			if slices.Contains(dropped, id) {
				conn.Timeout = droppedPatience
				var silence *spec.TestError
				require.ErrorAs(t, one.Run(&c, conn), &silence)
				require.Equal(t, "Timeout", silence.Actual)
				return
			}

			err = one.Run(&c, conn)
			if wrong := (*spec.TestError)(nil); errors.As(err, &wrong) {
				if o, known := otherwise[id]; known && !c.TLS && strings.Contains(wrong.Actual, o.found) {
					t.Logf("%s: RFC 9113, %s", one.Desc, o.clause)
					return
				}
				t.Fatalf("%s\n%s\nexpected any of %q\ngot %s", one.Desc, one.Requirement, wrong.Expected, wrong.Actual)
			}
			require.NoError(t, err, "%s\n%s", one.Desc, one.Requirement)
		})
	}
	for _, below := range group.Groups {
		ran += runGroup(t, c, below)
	}
	return ran
}
