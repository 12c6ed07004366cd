package operator

import (
	"context"
	"time"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
)

// pollInterval is the pause between two looks at something that a test waits for.
const pollInterval = 500 * time.Millisecond

// poll calls look until it returns nil. After the timeout it returns the last error.
func poll(timeout time.Duration, look func() error) error {
	end := time.Now().Add(timeout)
	for {
		err := look()
		if err == nil || time.Now().After(end) {
			return err
		}
		deadline.Sleep(context.Background(), pollInterval)
	}
}
