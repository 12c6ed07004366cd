package kubernetes

import (
	"fmt"
	"slices"
	"strings"

	"github.com/dolmen-io/dolmen/internal/telemetry"
)

// Remark tells the user something about one object.
type Remark struct {
	Object string // as in "Service shop/web"
	Reason Reason
	Detail string // replaces the %s in Reason
}

func newRemark(n objectName, reason Reason, detail string) Remark {
	return Remark{n.String(), reason, telemetry.QuoteUnprintable(detail)}
}

func (r Remark) String() string {
	return fmt.Sprintf("%s: %s", r.Object, strings.ReplaceAll(string(r.Reason), "%s", r.Detail))
}

// AwaitsOperator reports whether r names a finalizer that Kubernetes does not remove itself.
func (r Remark) AwaitsOperator() bool {
	return r.Reason == HeldByFinalizer && slices.ContainsFunc(strings.Split(r.Detail, ", "), func(name string) bool {
		return !strings.Contains(name, "kubernetes.io/") && !strings.HasSuffix(name, ".k8s.io") &&
			name != "foregroundDeletion" && name != "orphan"
	})
}

// MarshalText implements encoding.TextMarshaler.
func (r Remark) MarshalText() ([]byte, error) { return []byte(r.String()), nil }

// Reason is the text of a Remark. It may have one %s.
type Reason string

// The reasons in Plan.Skipped.
const (
	PortTaken        Reason = "its node port %s has been given away"
	AddressTaken     Reason = "its address %s has been given away"
	CannotReserve    Reason = "%s cannot be reserved, because its range has changed or is encrypted"
	VolumeTaken      Reason = "its volume %s now belongs to another claim"
	ContainerMissing Reason = "%s is deleted too; bring that back first"
	DeletedAgain     Reason = "Kubernetes keeps deleting it. If it should not, restart kube-controller-manager, which remembers deleted owners"
	Unreadable       Reason = "it is encrypted or of an unknown version, and is not safe to write unchanged"
)

// The reasons in Plan.Notes.
const (
	Replaced       Reason = "it has been created anew, and stays as it is now"
	OwnerMissing   Reason = "it stays away, because its owner %s is gone or has been replaced"
	OwnerUnknown   Reason = "it was deleted too, but it is encrypted, so its owner is unknown; name it to bring it back"
	MarkUnknown    Reason = "it is encrypted. If it had finalizers, give a time before its deletion, or it comes back terminating"
	Reclaimed      Reason = "its volume %s was reclaimed, and the data cannot come back. The claim will get an empty volume"
	Protected      Reason = "its reclaim policy changes from %s to Retain, which protects the data. Change it back when all is well"
	MayBeReclaimed Reason = "Kubernetes may have begun to reclaim it; check its data"
	VolumeLeft     Reason = "it has the data of the old claim %s, which does not come back"
	VolumeRemoved  Reason = "only its object comes back; check that its disk still exists"
	BalancerLost   Reason = "its load balancer cannot come back. The cloud makes a new one, which may have another address"
	FinalizerRan   Reason = "what the finalizer %s has removed outside Kubernetes cannot come back"
)

// The reasons in Plan.Holds.
const (
	Terminating     Reason = "it is still terminating"
	HeldByFinalizer Reason = "it is held by the finalizers %s"
	HeldByCollector Reason = "the garbage collector is about to delete it (objects left: %s)"
	HeldByNode      Reason = "it waits until the node %s has stopped it"
	HeldByCondition Reason = "Kubernetes reports: %s"
)
