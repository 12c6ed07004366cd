module github.com/dolmen-io/dolmen/tests/harness/proc

go 1.26.0
