package concurrency_test

import (
	"context"
	"fmt"
	"log"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/dolmen-io/dolmen/concurrency"
)

// must ends the example at an error.
func must(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

// release releases a hold. It uses a context of its own, because the context of the work may have
// ended by then.
func release(held interface {
	Release(ctx context.Context) error
}) {
	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
	defer cancel()
	must(held.Release(ctx))
}

// open opens a session on a client of its own, as a process does when it starts.
func open(ctx context.Context) (s *concurrency.Session, closeAll func()) {
	client, err := clientv3.New(clientv3.Config{Endpoints: []string{endpoint}})
	must(err)
	s, err = concurrency.NewSession(ctx, client, 10*time.Second)
	must(err)
	return s, func() {
		ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
		defer cancel()
		must(s.Close(ctx))
		must(client.Close())
	}
}

// The context of a session ends with its lease, and its cause says why.
func ExampleSession() {
	ctx := context.Background()
	s, closeAll := open(ctx)
	fmt.Println(s.Context().Err())
	closeAll()
	<-s.Context().Done()
	fmt.Println(context.Cause(s.Context()))
	// Output:
	// <nil>
	// the session is closed
}

// Work under a lock uses the context of the hold, and guards its writes. When the lock is lost, the
// work is cancelled, and a write that is in flight is refused.
func ExampleMutex() {
	ctx := context.Background()
	s, closeAll := open(ctx)
	defer closeAll()
	held, err := concurrency.NewMutex(s, "example/mutex").Lock(ctx)
	must(err)

	resp, err := s.Client().Txn(held.Context()).
		If(held.Guard()).
		Then(clientv3.OpPut("example/data", "mine")).
		Commit()
	must(err)
	fmt.Println("written:", resp.Succeeded)

	// The context of the work may have ended: the release has its own.
	releasing, cancel := context.WithTimeout(context.Background(), 5*time.Second)
	defer cancel()
	must(held.Release(releasing))
	fmt.Println(context.Cause(held.Context()))
	// Output:
	// written: true
	// released
}

// A resource outside of the store compares fencing tokens. So it refuses the writes of a holder
// that has lost the lock and does not know it yet.
func ExampleHold_Token() {
	ctx := context.Background()
	s, closeAll := open(ctx)
	defer closeAll()
	var greatest int64 // kept by the resource
	write := func(token int64, data string) {
		if token < greatest {
			fmt.Println("refused:", data)
			return
		}
		greatest = token
		fmt.Println("written:", data)
	}

	lock := concurrency.NewMutex(s, "example/fencing")
	first, err := lock.Lock(ctx)
	must(err)
	write(first.Token(), "a")
	release(first) // or its session is lost, unnoticed

	second, err := lock.Lock(ctx)
	must(err)
	write(second.Token(), "b")
	write(first.Token(), "late")
	release(second)
	// Output:
	// written: a
	// written: b
	// refused: late
}

func ExampleRWMutex() {
	ctx := context.Background()
	s, closeAll := open(ctx)
	defer closeAll()
	lock := concurrency.NewRWMutex(s, "example/rwmutex")
	one, err := lock.RLock(ctx)
	must(err)
	two, err := lock.RLock(ctx)
	must(err)
	_, err = lock.TryLock(ctx)
	fmt.Println(err)
	release(one)
	release(two)
	writer, err := lock.Lock(ctx)
	must(err)
	fmt.Println("writing")
	release(writer)
	// Output:
	// try to lock "example/rwmutex/" for writing: held by another
	// writing
}

// Two holders can work at a time.
func ExampleSemaphore() {
	ctx := context.Background()
	s, closeAll := open(ctx)
	defer closeAll()
	slots, err := concurrency.NewSemaphore(s, "example/semaphore", 2)
	must(err)
	one, err := slots.Acquire(ctx)
	must(err)
	two, err := slots.Acquire(ctx)
	must(err)
	_, err = slots.TryAcquire(ctx)
	fmt.Println(err)
	release(one)
	three, err := slots.Acquire(ctx)
	must(err)
	fmt.Println("one out, one in")
	release(two)
	release(three)
	// Output:
	// try to acquire "example/semaphore/slot/": held by another
	// one out, one in
}

// Other processes wait until the preparation is over or the session of the preparing process has
// ended.
func ExampleBarrier() {
	ctx := context.Background()
	s, closeAll := open(ctx)
	defer closeAll()
	barrier := concurrency.NewBarrier(s, "example/barrier")
	preparing, err := barrier.Raise(ctx)
	must(err)

	waited := make(chan error)
	go func() { waited <- barrier.Wait(ctx) }()

	fmt.Println("prepared")
	release(preparing)
	must(<-waited)
	fmt.Println("go")
	// Output:
	// prepared
	// go
}

// Two participants begin together and end together.
func ExampleDoubleBarrier() {
	ctx := context.Background()
	participate := func(done chan<- int64) {
		s, closeAll := open(ctx)
		defer closeAll()
		barrier, err := concurrency.NewDoubleBarrier(s, "example/double-barrier", 2)
		must(err)
		entry, err := barrier.Enter(ctx)
		must(err)
		must(entry.Leave(ctx))
		done <- entry.Token()
	}
	done := make(chan int64)
	go participate(done)
	go participate(done)
	one, other := <-done, <-done
	fmt.Println("in the same round:", one == other)
	// Output: in the same round: true
}

func ExampleElection() {
	ctx := context.Background()
	s, closeAll := open(ctx)
	defer closeAll()
	election := concurrency.NewElection(s, "example/election")
	term, err := election.Campaign(ctx, "host-1:8080")
	must(err)
	leader, err := election.Leader(ctx)
	must(err)
	fmt.Println(leader.Value, leader.Token == term.Token())
	release(term)
	_, err = election.Leader(ctx)
	fmt.Println(err)
	// Output:
	// host-1:8080 true
	// leader of "example/election/": nobody is elected
}

// Observe lets other clients follow the leader. The channel is closed when the context ends.
func ExampleElection_Observe() {
	ctx, cancel := context.WithCancel(context.Background())
	s, closeAll := open(context.Background())
	defer closeAll()
	election := concurrency.NewElection(s, "example/observe")
	leaders, err := election.Observe(ctx)
	must(err)
	fmt.Printf("leader: %q\n", (<-leaders).Value)
	term, err := election.Campaign(ctx, "host-1:8080")
	must(err)
	fmt.Printf("leader: %q\n", (<-leaders).Value)
	release(term)
	fmt.Printf("leader: %q\n", (<-leaders).Value)
	cancel()
	_, open := <-leaders
	fmt.Println("open:", open)
	// Output:
	// leader: ""
	// leader: "host-1:8080"
	// leader: ""
	// open: false
}
