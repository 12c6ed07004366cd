package transport

import "go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

// A write counts in the request.Account of its connection from the arrival of its message until it
// is answered. The charge belongs to the goroutine that serves the call, and needs no lock. So it
// outlasts a reset of the stream, as the write's memory does.

const (
	// callBytes is the memory of a write besides its message: the stream, the decoded request, and
	// its places in the queues of the log.
	callBytes = 2 << 10

	// callCopies is how often the message of a Call is in memory: as an entry of the log, and on
	// its way to the disk or to the leader. A handler decodes one more copy.
	callCopies = 2

	// handlerBytes is the stack and the context of a handler.
	handlerBytes = 16 << 10
)

// HandlerCost returns the memory that a write takes in a handler, if its message has so many bytes.
func HandlerCost(length int) int64 { return callBytes + handlerBytes + (callCopies+1)*int64(length) }

// chargeCall counts a write that starts on the connection's reader.
func (st *stream) chargeCall(message []byte) error {
	return st.setCharge(message, callBytes+callCopies*int64(st.unclaimedLength(message)))
}

// chargeHandler counts a write that runs in a handler. It replaces the charge of chargeCall.
func (st *stream) chargeHandler(message []byte) error {
	return st.setCharge(message, HandlerCost(st.unclaimedLength(message)))
}

// unclaimedLength returns the length of a unary call's message, or 0 if a claim counts it.
func (st *stream) unclaimedLength(message []byte) int {
	if st.inbox.hasClaimed {
		return 0
	}
	return len(message)
}

// setCharge charges bytes and the decoded size of the message, unless the method is no write.
func (st *stream) setCharge(message []byte, bytes int64) error {
	decodedSize := st.method.decodedSize
	if decodedSize == nil || st.charge.TrySet(st.c.account, bytes+decodedSize(message)) {
		return nil
	}
	return rpctypes.ErrGRPCRequestTooManyRequests
}
