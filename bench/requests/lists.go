package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/bench/load"
	"github.com/dolmen-io/dolmen/bench/objects"
)

// pageSize is the number of objects in a page of kubectl and of informers.
const pageSize = 500

// listLoad lists the pods of one namespace after the other, at the members in turn. It is also the
// caller of its connections, of which one is in use at a time.
type listLoad struct {
	members []*load.Load
	pods    int
	lists   int // number of lists so far
	first   int // number of the first pod in the namespace of the next list

	request *pb.RangeRequest // of the next page, nil after the last one
	listed  int
}

func dialLists(ctx context.Context, t *target, pods int) (*listLoad, error) {
	l := &listLoad{pods: pods}
	for _, address := range t.tlsAddresses {
		member, err := load.Dial(ctx,
			load.Config{Addresses: []string{address}, Roots: t.certificate.Roots, Callers: [][]load.Caller{{l}}})
		if err != nil {
			return nil, errors.Join(err, l.close())
		}
		l.members = append(l.members, member)
	}
	return l, nil
}

func (l *listLoad) close() (err error) {
	for _, member := range l.members {
		err = errors.Join(err, member.Close())
	}
	return err
}

// listNamespace reads all pods of the next namespace, in pages at the revision of the first one.
func (l *listLoad) listNamespace() error {
	prefix := objects.NamespacePrefix(l.first)
	want := min(objects.NamespacePods, l.pods-l.first)
	l.request = &pb.RangeRequest{
		Key: []byte(prefix), RangeEnd: []byte(clientv3.GetPrefixRangeEnd(prefix)), Limit: pageSize,
	}
	l.listed = 0
	if _, err := l.members[l.lists%len(l.members)].Run(rpcLimit, 0); err != nil {
		return fmt.Errorf("list %s: %w", prefix, err)
	}
	if l.listed != want {
		return fmt.Errorf("list %s: %d pods, want %d", prefix, l.listed, want)
	}

	l.lists++
	l.first = (l.first + want) % l.pods
	return nil
}

func (l *listLoad) NextRequest(b []byte) (*load.Method, []byte) {
	if l.request == nil {
		return nil, b
	}
	return methodRange, appendMessage(b, l.request)
}

func (l *listLoad) CheckResponse(answer []byte) error {
	var last []byte
	more, f := false, fieldIterator{rest: answer}
	for f.next() {
		switch f.number {
		case 1:
			revision, _ := findField(f.bytes, 3)
			l.request.Revision = cmp.Or(l.request.Revision, int64(revision.value))
		case 2:
			last = f.bytes
			l.listed++
		case 3:
			more = f.value != 0
		}
	}
	if !more {
		l.request = nil
		return f.checkValid()
	}

	kv, err := readKeyValue(last)
	l.request.Key = []byte(string(kv.key) + "\x00")
	return errors.Join(err, f.checkValid())
}
