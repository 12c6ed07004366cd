package folders

import (
	"cmp"
	"context"
	"slices"

	"go.etcd.io/etcd/api/v3/authpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/internal/state/auth"
)

// Range is the keys from Start on that are before End. An empty End means all keys from Start
// on.
type Range struct{ Start, End string }

// FirstKey is the lowest key in etcd's API, and the end of a range that includes the last key.
const FirstKey = "\x00"

// WithPrefix returns the range of the keys that begin with a prefix.
func WithPrefix(prefix string) Range {
	request := clientv3.OpGet(prefix, clientv3.WithPrefix())
	return ParseRange(string(request.KeyBytes()), string(request.RangeBytes()))
}

// EndsBefore reports whether the range has no key from start on.
func (r Range) EndsBefore(start string) bool { return r.End != "" && r.End <= start }

// Intersect returns the keys that are in both ranges. The result may be empty, with an End that is
// not after Start.
func (r Range) Intersect(other Range) Range {
	both := Range{max(r.Start, other.Start), r.End}
	if r.End == "" || other.End != "" && other.End < r.End {
		both.End = other.End
	}
	return both
}

// Get reads keys of the range from a key on.
func (r Range) Get(
	ctx context.Context, c clientv3.KV, from string, options ...clientv3.OpOption,
) (*clientv3.GetResponse, error) {
	return c.Get(ctx, max(r.Start, from, FirstKey), append(options, clientv3.WithRange(cmp.Or(r.End, FirstKey)))...)
}

// ReadAllowedRanges returns the sorted ranges in which the user's roles allow access, which is READ
// or WRITE. It joins ranges that overlap or touch, because a member accepts a request that spans
// several permissions if they leave no gap. The role root gets one range with all keys.
func ReadAllowedRanges(
	ctx context.Context, c clientv3.Auth, userName string, access authpb.Permission_Type,
) ([]Range, error) {
	user, err := c.UserGet(ctx, userName)
	if err != nil {
		return nil, err
	}
	if slices.Contains(user.Roles, auth.RootRole) {
		return []Range{{}}, nil
	}
	var all []Range
	for _, name := range user.Roles {
		role, err := c.RoleGet(ctx, name)
		if err != nil {
			return nil, err
		}
		for _, p := range role.Perm {
			if p.PermType == access || p.PermType == authpb.READWRITE {
				all = append(all, ParseRange(string(p.Key), string(p.RangeEnd)))
			}
		}
	}
	return joinRanges(all), nil
}

// ParseRange returns the range for a key and an end in etcd's API, where a single key has no end.
func ParseRange(key, end string) Range {
	switch end {
	case "":
		return Range{key, key + "\x00"}
	case FirstKey:
		return Range{key, ""}
	}
	return Range{key, end}
}

// joinRanges returns the ranges in order, with those that overlap or touch joined into one. It
// sorts its argument in place.
func joinRanges(all []Range) []Range {
	slices.SortFunc(all, func(a, b Range) int { return cmp.Compare(a.Start, b.Start) })
	var joined []Range
	for _, r := range all {
		if len(joined) == 0 {
			joined = append(joined, r)
			continue
		}
		switch last := &joined[len(joined)-1]; {
		case last.End == "": // last has all further keys
		case last.End < r.Start: // there is a gap between them
			joined = append(joined, r)
		case r.End == "" || r.End > last.End: // r extends last
			last.End = r.End
		}
	}
	return joined
}
