// Package embedding compares the packages below etcd/ with those of etcd that they replace: their
// Config, the results of other projects' tests, and the cost of a member.
package embedding
