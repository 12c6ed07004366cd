package console

import (
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/internal/server/host"
)

// closingCluster is a connection that only knows whether it was closed.
type closingCluster struct {
	Cluster
	isClosed bool
}

func (c *closingCluster) Close() error {
	c.isClosed = true
	return nil
}

func addSession(all *sessions, id, owner string) (*session, *closingCluster) {
	c := &closingCluster{}
	return all.add(&session{key: sessionKey{id: id}, owner: owner, cluster: c}), c
}

// TestEndedSession: a session that has ended by its idle time has closed its connection, and opens
// no new one.
func TestEndedSession(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var all sessions
		s, c := addSession(&all, "a", "")
		time.Sleep(idleTimeout)
		synctest.Wait()
		require.Nil(t, all.find(s.key, true))
		require.True(t, c.isClosed)
		_, _, err := s.connection(func(*host.Browser, string, string) (Cluster, error) {
			return &closingCluster{}, nil
		})
		require.ErrorIs(t, err, errSessionEnded, "nothing would close a new connection")
	})
}

// TestManySessions: an owner with many sessions ends only its own, the least recently used first.
func TestManySessions(t *testing.T) {
	var all sessions
	_, alice := addSession(&all, "alice", "alice")
	busy, used := addSession(&all, "busy", "")
	_, unused := addSession(&all, "unused", "")
	for i := range 2 * maxSessions {
		addSession(&all, fmt.Sprint(i), "")
		all.find(busy.key, true)
	}
	require.Len(t, all.all, maxSessions)
	require.Equal(t, []bool{false, false, true}, []bool{alice.isClosed, used.isClosed, unused.isClosed})
	again, _ := addSession(&all, "busy", "")
	require.Same(t, busy, again)

	all.close()
	_, late := addSession(&all, "late", "")
	require.True(t, alice.isClosed && late.isClosed)
	require.Empty(t, all.all)
}

func TestAttempts(t *testing.T) {
	var a attempts
	now := time.Now()
	for range maxFailures {
		require.True(t, a.begin("user", now))
		a.succeed("user")
		require.True(t, a.begin("guesser", now))
	}
	require.True(t, a.begin("user", now))
	require.False(t, a.begin("guesser", now.Add(failurePeriod-1)))
	for i := range 2 * maxCountedClients {
		require.True(t, a.begin(fmt.Sprint(i), now))
	}
	require.Len(t, a.counts, maxCountedClients)
	require.False(t, a.begin("guesser", now))
	require.True(t, a.begin("guesser", now.Add(failurePeriod)))
}
