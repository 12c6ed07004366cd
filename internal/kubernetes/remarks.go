package kubernetes

import (
	"fmt"
	"slices"
	"strings"

	"github.com/dolmen-io/dolmen/internal/base/display"
)

// Remark tells the user something about one object.
type Remark struct {
	Object string // as in "Service shop/web"
	Reason Reason
	Detail string // replaces the %s in Reason
}

func newRemark(n objectName, reason Reason, detail string) Remark {
	return Remark{n.String(), reason, display.QuoteUnprintable(detail)}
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

// IsDifference reports whether r says that an object exists, but may not be as it was.
func (r Remark) IsDifference() bool {
	return r.Reason == Differs || r.Reason == MayDiffer || r.Reason == MayBeReplaced
}

// MarshalText implements encoding.TextMarshaler.
func (r Remark) MarshalText() ([]byte, error) { return []byte(r.String()), nil }

// Advice is a remark with the commands that the user can run, in their order.
type Advice struct {
	Remark
	Commands []Command
}

// Command is the words of a command line. If the first one is "undo" or "ctl", it is a command of
// dolmen, and lacks the flags that reach the cluster. Otherwise the first word is the program.
type Command []string

// NeedsCluster reports whether the command lacks the flags that reach the cluster.
func (c Command) NeedsCluster() bool { return c[0] == "undo" || c[0] == "ctl" }

// kubectl returns a command of kubectl for an object.
func kubectl(n objectName, verb string, flags ...string) Command {
	c := Command{"kubectl", verb, n.typed()}
	if n.namespace != "" {
		c = append(c, "-n", n.namespace)
	}
	return append(c, flags...)
}

// Reason is the text of a Remark. It may have one %s.
type Reason string

// The reasons in Plan.Skipped.
const (
	PortTaken        Reason = "its node port %s has been given away"
	AddressTaken     Reason = "its address %s has been given away"
	CannotReserve    Reason = "%s cannot be reserved, because its range has changed or is encrypted"
	VolumeTaken      Reason = "its volume %s now belongs to another claim"
	ContainerMissing Reason = "%s is deleted too; bring that back first"
	DeletedAgain     Reason = "Kubernetes keeps deleting it. If it should not, restart kube-controller-manager, " +
		"which remembers deleted owners"
	Unreadable   Reason = "it is encrypted or of an unknown version, and is not safe to write unchanged"
	RangeUnknown Reason = "nodes are encrypted, and the newer node %s may have its pod CIDR. " +
		"Restart its kubelet, which registers it again"
	LeftToOwner Reason = "it is left to its controller, which makes a new one if it needs one"
	Reclaimed   Reason = "its volume %s was reclaimed, and the data cannot come back. " +
		"The claim will get an empty volume"
	DeletedLater Reason = "deleted later, at %s, and not part of this undo"

	KeyRetired Reason = "it is encrypted with the key %s, which no object of its kind has any more. " +
		"The API server may be unable to read it"
	KeyUnproven Reason = "nothing proves that the API server still has its key %s. " +
		"If that is gone or has a new secret, the API server cannot read it"
	KeyRefuted   Reason = "no provider that the EncryptionConfiguration has for its kind can read it"
	NotEncrypted Reason = "it is not encrypted, but all objects of its kind are by now. " +
		"The API server may be unable to read it"
	VersionMissing    Reason = "its definition no longer has the version %s, so the API server cannot read it"
	DefinitionChanged Reason = "its definition has changed since. The API server may be unable to read it"

	NewNamespace Reason = "it has been created anew. No object is written, because old and new ones would get mixed"
	NewClaim     Reason = "it has been created anew, without its old volume. No further object is written beside it"
	NewRelease   Reason = "Helm has installed the release %s anew. No object is written, " +
		"because old and new revisions would get mixed"
)

// The reasons in Plan.Skipped if the user lacks the object, and otherwise in Plan.Notes.
const (
	Replaced  Reason = "it has been created anew, and stays as it is now"
	Differs   Reason = "it exists, but differs from that time. An undo of objects overwrites nothing"
	MayDiffer Reason = "it is encrypted, and has been written since, so it may differ or be terminating. " +
		"An undo of objects overwrites nothing"
	MayBeReplaced Reason = "it is encrypted, and has been created anew or written since, so it may differ. " +
		"It stays as it is now"
)

// The reasons in Plan.Notes.
const (
	Attached        Reason = "it has been created anew, and has its old volume %s"
	Attaching       Reason = "it has been created anew, and is not yet bound. Its old volume %s waits for it"
	AttachedEarlier Reason = "it has the volume %s again, which it had before an earlier deletion, " +
		"and stays as it is now"
	VersionInUse Reason = "it cannot be rewound, because objects may be stored in the version %s, " +
		"which it did not have then"
	OwnerMissing Reason = "it stays away, because its owner %s is gone or has been replaced"
	OwnerUnknown Reason = "it was deleted too, but it is encrypted, so its owner is unknown; " +
		"name it to bring it back"
	MarkUnknown Reason = "it is encrypted. If it had finalizers, give a time before its deletion, " +
		"or it comes back terminating"
	Protected Reason = "its reclaim policy changes from %s to Retain, which protects the data. " +
		"Change it back when all is well"
	MayBeReclaimed Reason = "Kubernetes may have begun to reclaim it; check its data"
	VolumeLeft     Reason = "it has the data of the old claim %s, which does not come back"
	VolumeRemoved  Reason = "only its object comes back; check that its disk still exists"
	BalancerLost   Reason = "its load balancer cannot come back. The cloud makes a new one, " +
		"which may have another address"
	FinalizerRan Reason = "what the finalizer %s has removed outside Kubernetes cannot come back"
	VolumeGone   Reason = "its old volume %s is gone, and the data cannot come back"
	Cancelled    Reason = "it is only marked for deletion, and the undo removes the mark. " +
		"Do not restart its pods until then"
	Stuck Reason = "it is empty, but Kubernetes cannot finish its deletion, " +
		"as when an APIService does not answer. The undo finishes it"
	RangeTaken Reason = "its pod CIDR %s has been given away. Kubernetes assigns another one; " +
		"restart the node and its pods"
	Expired    Reason = "it has finished, and its time to live is over, so it stays away"
	HistoryGap Reason = "a part of the later history cannot be read, so Jobs may run again, " +
		"and other deletions are not named: %s"
	RunsAnew  Reason = "it had not finished, and starts anew"
	MayRun    Reason = "it is encrypted. If it had not finished, it starts anew"
	MissedRun Reason = "if it has missed a run meanwhile, it starts that run at once"
)

// The reasons in Plan.Holds.
const (
	Terminating     Reason = "it is still terminating"
	HeldByFinalizer Reason = "it is held by the finalizers %s"
	HeldByCollector Reason = "the garbage collector is about to delete it (objects left: %s)"
	HeldByNode      Reason = "it waits until the node %s has stopped it"
	HeldByCondition Reason = "Kubernetes reports: %s"
	HeldByPod       Reason = "it is held until no pod uses it. If a pod keeps running, delete that pod"
)

// DeletedAt is the reason in Plan.Apart, and in the result of Journal.ListRecent.
const DeletedAt Reason = "deleted at %s"

// The reasons of Advice.
const (
	AddKey Reason = "make sure that each kube-apiserver has %s in its EncryptionConfiguration, " +
		"behind the present key. Then overrule the check, and afterwards rewrite the objects with kubectl replace"
	MendKeyring Reason = "add the key of that time, or identity for a plain value, to the EncryptionConfiguration " +
		"of each kube-apiserver. When they have loaded it, run the same command again"
	AddOldSecret Reason = "give dolmen undo kube-apiserver's --encryption-provider-config, and it tests the key. " +
		"Or make sure that each kube-apiserver has %s with the secret of that time. " +
		"If the name has a new secret, first rotate to a key with another name. Then overrule the check, " +
		"and afterwards rewrite the objects with kubectl replace"
	AddVersion Reason = "add the version %s to spec.versions of the definition; it need not be served. " +
		"Then run this. --include-unreadable overrules the check"
	CheckDefinition Reason = "make sure that the definition has the versions, the kind and the scope of that time. " +
		"Then overrule the check"
	TakeBack Reason = "written although the API server may be unable to read it. " +
		"If kubectl can then no longer list the kind, this takes it back"
	KeyUnknown Reason = "unproven: no other object shows that the API server still has the encryption key " +
		"of that time. With kube-apiserver's --encryption-provider-config, dolmen undo proves any key " +
		"but that of a KMS. Otherwise, check right after the undo that this works"

	Destroyed       Reason = "new, and destroyed if you delete the namespace again"
	RetainNew       Reason = "deleting the new claim destroys the data in its volume %s. To keep that data, first run"
	DeleteNamespace Reason = "to get the old one back, pause GitOps or whatever has created it, and delete it again. " +
		"Run the undo at once, before the history is compacted"
	AttachOld Reason = "to attach its old volume %s, pause GitOps if you use it, and run these. " +
		"They restart the pods that use the claim"
	BindOld        Reason = "it has no volume yet. To attach its old volume %s, run these"
	RetainFirst    Reason = "the commands below may destroy the data in the volume %s. To keep that data, first run"
	DeleteOperated Reason = "to get the old one back, pause whatever has created the new one, and delete that. " +
		"Its operator may then destroy what it manages, also outside Kubernetes"
	RollBack Reason = "Helm has upgraded the release %s since. This rolls it back, " +
		"and deletes the objects that it has gained"
	RewindRecord Reason = "Helm may no longer show the release %s as deployed, " +
		"as after helm uninstall --keep-history. This rewinds its record"
	Uninstalled   Reason = "helm uninstall has deleted it. This leads back to the whole release %s"
	OlderDeletion Reason = "its own deletion is older. If you mean that one, this shows the steps"
	BringBack     Reason = "deleted later, at %s. This brings it back"
	KeepNew       Reason = "to keep the new one, and bring back only the other objects"
	DeleteNew     Reason = "to get the old one back, pause whatever has created the new one, and delete that. " +
		"Its content is then lost"
	ReplaceRelease Reason = "to get the old release %s back, pause GitOps, and uninstall the new one. " +
		"That destroys its objects, so first set the volumes of its claims to Retain"
	Rewind      Reason = "this shows the change, and rewinds it"
	OnlyChanged Reason = "it exists, but has been changed. This compares it with the version before"

	LeaveOutApart Reason = "this leaves out what was deleted at another time"
	DeletedBefore Reason = "deleted earlier, at %s, and not part of this undo. To bring that back too, run this instead"
	DeletedNearby Reason = "deleted in the same seconds, at %s, and not part of this undo. This brings it back"
	OtherStore    Reason = "this store has no object of that kind. If kube-apiserver keeps it elsewhere " +
		"(--etcd-servers-overrides), run this afterwards for that store"
)
