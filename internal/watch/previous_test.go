package watch

import (
	"errors"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

// TestPreviousIsReadOnce: one read serves all watches, also those whose queue has overflowed.
func TestPreviousIsReadOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newScenario(t, Options{QueueResponses: 1})
		defer s.close()
		for _, name := range []string{"first", "second"} {
			require.NoError(t, s.stream(name).Create(t.Context(), CreateRequest{Key: []byte("a"), PrevKV: true}))
		}

		for range 5 {
			events := s.history.commitCold("a=1", "b=1")
			require.NoError(t, s.hub.LoadPrevValues(events, time.Now()))
			s.hub.Publish(events, s.history.current)
			synctest.Wait()
		}
		for _, stream := range s.streams {
			require.Contains(t, s.recv(stream, 10, time.Second), "6/0:a=1(stored at 5.0)")
			stream.Close()
		}
		require.Equal(t, 5, s.history.stored)
		require.False(t, s.hub.WantsPrevValues())
	})
}

func TestLoadPrevValuesIsBounded(t *testing.T) {
	wants := CreateRequest{Key: []byte("a"), PrevKV: true}
	for name, c := range map[string]struct {
		watch CreateRequest
		left  time.Duration
		reads int
	}{
		"many values":        {wants, time.Hour, maxLoadedValues},
		"no time":            {wants, -time.Hour, 0},
		"no previous values": {CreateRequest{Key: []byte("a")}, time.Hour, 0},
		"only deletes":       {CreateRequest{Key: []byte("a"), PrevKV: true, NoPut: true}, time.Hour, 0},
	} {
		t.Run(name, func(t *testing.T) {
			hub, past, _ := fanOut(t, 1, 1, func(int) CreateRequest { return c.watch })
			events := past.commitCold(slices.Repeat([]string{"a=1"}, 2*maxLoadedValues)...)
			require.NoError(t, hub.LoadPrevValues(events, time.Now().Add(c.left)))
			require.Equal(t, c.reads, past.stored)
		})
	}
}

func TestLoadPrevValuesFails(t *testing.T) {
	hub, past, _ := fanOut(t, 1, 1, func(int) CreateRequest { return CreateRequest{Key: []byte("a"), PrevKV: true} })
	past.failStored = errors.New("damaged block")
	require.ErrorIs(t, hub.LoadPrevValues(past.commitCold("a=1"), time.Now().Add(time.Hour)), past.failStored)
}
