package etcdapi

import (
	"google.golang.org/grpc/status"

	"github.com/dolmen-io/dolmen/internal/state/auth"
)

// checkPrefixLimits returns the error for the client if a put of the write exceeds a limit of its
// prefix. It must be the last check, because it counts the write for the rate of the prefix.
func (w *write) checkPrefixLimits(who auth.Identity, users *auth.View) error {
	if w.options.AdmitPuts == nil {
		return nil
	}
	if err := w.options.AdmitPuts(&w.req, who, users); err != nil {
		return status.Convert(err).Err()
	}
	return nil
}
