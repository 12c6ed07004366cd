package server

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"time"

	"github.com/google/pprof/profile"
)

// RecordProfile returns the CPU profile of the member at an address for the next period, which is
// at least a second. The member needs --enable-pprof, and must not use TLS.
func RecordProfile(ctx context.Context, address string, period time.Duration) (*profile.Profile, error) {
	return getProfile(ctx, address, fmt.Sprint("profile?seconds=", int(max(period/time.Second, 1))))
}

// ReadAllocations returns the profile of all allocations since the member's start. It makes the
// member collect garbage, because a profile ends at the last collection.
func ReadAllocations(ctx context.Context, address string) (*profile.Profile, error) {
	return getProfile(ctx, address, "heap?gc=1")
}

// ProfileHeap makes a server write a heap profile, after a garbage collection if collects is true.
func ProfileHeap(ctx context.Context, address string, collects bool) error {
	query := "heap"
	if collects {
		query += "?gc=1"
	}
	_, err := getProfile(ctx, address, query)
	return err
}

func getProfile(ctx context.Context, address, query string) (_ *profile.Profile, err error) {
	url := "http://" + address + "/debug/pprof/" + query
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
	if err != nil {
		return nil, err
	}

	response, err := http.DefaultClient.Do(request)
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, response.Body.Close()) }()

	if response.StatusCode != http.StatusOK {
		return nil, errors.New(response.Status)
	}
	return profile.Parse(response.Body)
}
