package console

import "net/http"

// retryAfterSeconds is the time after which a refused request is worth another try. The console's
// messages advise a minute too.
const retryAfterSeconds = "60"

// retryAfterWriter adds the header Retry-After to a response with the status 429.
type retryAfterWriter struct{ http.ResponseWriter }

// WriteHeader implements http.ResponseWriter.
func (w retryAfterWriter) WriteHeader(status int) {
	if status == http.StatusTooManyRequests {
		w.Header().Set("Retry-After", retryAfterSeconds)
	}
	w.ResponseWriter.WriteHeader(status)
}

// Unwrap returns the writer below, for http.ResponseController.
func (w retryAfterWriter) Unwrap() http.ResponseWriter { return w.ResponseWriter }
