package repair

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/client/remote"
	"github.com/dolmen-io/dolmen/internal/client/rpcerr"
	"github.com/dolmen-io/dolmen/internal/state/membership"
)

// removePatience is how long the cluster may refuse to remove a member. It does so until the other
// members have been connected for five seconds.
const removePatience = 15 * time.Second

// silenceTimeout is how long a leaving voter has to answer. It decides only the order of removal.
const silenceTimeout = time.Second

// Remove removes the members that names stand for, one after the other. Each element of
// names is a name, an ID or an address. It returns the names of the removed members, also together
// with an error.
//
// It removes no voter unless all other voters answer, and none that they need; see checkFitness.
// The cluster itself refuses a removal that would cost it the majority. Each request has the given
// timeout.
//
// With ifNeeded, a peer URL may stand for both a lost member and its successor; see chooseMembers.
// Remove then also removes a named member that joins meanwhile, because the Helm chart deletes its
// pod next.
func Remove(
	ctx context.Context, client *clientv3.Client, survey Survey, timeout time.Duration, names []string, ifNeeded bool,
) (removed []string, err error) {
	var list *clientv3.MemberListResponse
	readList := func() (err error) {
		ctx, cancel := context.WithTimeout(ctx, timeout)
		defer cancel()
		list, err = client.MemberList(ctx)
		return err
	}
	if err := readList(); err != nil {
		return nil, fmt.Errorf("list the members: %w", err)
	}

	for {
		plan, err := planRemoval(ctx, client, survey, timeout, list, names, ifNeeded)
		if err != nil && len(removed) == 0 {
			return nil, fmt.Errorf("nothing was removed, because %w", err)
		}
		if err != nil {
			return removed, fmt.Errorf("no further member was removed, because %w", err)
		}

		more, err := plan.execute(ctx, client, timeout)
		removed = append(removed, more...)
		if err != nil || !ifNeeded {
			return removed, err
		}

		if err := retryRemoval(ctx, readList); err != nil { // the leader may have been removed
			return removed, fmt.Errorf("list the remaining members: %w", err)
		}
		if left, err := chooseMembers(remote.ConvertMembers(list.Members), names, ifNeeded); len(left) == 0 {
			return removed, err
		}
	}
}

// DescribeShrink returns a warning if names stand for voters, and otherwise "".
func DescribeShrink(list []*pb.Member, names []string) string {
	leaving, err := chooseMembers(remote.ConvertMembers(list), names, false)
	if err != nil {
		return "" // Remove reports it
	}

	var lost []string
	staying := 0
	for _, m := range remote.ConvertMembers(list) {
		switch {
		case m.IsLearner:
		case isLeaving(leaving, m.ID):
			lost = append(lost, m.Label())
		default:
			staying++
		}
	}
	if len(lost) == 0 {
		return ""
	}
	return fmt.Sprintf("This removes %s for good. Voters that remain: %d of %d. Failure tolerance afterwards: %d.",
		strings.Join(lost, ", "), staying, staying+len(lost), max(staying-membership.Quorum(staying), 0))
}

// HasAlarm reports whether the cluster is known to have an alarm. An alarm outlasts the removal of
// its member.
func HasAlarm(ctx context.Context, client *clientv3.Client, timeout time.Duration) bool {
	alarms, err := listAlarms(ctx, client, timeout)
	return err == nil && len(alarms) > 0
}

// listAlarms returns the raised alarms. It retries, because the leader may just have been removed.
func listAlarms(ctx context.Context, client *clientv3.Client, timeout time.Duration) ([]*pb.AlarmMember, error) {
	var list *clientv3.AlarmResponse
	err := retryRemoval(ctx, func() (err error) {
		ctx, cancel := context.WithTimeout(ctx, timeout)
		defer cancel()
		list, err = client.AlarmList(ctx)
		return err
	})
	if err != nil {
		return nil, err
	}
	return list.Alarms, nil
}

// removalPlan is one pass of Remove.
type removalPlan struct {
	leaving []removal           // in the order of removal
	staying []membership.Member // the voters that stay and answer
}

// planRemoval returns the plan for the members in list, or the reason to remove none of them. It
// directs client to the voters that stay.
func planRemoval(
	ctx context.Context, client *clientv3.Client, survey Survey, timeout time.Duration,
	list *clientv3.MemberListResponse, names []string, ifNeeded bool,
) (removalPlan, error) {
	members := remote.ConvertMembers(list.Members)
	leaving, err := chooseMembers(members, names, ifNeeded)
	if err != nil {
		return removalPlan{}, err
	}

	ask := func(m membership.Member) (string, error) {
		return findAnsweringURL(ctx, client, timeout, list.Header.GetClusterId(), m)
	}
	staying, urls, err := findStayingVoters(members, leaving, ask)
	if err != nil {
		return removalPlan{}, err
	}
	if len(leaving) == 0 {
		return removalPlan{}, nil
	}

	// The requests go to the voters that stay. The present endpoints may all belong to members that
	// leave, and a removed member stops.
	client.SetEndpoints(preferTLS(urls)...)

	alarms, err := listAlarms(ctx, client, timeout)
	if err != nil {
		return removalPlan{}, fmt.Errorf("the alarms cannot be listed: %w", err)
	}
	if err := checkFitness(members, leaving, collectFaults(survey(ctx), members, alarms)); err != nil {
		return removalPlan{}, err
	}

	leaving = putSilentVotersFirst(leaving, members, func(m membership.Member) bool {
		_, err := findAnsweringURL(ctx, client, silenceTimeout, list.Header.GetClusterId(), m)
		return err == nil
	})
	return removalPlan{leaving: leaving, staying: staying}, nil
}

// execute removes the leaving members. It returns the names of those that are removed, also
// together with an error.
func (p removalPlan) execute(
	ctx context.Context, client *clientv3.Client, timeout time.Duration,
) (removed []string, err error) {
	for _, r := range p.leaving {
		remove := func() error {
			ctx, cancel := context.WithTimeout(ctx, timeout)
			defer cancel()
			return removeMember(ctx, client, r.id, p.staying)
		}
		if err := retryRemoval(ctx, remove); err != nil {
			return removed, fmt.Errorf("remove member %s: %w", r.name, err)
		}
		removed = append(removed, r.name)
	}
	return removed, nil
}

// findStayingVoters returns the voters that stay and answer, and the URL that ask has returned for
// each. All of them must answer, unless only learners leave: that changes no majority, and a lost
// learner can be in the way of a lost voter's replacement.
func findStayingVoters(
	members []membership.Member, leaving []removal, ask func(membership.Member) (string, error),
) (staying []membership.Member, urls []string, err error) {
	isLeavingVoter := func(m membership.Member) bool { return !m.IsLearner && isLeaving(leaving, m.ID) }
	onlyLearnersLeave := len(leaving) > 0 && !slices.ContainsFunc(members, isLeavingVoter)

	refusal := errors.New("a cluster needs at least one voter, so leave out one of the members")
	for _, m := range members {
		if m.IsLearner || isLeaving(leaving, m.ID) {
			continue
		}
		switch url, err := ask(m); {
		case err == nil:
			staying, urls = append(staying, m), append(urls, url)
		case status.Code(err) == codes.PermissionDenied: // the member may be healthy, so it needs no replacement
			return nil, nil, fmt.Errorf("member %s cannot be asked: %s", m.Name, rpcerr.Text(err))
		default:
			refusal = fmt.Errorf("member %s does not answer; start or replace it first: %w", m.Name, err)
			if !onlyLearnersLeave {
				return nil, nil, refusal
			}
		}
	}
	if len(staying) == 0 {
		return nil, nil, refusal
	}
	return staying, urls, nil
}

// putSilentVotersFirst returns leaving with the voters that do not answer at the front. While they
// count for the majority, the cluster may refuse to remove a voter that runs.
func putSilentVotersFirst(
	leaving []removal, members []membership.Member, answers func(membership.Member) bool,
) []removal {
	if len(leaving) == 1 {
		return leaving
	}

	var silent, others []removal
	for _, r := range leaving {
		isSilentVoter := func(m membership.Member) bool { return m.ID == r.id && !m.IsLearner && !answers(m) }
		if slices.ContainsFunc(members, isSilentVoter) {
			silent = append(silent, r)
		} else {
			others = append(others, r)
		}
	}
	return append(silent, others...)
}

// findAnsweringURL returns the first client URL at which m answers. Each attempt has the given
// timeout. If all fail, the error is that of the last URL. It also fails if m has no client URLs,
// which a member publishes when it first runs.
func findAnsweringURL(
	ctx context.Context, client *clientv3.Client, timeout time.Duration, clusterID uint64, m membership.Member,
) (url string, err error) {
	if len(m.ClientURLs) == 0 {
		return "", errors.New("it has never run")
	}
	for _, url := range m.ClientURLs {
		attempt, cancel := context.WithTimeout(ctx, timeout)
		var answer *clientv3.StatusResponse
		answer, err = client.Status(attempt, url)
		cancel()
		if err == nil && answer.Header.GetClusterId() != clusterID {
			// That cluster would report every member of this one as absent.
			err = fmt.Errorf("a member of another cluster answers at %s", url)
		}
		if err == nil {
			return url, nil
		}
	}
	return "", err
}

// removeMember makes one attempt to remove a member, and returns nil if the cluster's own list then
// lacks it. It returns a final error if one of the voters that should stay is no member any more.
func removeMember(ctx context.Context, cluster clientv3.Cluster, id uint64, staying []membership.Member) error {
	list, err := cluster.MemberList(ctx)
	if err != nil {
		return err
	}
	isListed := func(id uint64) bool {
		return slices.ContainsFunc(list.Members, func(m *pb.Member) bool { return m.ID == id })
	}
	if !isListed(id) {
		return nil // by an earlier attempt whose response was lost, or by another operator
	}
	for _, m := range staying {
		if !isListed(m.ID) {
			return rpcerr.Final(fmt.Errorf("member %s was removed meanwhile, perhaps by another operator; "+
				"repeat the command if you still want to remove a member", m.Label()))
		}
	}

	_, err = cluster.MemberRemove(ctx, id) // a member responds after it has applied the change
	return err
}

// retryRemoval calls remove, which makes one step of a removal. The cluster may refuse at
// first, so a failed call is repeated each second if that can help, until removePatience is over or
// ctx ends.
func retryRemoval(ctx context.Context, remove func() error) error {
	err := remove()
	began := time.Now()
	for err != nil && time.Since(began) < removePatience {
		if rpcerr.IsFinal(err) || remote.NeedsOtherLogin(err) || !deadline.Sleep(ctx, time.Second) {
			break
		}
		err = remove()
	}
	return err
}

// removal is a member to remove. If it has no name yet, name is the argument that has named it.
type removal struct {
	id   uint64
	name string
}

func isLeaving(leaving []removal, id uint64) bool {
	return slices.ContainsFunc(leaving, func(r removal) bool { return r.id == id })
}

// chooseMembers returns the members that names stand for, each once and in the order of names. It
// ignores a name that fits no member, and returns an error for a name that fits several.
//
// ifNeeded (--if-needed) makes one exception: a peer URL chooses all members that share it, such as
// a lost member and its successor. The Helm chart needs this before it stops the pod at that URL.
func chooseMembers(members []membership.Member, names []string, ifNeeded bool) (chosen []removal, err error) {
	for _, text := range names {
		found := slices.DeleteFunc(slices.Clone(members), func(m membership.Member) bool { return !isNamed(m, text) })
		if len(found) > 1 {
			choosesAll := ifNeeded && isPeerURLOfAll(text, found)
			if !choosesAll {
				return nil, newAmbiguityError(text, found)
			}
		}

		// The lost member is removed before its successor. Otherwise the replacement that is under
		// way could add another successor.
		if lost := slices.IndexFunc(found, membership.Member.IsBeingReplaced); lost > 0 {
			found[0], found[lost] = found[lost], found[0]
		}
		for _, m := range found {
			if !isLeaving(chosen, m.ID) {
				chosen = append(chosen, removal{id: m.ID, name: cmp.Or(m.Name, text)})
			}
		}
	}
	return chosen, nil
}

// isPeerURLOfAll reports whether text is a peer URL of each of the members.
func isPeerURLOfAll(text string, members []membership.Member) bool {
	for _, m := range members {
		if !slices.Contains(m.OriginalPeerURLs(), strings.TrimSuffix(text, "/")) {
			return false
		}
	}
	return true
}

// preferTLS returns those of the URLs that have TLS, or all if none has it. A client uses the same
// kind of connection for all its endpoints.
func preferTLS(urls []string) []string {
	secure := slices.DeleteFunc(slices.Clone(urls), func(url string) bool { return !strings.HasPrefix(url, "https:") })
	if len(secure) == 0 {
		return urls
	}
	return secure
}
