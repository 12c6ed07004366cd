package objects

import "math/rand/v2"

const (
	// podShare is the share of pods among the updates. The others renew leases.
	podShare = 0.3

	podsPerNode = 10
	maxNodes    = 2000
)

// Cluster is the data of a Kubernetes cluster: pods, and a lease for each node.
type Cluster struct{ Pods, Nodes int }

// ClusterOfSize returns a cluster whose pods have about this many bytes.
func ClusterOfSize(bytes float64) Cluster {
	pods := max(int(bytes/((smallestPod+largestPod)/2)), podsPerNode)
	return Cluster{Pods: pods, Nodes: min(pods/podsPerNode, maxNodes)}
}

// Keys returns the number of objects.
func (c Cluster) Keys() int { return c.Pods + c.Nodes }

// Object returns the first version of the object with index i, which is below Keys.
func (c Cluster) Object(i int) (key, value []byte) {
	if i < c.Pods {
		return PodKey(i), AppendPod(nil, i, 0)
	}
	return LeaseKey(i - c.Pods), AppendLease(nil, i-c.Pods, 0)
}

// Update returns the update with index i, which changes a random pod or lease. Updates have 2.8 KB
// on average.
func (c Cluster) Update(i int) (key, value []byte) {
	random := rand.New(rand.NewPCG(uint64(i), 3))
	if random.Float64() < podShare {
		pod := random.IntN(c.Pods)
		return PodKey(pod), AppendPod(nil, pod, i+1)
	}
	node := random.IntN(c.Nodes)
	return LeaseKey(node), AppendLease(nil, node, i+1)
}
