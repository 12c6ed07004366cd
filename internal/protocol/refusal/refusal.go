// Package refusal tells a client which limit has refused its request. The limits share the status
// code ResourceExhausted, so a member adds the reason as a detail of the gRPC status.
package refusal

import (
	"strings"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// Reason is the kind of limit. Clients receive these values, so they must not change.
type Reason string

// The reasons.
const (
	Rate         Reason = "RATE"          // --max-client-requests, or a rate in --prefix-limits
	ResponseSize Reason = "RESPONSE_SIZE" // --max-response-bytes, or the member's free memory
	PrefixBytes  Reason = "PREFIX_BYTES"
	PrefixKeys   Reason = "PREFIX_KEYS"
)

// RetryAfter is the value of the header Retry-After in an HTTP response with the status 429. All
// rates are counted per second.
const RetryAfter = "1"

// domain distinguishes Dolmen's reasons from those that a proxy may send.
const domain = "dolmen"

// adviceSeparator stands between the cause and the advice in a message.
const adviceSeparator = "; "

// New returns the gRPC error of a refusal. cause says what exceeds which limit. advice says what the
// user can do, and must not contain a semicolon.
func New(reason Reason, cause, advice string) error {
	return FromMessage(reason, Message(cause, advice))
}

// FromMessage returns the gRPC error of a refusal whose message is complete.
func FromMessage(reason Reason, message string) error {
	plain := status.New(codes.ResourceExhausted, message)
	detailed, err := plain.WithDetails(&errdetails.ErrorInfo{Domain: domain, Reason: string(reason)})
	if err != nil {
		return plain.Err()
	}
	return detailed.Err()
}

// Message returns the text of a refusal. The arguments are those of New.
func Message(cause, advice string) string { return cause + adviceSeparator + advice }

// ReasonOf returns the reason of a refusal, and "" for other errors.
func ReasonOf(err error) Reason {
	s := status.Convert(err)
	if s.Code() != codes.ResourceExhausted {
		return ""
	}
	for _, detail := range s.Details() {
		if info, ok := detail.(*errdetails.ErrorInfo); ok && info.GetDomain() == domain {
			return Reason(info.GetReason())
		}
	}
	return ""
}

// CauseOf returns the message of a refusal without its advice. err must not be wrapped.
func CauseOf(err error) string {
	message := status.Convert(err).Message()
	if end := strings.LastIndex(message, adviceSeparator); end >= 0 {
		return message[:end]
	}
	return message
}
