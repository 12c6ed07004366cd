package objects

import (
	"math/rand/v2"
	"strconv"
	"strings"

	"google.golang.org/protobuf/encoding/protowire"
)

// message encodes its arguments as the fields 1, 2, 3 and so on of a message.
func message(fields ...string) string {
	var b []byte
	for i, field := range fields {
		b = protowire.AppendString(protowire.AppendTag(b, protowire.Number(i+1), protowire.BytesType), field)
	}
	return string(b)
}

// wrap adds the envelope in which kube-apiserver stores an object.
func wrap(group, kind, object string) string {
	return "k8s\x00" + message(message(group, kind), object, "", "")
}

// digits returns n placeholders for digits that identify an object.
func digits(n int) string { return strings.Repeat(identity, n) }

func uid() string {
	return strings.Join([]string{digits(8), digits(4), digits(4), digits(4), digits(12)}, "-")
}

// timestamp has the length of an encoded time.
const timestamp = "\x08" + changing + changing + changing + "\xc9\x06\x10\x00"

// fieldSet returns the JSON of managed fields without children.
func fieldSet(names string) string {
	return `"f:` + strings.Join(strings.Fields(names), `":{},"f:`) + `":{}`
}

func encodeLease() string {
	node := "ip-10-" + digits(2) + "-" + digits(3) + "-" + digits(3) + ".eu-central-1.compute.internal"
	managed := `{"f:metadata":{"f:ownerReferences":{".":{},"k:{\"uid\":\"` + uid() + `\"}":{}}},"f:spec":{` +
		fieldSet("holderIdentity leaseDurationSeconds renewTime") + "}}"
	metadata := message(node, "kube-node-lease", uid(), message("Node", uid(), "v1"),
		message("kubelet", "Update", timestamp, "FieldsV1", managed))
	return wrap("coordination.k8s.io/v1", "Lease", message(metadata, message(node, "(", timestamp)))
}

// vocabulary has the words of which names and settings consist.
const vocabulary = `account address agent alert api archive auth backend batch billing broker bucket buffer cache
	catalog checkout client cluster collector config connection consumer controller cookie customer database deadline
	debug delivery domain driver endpoint event exporter feature filter format frontend gateway group health history
	host image index ingest interval inventory invoice kafka key level limit listener locale log mail max media metrics
	mode monitor network notify offset order partition password path payment policy pool port postgres price profile
	proxy queue rate redis region replica report request retry router sample scheduler schema search secret server
	session shard shipping size socket storage stream sync tenant thread timeout token topic trace upload user worker`

// workload has the parts of a pod that grow with its size.
type workload struct {
	random *rand.Rand
	words  []string

	name                string
	containers          []*container
	annotations, fields string // the annotations, and their managed fields
}

type container struct {
	name, image string
	settings    string // variables and mounts
	fields      string // their managed fields
}

// phrase returns n random words with a separator between them.
func (w *workload) phrase(n int, separator string) string {
	words := make([]string, n)
	for i := range words {
		words[i] = w.words[w.random.IntN(len(w.words))]
	}
	return strings.Join(words, separator)
}

// hash returns n hexadecimal digits that all pods of the workload share.
func (w *workload) hash(n int) (text string) {
	for range n {
		text += strconv.FormatInt(w.random.Int64N(16), 16)
	}
	return text
}

const (
	// sizeStep is more than the bytes that a setting adds to a pod.
	sizeStep = 400
	// containerSize is the size of a pod for each of its containers, in bytes.
	containerSize = 3500
)

// encodePod returns the template of a pod that has at least this size, and less than sizeStep more.
func encodePod(random *rand.Rand, size int) string {
	w := &workload{random: random, words: strings.Fields(vocabulary)}
	w.name = w.phrase(2, "-") + "-" + w.hash(10)
	for range size / containerSize {
		image := "registry.example.com/" + w.phrase(2, "/") + "@sha256:" + w.hash(64)
		w.containers = append(w.containers, &container{name: w.phrase(2, "-"), image: image})
	}

	for missing := size - len(w.encode()); missing > 0; {
		missing -= w.addSetting()
	}
	return w.encode()
}

// addSetting adds an annotation, a mount or a variable. It returns the number of added bytes.
func (w *workload) addSetting() int {
	var setting, field string
	c := w.containers[w.random.IntN(len(w.containers))]
	switch w.random.IntN(8) {
	case 0:
		name := w.phrase(1, "") + ".example.com/" + w.phrase(2, "-")
		setting, field = message(message(name, w.hash(32))), fieldSet(name)+","
		w.annotations, w.fields = w.annotations+setting, w.fields+field
		return len(setting) + len(field)
	case 1:
		path := "/etc/" + w.phrase(2, "/")
		setting = message(message(w.phrase(2, "-"), "", path, ""))
		field = `"k:{\"mountPath\":\"` + path + `\"}":{".":{},` + fieldSet("mountPath name readOnly") + "},"
	default:
		name := strings.ToUpper(w.phrase(3, "_"))
		setting = message(message(name, w.phrase(w.random.IntN(4), ".")+strconv.Itoa(w.random.IntN(10000))))
		field = `"k:{\"name\":\"` + name + `\"}":{".":{},` + fieldSet("name value") + "},"
	}
	c.settings, c.fields = c.settings+setting, c.fields+field
	return len(setting) + len(field)
}

func (w *workload) encode() string {
	return wrap("v1", "Pod", message(w.encodeMetadata(), w.encodeSpec(), w.encodeStatus()))
}

const conditions = "PodReadyToStartContainers Initialized Ready ContainersReady PodScheduled"

func (w *workload) encodeMetadata() string {
	spec := `{"f:metadata":{"f:annotations":{".":{},` + w.fields + `},"f:generateName":{},"f:labels":{".":{},` +
		fieldSet("app.kubernetes.io/name pod-template-hash") + `},"f:ownerReferences":{".":{},"k:{\"uid\":\"` + uid() +
		`\"}":{}}},"f:spec":{"f:containers":{`
	for _, c := range w.containers {
		spec += `"k:{\"name\":\"` + c.name + `\"}":{".":{},"f:env":{".":{},` + c.fields + "}," +
			fieldSet("image imagePullPolicy name resources terminationMessagePath terminationMessagePolicy") + "},"
	}
	spec += "}," + fieldSet("dnsPolicy enableServiceLinks restartPolicy schedulerName securityContext") + "}}"

	status := `{"f:status":{"f:conditions":{`
	for condition := range strings.FieldsSeq(conditions) {
		status += `"k:{\"type\":\"` + condition + `\"}":{".":{},` +
			fieldSet("lastProbeTime lastTransitionTime status type") + "},"
	}
	status += "}," + fieldSet("containerStatuses hostIP hostIPs phase podIP podIPs startTime") + "}}"

	return message(w.name+"-"+digits(5), w.name+"-", "team-"+digits(4), uid(), timestamp,
		message("app.kubernetes.io/name", w.name), message("pod-template-hash", w.name[len(w.name)-10:]),
		w.annotations, message("ReplicaSet", w.name, uid(), "apps/v1"),
		message("kube-controller-manager", "Update", "v1", timestamp, "FieldsV1", spec),
		message("kubelet", "Update", "v1", timestamp, "FieldsV1", status, "status"))
}

const tokenPath = "/var/run/secrets/kubernetes.io/serviceaccount"

func (w *workload) encodeSpec() string {
	volume := "kube-api-access-" + digits(5)
	fields := []string{message(volume, message("token"), message("kube-root-ca.crt", "ca.crt", "ca.crt"),
		message("namespace", "v1", "metadata.namespace"))}
	for _, c := range w.containers {
		fields = append(fields, message(c.name, c.image, c.settings, message("cpu", "500m", "memory", "256Mi"),
			message(volume, tokenPath), "/dev/termination-log", "IfNotPresent", "File"))
	}
	return message(append(fields, "Always", "ClusterFirst", "default", "node-"+digits(6), "default-scheduler",
		message("node.kubernetes.io/not-ready", "Exists", "NoExecute"),
		message("node.kubernetes.io/unreachable", "Exists", "NoExecute"), "PreemptLowerPriority")...)
}

func (w *workload) encodeStatus() string {
	fields := []string{"Running", "10.0." + digits(2) + "." + digits(3), "10.244." + digits(2) + "." + digits(3)}
	for condition := range strings.FieldsSeq(conditions) {
		fields = append(fields, message(condition, "True", "", timestamp, "", ""))
	}
	for _, c := range w.containers {
		fields = append(fields, message(c.name, timestamp, c.image, "containerd://"+digits(64), tokenPath))
	}
	return message(append(fields, "Burstable")...)
}
