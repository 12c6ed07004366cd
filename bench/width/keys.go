package main

import (
	"context"
	"errors"
	"fmt"
	"io"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/bench/objects"
)

const (
	podPrefix = objects.PodPrefix
	pageKeys  = 500 // as kube-apiserver's clients ask for

	// catchUpEvents is the most events that a watch has missed.
	catchUpEvents = 10_000
)

func fillValues(size, perTxn int) action {
	return func(s *subject) error {
		return s.fill(s.keys, perTxn, func(i int) (key, value []byte) { return []byte(keyOf(i)), newValue(size) })
	}
}

func fillPods(s *subject) error {
	return s.fill(s.keys/5, 1, func(i int) (key, value []byte) {
		return objects.PodKey(i), objects.AppendPod(nil, i, 0)
	})
}

func repeat(times int, call action) action {
	return func(s *subject) (err error) {
		for i := 0; i < times && err == nil; i++ {
			err = call(s)
		}
		return err
	}
}

// errorOf drops a response.
func errorOf[T any](_ T, err error) error { return err }

func get(options ...clientv3.OpOption) action {
	return func(s *subject) error { return errorOf(s.client.Get(s.ctx, s.nextKey(), options...)) }
}

func list(options ...clientv3.OpOption) action {
	options = append([]clientv3.OpOption{clientv3.WithPrefix()}, options...)
	return func(s *subject) error { return errorOf(s.client.Get(s.ctx, prefix, options...)) }
}

func listOldPage(s *subject) error {
	return list(clientv3.WithLimit(pageKeys), clientv3.WithRev(s.filledAt/2))(s)
}

func listInPages(prefix string) action {
	end := clientv3.WithRange(clientv3.GetPrefixRangeEnd(prefix))
	return func(s *subject) error {
		for from := prefix; ; {
			page, err := s.client.Get(s.ctx, from, end, clientv3.WithLimit(pageKeys))
			if err != nil || !page.More {
				return err
			}
			from = string(page.Kvs[len(page.Kvs)-1].Key) + "\x00"
		}
	}
}

func listAsStream(s *subject) error {
	stream, err := pb.NewKVClient(s.client.ActiveConnection()).RangeStream(s.ctx,
		&pb.RangeRequest{Key: []byte(prefix), RangeEnd: []byte(clientv3.GetPrefixRangeEnd(prefix))})
	for err == nil {
		_, err = stream.Recv()
	}
	if errors.Is(err, io.EOF) {
		return nil
	}
	return err
}

func getInTransaction(s *subject) error {
	var gets [10]clientv3.Op
	for i := range gets {
		gets[i] = clientv3.OpGet(s.nextKey())
	}
	return errorOf(s.client.Txn(s.ctx).Then(gets[:]...).Commit())
}

func put(size int, options ...clientv3.OpOption) action {
	value := string(newValue(size))
	return func(s *subject) error { return errorOf(s.client.Put(s.ctx, s.nextKey(), value, options...)) }
}

// largeKeys is the number of keys with values of 1 MB. Dolmen's cache of written values holds four.
const largeKeys = 20

// replaceLargeValue writes the large keys in turn, so the previous value is always the oldest.
func replaceLargeValue(s *subject) error {
	key := fmt.Sprint("/large/", s.turns.Add(1)%largeKeys)
	return errorOf(s.client.Put(s.ctx, key, string(newValue(1_000_000)), clientv3.WithPrevKV()))
}

func putAndDelete(s *subject) error {
	key := s.newKey()
	return errors.Join(errorOf(s.client.Put(s.ctx, key, "value")), errorOf(s.client.Delete(s.ctx, key)))
}

func compareAndPut(s *subject) error {
	key := s.nextKey()
	exists := clientv3.Compare(clientv3.ModRevision(key), ">", 0)
	return errorOf(s.client.Txn(s.ctx).If(exists).Then(clientv3.OpPut(key, "value")).Else(clientv3.OpGet(key)).Commit())
}

func putAndDeleteMany(s *subject) error {
	folder := s.newKey() + "/"
	var puts [100]clientv3.Op
	for i := range puts {
		puts[i] = clientv3.OpPut(fmt.Sprint(folder, i), "value")
	}
	return errors.Join(errorOf(s.client.Txn(s.ctx).Then(puts[:]...).Commit()),
		errorOf(s.client.Delete(s.ctx, folder, clientv3.WithPrefix())))
}

func compact(s *subject) error {
	revision, err := s.readRevision()
	if err != nil {
		return err
	}
	return errorOf(s.client.Compact(s.ctx, revision, clientv3.WithCompactPhysical()))
}

// catchUpFrom returns the revision from which a watch has missed the last puts of the fill.
func (s *subject) catchUpFrom() int64 { return max(s.filledAt-catchUpEvents+1, 2) }

func catchUp(s *subject) error {
	ctx, cancel := context.WithCancel(s.ctx)
	defer cancel()
	watch := s.client.Watch(ctx, prefix, clientv3.WithPrefix(), clientv3.WithRev(s.catchUpFrom()))
	return awaitRevision(watch, s.filledAt)
}

func awaitRevision(watch clientv3.WatchChan, revision int64) error {
	for response := range watch {
		n := len(response.Events)
		if response.Err() != nil || n > 0 && response.Events[n-1].Kv.ModRevision >= revision {
			return response.Err()
		}
	}
	return errors.New("the watch has ended")
}

func openWatch(s *subject) error {
	ctx, cancel := context.WithCancel(s.ctx)
	defer cancel()
	created := <-s.client.Watch(ctx, s.nextKey(), clientv3.WithCreatedNotify())
	return created.Err()
}

// watchPuts opens watches of one key, and sends 100 puts through them.
func watchPuts(watches int) action {
	return func(s *subject) error {
		ctx, cancel := context.WithCancel(s.ctx)
		defer cancel()
		key, all := s.newKey(), make([]clientv3.WatchChan, watches)
		for i := range all {
			all[i] = s.client.Watch(ctx, key, clientv3.WithCreatedNotify())
			<-all[i]
		}

		var last int64
		for range 100 {
			written, err := s.client.Put(ctx, key, "value")
			if err != nil {
				return err
			}
			last = written.Header.Revision
		}
		for _, watch := range all {
			if err := awaitRevision(watch, last); err != nil {
				return err
			}
		}
		return nil
	}
}
