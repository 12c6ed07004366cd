apiVersion: v2
name: dolmen
description: A cluster of Dolmen, an etcd-compatible metadata store
type: application
version: 1.7.0
appVersion: 1.7.0
kubeVersion: ">=1.25.0-0"
home: https://github.com/dolmen-io/dolmen
