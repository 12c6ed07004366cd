package console

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"slices"
	"strconv"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	// pageLeases is how many leases a page shows, with a request for each.
	pageLeases = 50
	// A row of that page lists rowLeaseKeys keys, and the page of a lease maxLeaseKeys.
	rowLeaseKeys, maxLeaseKeys = 3, 1000
	// The search for leases among a user's keys ends after leaseSearchTime, or when the names of
	// the found keys have leaseSearchBytes.
	leaseSearchTime, leaseSearchBytes = 3 * time.Second, 4 << 20
)

// leasesPage is the body of a page with leases.
type leasesPage struct {
	Total int
	Rows  []leaseRow
	Next  string
	// IsLimited says that the page has only the keys that the user may read, and their leases.
	// IsCut says that it has not searched all of these keys.
	IsLimited, IsCut bool
}

// leaseRow is a lease with its address and its first keys.
type leaseRow struct {
	ID                 int64
	Remaining, Address string
	Keys               []link
	MoreKeys           int
	AreKeysUnknown     bool // the cluster has not answered
}

// readLeases returns a page with up to pageLeases leases, in the order of their IDs. The URL
// parameter "from" is the first ID. Members list leases by their expiry, which each renewal
// changes.
func (r *reader) readLeases(ctx context.Context) (page, error) {
	p := page{Title: "Leases", Section: "leases"}
	var body leasesPage
	var ids []int64
	var own map[int64][]string
	all, err := r.cluster.API().Leases(ctx)
	switch {
	case err == nil:
		p.Command = r.cluster.Command("ctl lease list")
		for _, l := range all.Leases {
			ids = append(ids, int64(l.ID))
		}
	case isDenied(err): // members list leases only to users that may read all their keys
		if own, err = r.searchLeases(ctx, &body); err != nil {
			return p, err
		}
		ids = slices.Collect(maps.Keys(own))
	default:
		return p, err
	}

	body.Total = len(ids)
	slices.Sort(ids)
	from := 0
	if text := r.query.Get("from"); text != "" {
		first, err := strconv.ParseInt(text, 16, 64)
		if err != nil {
			return p, requestError{http.StatusBadRequest, errors.New("the parameter from must be the ID of a lease")}
		}
		from, _ = slices.BinarySearch(ids, first)
	}
	for _, id := range ids[from:min(from+pageLeases, len(ids))] {
		var row leaseRow
		cannotAsk := body.IsLimited || r.isStale // only a leader tells the keys of a lease
		if !cannotAsk {
			row, err = r.readLeaseRow(ctx, id, rowLeaseKeys)
		}
		if cannotAsk || err != nil {
			row = r.newLeaseRow(id, r.readRemaining(ctx, clientv3.LeaseID(id)), own[id], rowLeaseKeys)
			row.AreKeysUnknown = !body.IsLimited
		}
		body.Rows = append(body.Rows, row)
	}
	if from+pageLeases < len(ids) {
		body.Next = r.address("leases", "from", strconv.FormatInt(ids[from+pageLeases], 16))
	}
	p.Body = body
	return p, nil
}

// readLease returns the page with the remaining time of a lease and up to maxLeaseKeys of its keys.
// The URL parameter "id" has the ID of the lease in hexadecimal.
func (r *reader) readLease(ctx context.Context) (page, error) {
	id, err := strconv.ParseInt(r.query.Get("id"), 16, 64)
	if err != nil {
		return page{}, requestError{
			http.StatusBadRequest,
			errors.New("the address has no ID of a lease; add id= with up to 16 hexadecimal digits"),
		}
	}
	p := page{Title: "Lease", Name: fmt.Sprintf("%016x", id), Section: "leases"}

	var body leasesPage
	row, err := r.readLeaseRow(ctx, id, maxLeaseKeys)
	switch {
	case err == nil:
		p.Command = r.cluster.Command(fmt.Sprintf("ctl lease timetolive --keys %x", id))
	case isDenied(err):
		own, err := r.searchLeases(ctx, &body)
		if err != nil {
			return p, err
		}
		if own[id] == nil && !body.IsCut {
			return p, requestError{
				http.StatusForbidden,
				errors.New("permission denied: this lease has keys that your roles do not let you read"),
			}
		}
		row = r.newLeaseRow(id, r.readRemaining(ctx, clientv3.LeaseID(id)), own[id], maxLeaseKeys)
	default:
		return p, err
	}
	body.Rows = []leaseRow{row}
	p.Body = body
	return p, nil
}

// readLeaseRow asks the cluster for the remaining time and the keys of a lease.
func (r *reader) readLeaseRow(ctx context.Context, id int64, maxKeys int) (leaseRow, error) {
	lease, err := r.cluster.API().TimeToLive(ctx, clientv3.LeaseID(id), clientv3.WithAttachedKeys())
	if err != nil {
		return leaseRow{}, err
	}
	keys := make([]string, len(lease.Keys))
	for i, key := range lease.Keys {
		keys[i] = string(key)
	}
	slices.Sort(keys) // etcd lists them in a random order
	return r.newLeaseRow(id, r.describeRemaining(lease), keys, maxKeys), nil
}

// newLeaseRow returns the row of a lease with the first maxKeys of its keys.
func (r *reader) newLeaseRow(id int64, remaining string, keys []string, maxKeys int) leaseRow {
	row := leaseRow{
		ID: id, Remaining: remaining, Address: r.address("lease", "id", fmt.Sprintf("%x", id)),
		MoreKeys: max(len(keys)-maxKeys, 0),
	}
	for _, key := range keys[:min(len(keys), maxKeys)] {
		row.Keys = append(row.Keys, link{Text: formatName(key), Address: r.address("key", "key", key)})
	}
	return row
}

// searchLeases returns the keys with a lease that the user may read, by their leases. It sets
// body.IsLimited and body.IsCut.
func (r *reader) searchLeases(ctx context.Context, body *leasesPage) (map[int64][]string, error) {
	found, bytes := map[int64][]string{}, 0
	s := &scan{withValues: true, visit: func(kv *mvccpb.KeyValue) bool { // keys without values have no lease
		if kv.Lease != 0 {
			found[kv.Lease] = append(found[kv.Lease], string(kv.Key))
			bytes += len(kv.Key)
		}
		return bytes > leaseSearchBytes
	}}

	isDone, until := false, time.Now().Add(leaseSearchTime)
	_, err := r.readTree(ctx, func(t *tree) (err error) {
		for {
			if isDone, err = s.run(ctx, t, ""); err != nil || isDone || s.isFull || time.Now().After(until) {
				return err
			}
		}
	})
	body.IsLimited, body.IsCut = true, !isDone
	return found, err
}

// readRemaining returns the remaining time of a lease, or why it is unknown.
func (r *reader) readRemaining(ctx context.Context, id clientv3.LeaseID) string {
	if r.isStale {
		return r.say("remaining time unknown: %s", r.say(explain(errNoMajority)))
	}
	lease, err := r.cluster.API().TimeToLive(ctx, id)
	if err != nil {
		return r.say("remaining time unknown: %s", r.say(explain(err)))
	}
	return r.describeRemaining(lease)
}

func (r *reader) describeRemaining(lease *clientv3.LeaseTimeToLiveResponse) string {
	if lease.TTL < 0 {
		return r.say("ended, or never granted")
	}
	return r.say("%v left of %v", time.Duration(lease.TTL)*time.Second, time.Duration(lease.GrantedTTL)*time.Second)
}
