package console

import (
	"context"
	"net/http"
	"slices"
)

// call runs do, which reads the page or carries out the form of that name. It is the one way from a
// request to the cluster: it finds members that respond, waits for a turn, and bounds the time.
//
// If the members that do has asked have fallen silent, call repeats a GET at the others. It never
// repeats a form. Its error is the cause of the failure, and a refused login ends the session.
func (s *Server) call(
	r *http.Request, current *session, rd *reader, name string, do func(context.Context) error,
) error {
	var asked []string
	attempt := func() (err error) {
		rd.role, err = rd.cluster.Reach(r.Context())
		if rd.isReached = err == nil; err != nil && needsConnection(name) {
			return err
		}
		asked, rd.isStale = rd.cluster.Endpoints(), false

		if needsMajority(r.Method, name) {
			if err := rd.requireMajority(r.Context()); err != nil {
				return err
			}
		}
		ctx, end, err := s.beginRequest(r.Context(), current, name)
		defer end()
		if err != nil {
			return err
		}
		return do(ctx)
	}

	err := rd.findCause(r.Context(), attempt())
	hasMoved := asked != nil && !slices.Equal(asked, rd.cluster.Endpoints())
	if err != nil && hasMoved && r.Method != http.MethodPost {
		err = rd.findCause(r.Context(), attempt())
	}
	s.signOutIfRefused(current, err)
	return err
}
