package request

import "sync/atomic"

const (
	// A connection is quiet if it holds at most 1/quietDivisor of a limit. The last
	// 1/quietPartDivisor of the limit is only for such connections.
	quietDivisor, quietPartDivisor = 4096, 16

	// fairFactor is how many times the rest of the free memory another connection may hold. A lone
	// one can so use about seven eighths of the limit.
	fairFactor = 16
)

// isFair reports whether a connection may have a request of n bytes. held is the memory of that
// connection and used that of all, both with the request. As memory gets short, isFair refuses the
// connections that hold most.
func isFair(n, held, used, limit int64) bool {
	free := limit - used
	if isQuiet := held-n <= limit/quietDivisor; isQuiet {
		return free >= 0
	}
	return held <= fairFactor*(free-limit/quietPartDivisor)
}

// ledger counts the memory of the writes and transactions that a server has not answered yet. They
// are too frequent for a Claim, so it has only counters, and no write waits for it.
type ledger struct {
	limit         int64
	used, refused atomic.Int64
}

// Account counts the unanswered writes of one connection. Any goroutine may use it.
type Account struct {
	ledger *ledger
	held   atomic.Int64
}

// OpenAccount returns the account for a new connection. It need not be closed.
func (in *Intake) OpenAccount() *Account { return &Account{ledger: in.writes} }

// Charge is the memory of one write in an Account. The zero value holds nothing. Only one goroutine
// at a time may use it.
type Charge struct {
	account *Account
	bytes   int64
}

// TrySet changes the charge to so many bytes of an account, which must be the same in each call. If
// it returns false, the charge is released, and the caller must refuse the write.
func (c *Charge) TrySet(a *Account, bytes int64) bool {
	// A write of any size can run, but two of the largest cannot fill the ledger.
	l := a.ledger
	bytes = min(bytes, l.limit/8*5)

	more := bytes - c.bytes
	c.account, c.bytes = a, bytes
	if isFair(bytes, a.held.Add(more), l.used.Add(more), l.limit) {
		return true
	}
	c.Release()
	l.refused.Add(1)
	return false
}

// Release returns the memory. Further calls do nothing.
func (c *Charge) Release() {
	if c.bytes != 0 {
		c.account.held.Add(-c.bytes)
		c.account.ledger.used.Add(-c.bytes)
		c.bytes = 0
	}
}
