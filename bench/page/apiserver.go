package main

import "fmt"

// The group and the first row of tests/chart/jobs_test.go.
const apiServer, createAndList = "kube-apiserver", "create and list"

// apiServerJobs are the jobs through a real kube-apiserver.
var apiServerJobs = table{"apiserver", []figure{
	{apiServer, createAndList, "create a ConfigMap and list the pods, 50 times"},
	{apiServer, "kubectl apply", "`kubectl apply` of 60 new objects, beside 50 writes/s"},
	{apiServer, "rebuilt caches", "a compaction and three killed members: rebuilt caches"},
	{apiServer, "slowest call", "leader killed: slowest call"},
	{apiServer, "kubectl get", "`kubectl get -o yaml` of 261 ConfigMaps"},
	{apiServer, "start", "first start of kube-apiserver"},
}}

// apiServerWaits are the mean waits of a consistent read.
var apiServerWaits = table{"apiserver-waits", []figure{
	{apiServer, "wait of a read, one endpoint", "one endpoint"},
	{apiServer, "wait of a read, one endpoint, 200 writes/s", "one endpoint, beside 200 writes/s"},
	{apiServer, "wait of a read, three endpoints", "three endpoints"},
	{apiServer, "wait of a read, three endpoints, 200 writes/s", "three endpoints, beside 200 writes/s"},
}}

// renderAPIServer returns the table of the jobs, below a sentence with the version of Kubernetes.
func (all reports) renderAPIServer() string {
	r := all.findReport(apiServerJobs.figures[0])
	if r == nil {
		return notMeasured
	}
	const setup = "These jobs ran through kube-apiserver %s, on three members and one machine with %d cores (%s).\n\n"
	return fmt.Sprintf(setup, r.Kubernetes, r.Machine.Cores, describePlatform(r)) + all.renderTable(apiServerJobs)
}
