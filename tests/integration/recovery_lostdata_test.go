//go:build outages

package integration

import (
	"encoding/json"
	"fmt"
	"net/http"
	"os"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/tests/harness"
)

// TestRecoveryOfLostData loses the data of one of three members. Another one lacks the
// last writes, and the third, which has them, restarts. The member without data is started with its
// old flags, so that it is the majority together with the one that lags. etcd loses the writes in
// some rounds, so it does not run beside ours.
func TestRecoveryOfLostData(t *testing.T) {
	rounds := 20
	if testing.Short() {
		rounds = 2
	}
	for round := range rounds {
		t.Run(fmt.Sprint(round), func(t *testing.T) {
			c := harness.StartCluster(t, harness.SubjectKind(), 3, harness.ClusterOptions{})
			writeKeys(t, clientOf(t, c.Endpoints()...), "before", 3)
			lags, lost, keeps := round%3, (round+1)%3, (round+2)%3
			c.Members[lags].Kill()
			awaitLeader(t, c, lost, keeps)
			writeKeys(t, clientOf(t, c.Members[keeps].Endpoint()), "k", 3)
			c.Members[lost].Kill()
			c.Members[keeps].Kill()
			require.NoError(t, os.RemoveAll(c.Members[lost].DataDir))

			// They start in any order, up to some elections apart.
			for i, m := range [][]int{
				{lost, lags, keeps},
				{lags, lost, keeps},
				{lost, keeps, lags},
				{keeps, lost, lags},
			}[round%4] {
				if i > 0 {
					time.Sleep(time.Duration(round*(i+1)%7) * 100 * time.Millisecond)
				}
				c.StartNoWait(m)
			}
			require.Error(t, c.Members[lost].Await(), "a member that has lost its data is ready")
			require.Contains(t, c.Members[lost].Log(), "has already been bootstrapped")
			for _, m := range []int{lags, keeps} {
				c.AwaitReady(m)
				requireKeys(t, clientOf(t, c.Members[m].Endpoint()), "k", 3)
			}
		})
	}
}

// TestRecoveryFirstAnswerAfterAKill kills a member and asks for its members from before its next
// start on. The first answer must have all of them, and show that they have run: a member that has
// lost its data goes by it.
func TestRecoveryFirstAnswerAfterAKill(t *testing.T) {
	onEach(t, func(t *testing.T, kind harness.Kind) {
		c := harness.StartCluster(t, kind, 2, harness.ClusterOptions{})
		writeKeys(t, clientOf(t, c.Endpoints()...), "k", 1000)
		client := &http.Client{Transport: &http.Transport{DisableKeepAlives: true}}
		m := c.Members[0]
		for range 5 {
			m.Kill()
			c.StartNoWait(0)
			var members []struct {
				ClientURLs []string `json:"clientURLs"`
			}
			require.Eventually(t, func() bool {
				res, err := client.Get(m.PeerURL() + "/members")
				if err != nil {
					return false
				}
				defer res.Body.Close()
				return res.StatusCode == http.StatusOK && json.NewDecoder(res.Body).Decode(&members) == nil
			}, testDeadline, time.Millisecond)
			require.Len(t, members, 2)
			for _, member := range members {
				require.NotEmpty(t, member.ClientURLs)
			}
			c.AwaitReady(0)
		}
	})
}
