package peers

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"

	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// The paths at which members exchange the files of their engines. Each takes a POST with JSON.
// Packages snapshots and selfrepair have the requests and their handlers.
const (
	FileFormatPath  = "/dolmen/files/format"  // asks which files a member takes from the sender
	FetchFilesPath  = "/dolmen/files/fetch"   // returns files of an offer
	EndOfferPath    = "/dolmen/files/end"     // releases the files of an offer
	CopyingPath     = "/dolmen/files/copying" // reports progress with a copy of the data
	AskOfferPath    = "/dolmen/repair/ask"    // asks a voter for an offer
	TakeOfferPath   = "/dolmen/repair/offer"  // delivers that offer
	RestartTurnPath = "/dolmen/repair/turn"   // asks a voter for the turn to restart
)

// maxCallBytes limits the request of a call. The largest one lists the files of an engine.
const maxCallBytes = 4 << 20

// ErrRefused means that a member has answered a call, and has refused it.
var ErrRefused = errors.New("refused")

// Call sends a request to a handler of HandleCall, and decodes the answer into answer unless that
// is nil. The error wraps ErrRefused if the handler has failed. It wraps membership.ErrRemoved too
// if the handler's error does.
func (c *Client) Call(ctx context.Context, urls []string, path string, request, answer any) error {
	body, err := json.Marshal(request)
	if err != nil {
		return err
	}

	r, err := c.ask(ctx, urls, post(path, "application/json", body))
	switch {
	case err != nil:
		return err
	case r.status == http.StatusGone:
		return fmt.Errorf("%w: %w", ErrRefused, membership.ErrRemoved)
	case r.status == http.StatusConflict:
		return fmt.Errorf("%w: %w", ErrRefused, r.statusError())
	case r.status != http.StatusOK:
		return r.statusError()
	case answer == nil:
		return nil
	}
	return json.Unmarshal(r.body, answer)
}

// HandleCall returns the handler of the requests of Client.Call.
func HandleCall[Request, Answer any](handle func(context.Context, Request) (Answer, error)) http.Handler {
	return HandleDownload(func(ctx context.Context, request Request, w io.Writer) error {
		answer, err := handle(ctx, request)
		if err == nil {
			_ = json.NewEncoder(w).Encode(answer) // the caller may be gone
		}
		return err
	})
}

// HandleDownload returns the handler of the requests of Client.DownloadWith. handle must return nil
// once it has written to w, so the receiver has to know the length of the data.
func HandleDownload[Request any](handle func(ctx context.Context, r Request, w io.Writer) error) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		var request Request
		if err := json.NewDecoder(http.MaxBytesReader(w, r.Body, maxCallBytes)).Decode(&request); err != nil {
			http.Error(w, "the request cannot be read: "+err.Error(), http.StatusBadRequest)
			return
		}

		switch err := handle(r.Context(), request, w); {
		case errors.Is(err, membership.ErrRemoved):
			http.Error(w, err.Error(), http.StatusGone)
		case err != nil:
			http.Error(w, err.Error(), http.StatusConflict)
		}
	})
}
