// Package chart tests the Helm chart with the real Helm, kubectl, kube-apiserver and
// kube-controller-manager, and the alerts with promtool. Its tests have the build tag chart, and
// .ci/chart-programs installs these programs.
//
// TestCluster runs in namespaces of its own, which have no route to other machines. It needs the
// rights of root. A stand-in takes the place of scheduler, kubelet, DNS, kube-proxy and volumes.
//
// TestRunaway* and TestUndelete test Dolmen as the store of such a control plane, on the loopback
// interface. They also need the tags runaway and undelete. TestJobs, with the tag jobs, compares
// Dolmen with etcd in that role. KUBE_APISERVER may name another kube-apiserver.
package chart
