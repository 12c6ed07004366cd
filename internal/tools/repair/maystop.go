package repair

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/internal/base/deadline"
	"github.com/dolmen-io/dolmen/internal/client/remote"
	"github.com/dolmen-io/dolmen/internal/diagnosis"
)

const (
	// stopInterval is the time between two surveys of AwaitMayStop.
	stopInterval = time.Second

	// steadyTime is how long the answer must stay yes. Members notice a silent connection only
	// after five seconds.
	steadyTime = 6 * time.Second
)

// The answers that a StopVerdict can have.
const (
	StopYes    = "yes"
	StopNo     = "no"     // not now
	StopOutage = "outage" // never without an outage, because the cluster has too few voters
)

// StopVerdict says whether a member may be stopped.
type StopVerdict struct {
	Answer string `json:"answer"`
	Member string `json:"member"` // empty if it is unknown
	Text   string `json:"text"`

	Tolerance *diagnosis.Tolerance `json:"failure_tolerance"`

	// isUrgent says that the operator must act, so that waiting would be wrong.
	isUrgent bool
}

// StopQuestion has the arguments of AwaitMayStop.
type StopQuestion struct {
	// Member is the name, the ID or an address of the member. "" is the member at the endpoint.
	Member string
	// Wait is how long the answer may be StopNo.
	Wait time.Duration

	// Survey asks the members.
	Survey func(context.Context) (*diagnosis.Cluster, error)
	// OnWait gets each new reason for waiting.
	OnWait func(StopVerdict)
}

// NamesReplica reports whether a StopQuestion's Member is a read replica that is no endpoint. Only
// then must a survey ask the read replicas.
func NamesReplica(c *diagnosis.Cluster, name string) bool {
	m, _ := findToStop(c, name) // AwaitMayStop reports the error
	return m != nil && m.IsReplica() && !m.HasEndpoint
}

// AwaitMayStop answers whether writes go on without a member. It returns StopYes only after that
// has been so for steadyTime, and StopOutage or a call for a snapshot at once.
func AwaitMayStop(ctx context.Context, q StopQuestion) (StopVerdict, error) {
	giveUp := time.Now().Add(q.Wait)
	var yesSince time.Time
	told := ""
	for {
		began := time.Now()
		cluster, err := q.Survey(ctx)
		if err != nil {
			return StopVerdict{}, err
		}
		verdict, err := judgeStop(cluster, q.Member)

		switch {
		case err != nil, verdict.isUrgent, verdict.Answer == StopOutage,
			verdict.Answer == StopNo && !time.Now().Before(giveUp):
			return verdict, err
		case verdict.Answer == StopNo:
			if yesSince = (time.Time{}); verdict.Text != told {
				told = verdict.Text
				q.OnWait(verdict)
			}
		case yesSince.IsZero():
			yesSince = began
		case began.Sub(yesSince) >= steadyTime:
			return verdict, nil
		}

		if !deadline.Sleep(ctx, stopInterval) {
			return StopVerdict{}, ctx.Err()
		}
	}
}

// judgeStop returns the verdict for one moment. It fails if name identifies no single member.
func judgeStop(c *diagnosis.Cluster, name string) (StopVerdict, error) {
	t := c.Tolerance()
	v := StopVerdict{Answer: StopNo, Tolerance: t}
	m, err := findToStop(c, name)
	if m == nil {
		v.Text = "No: no member of the cluster answers there"
		if len(c.Members) > 0 && c.Members[0].Error != "" && t.Voters == 0 {
			v.Text += " (" + c.Members[0].Error + ")"
		}
		return v, err
	}

	v.Member = m.Label()
	switch {
	case c.MustKeepRunning(m) && !c.NeedsRescue():
		v.Text = "No: member " + v.Member + " may not come back, because " + c.ObstacleToReturn(m)
	case c.MayStop(m):
		v.Answer, v.Text = StopYes, "Yes: member "+v.Member+" is safe to stop"
		v.Text += warnOfReturn(c, m)
	case c.NeedsRescue(), m.IsChecked() && m.MayHaveLostFiles():
		v.isUrgent = c.NeedsRescue()
		v.Text = "No: save a snapshot now, do not restart. A running member without its files may have the last " +
			"copy of the data (" + strings.Join(t.Limits, "; ") + ")"
	case t.Possible == 0 && m.MayHaveLostFiles():
		v.Text = "No: member " + v.Member + " was not checked, so it may have lost its files. Save a snapshot " +
			"before you stop it. Writes then stop until it runs again"
		if c.NeedsUser() {
			v.Text += ". Name a user with --user"
		}
	case t.Possible == 0 && !m.LacksVote():
		v.Answer = StopOutage
		v.Text = fmt.Sprintf("Outage: writes stop until member %s runs again, because a cluster needs three voters "+
			"to survive the loss of one, and this one has %d", v.Member, t.Voters)
		v.Text += warnOfReturn(c, m)
	case t.IsCertain:
		v.Text = "No: member " + v.Member + " is not safe to stop (" + strings.Join(t.Limits, "; ") + ")"
	default:
		v.Text = "No: member " + v.Member + " is not known to be safe to stop (" + strings.Join(t.Limits, "; ") + ")"
		if c.NeedsUser() {
			v.Text += ". Name a user with --user"
		}
	}
	return v, nil
}

// warnOfReturn returns sentences to append if a member may not come back after a stop, or "".
func warnOfReturn(c *diagnosis.Cluster, m *diagnosis.Member) string {
	if obstacle := c.ObstacleToReturn(m); obstacle != "" {
		return ". But it may not come back, because " + obstacle
	}
	return ""
}

// findToStop returns the member that a question is about. It returns nil without an error if the
// member cannot be known yet, because the endpoints do not answer.
func findToStop(c *diagnosis.Cluster, name string) (*diagnosis.Member, error) {
	listed := slices.DeleteFunc(slices.Clone(c.Members), func(m *diagnosis.Member) bool { return m.Listed == nil })
	if name == "" {
		listed = slices.DeleteFunc(listed, func(m *diagnosis.Member) bool { return !m.HasEndpoint })
	}

	switch {
	case len(listed) == 0:
		return nil, nil
	case name == "" && len(listed) > 1:
		return nil, errors.New("--endpoints has several members; name the one to stop")
	case name == "":
		return listed[0], nil
	}

	var list []*pb.Member
	for _, m := range listed {
		list = append(list, m.Listed)
	}
	found, err := findMember(remote.ConvertMembers(list), name)
	if err != nil {
		return nil, err
	}
	return listed[slices.IndexFunc(list, func(l *pb.Member) bool { return l.GetID() == found.ID })], nil
}
