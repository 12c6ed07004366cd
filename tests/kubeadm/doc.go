// Package kubeadm follows the manual on three nodes, with the manifests and certificates
// that the real kubeadm writes, and with the real etcd 3.5 and 3.6. A stand-in takes the place of
// the kubelet.
//
// The tests have the build tag kubeadm, and need the rights of root and .ci/chart-programs. Each
// runs in a site, which has no route to other machines.
package kubeadm
