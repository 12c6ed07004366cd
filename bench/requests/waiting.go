package main

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/dolmen-io/dolmen/bench/load"
	"github.com/dolmen-io/dolmen/bench/measure"
)

// waitingClients has the numbers of clients that each wait for their answer. They lose most if a
// server delays writes to collect larger batches.
var waitingClients = []int{1, 2, 4, 16}

// measureWaiting measures the puts a second of each number of waiting clients, beside the
// scenario's traffic.
func (b *bench) measureWaiting(ctx context.Context, _ int, s *scenario, c *controlPlane) error {
	addresses, err := c.orderAddresses(ctx)
	if err != nil {
		return err
	}
	for _, clients := range waitingClients {
		config := load.Config{Addresses: addresses, Roots: c.target.certificate.Roots}
		for i := range clients {
			config.Callers = append(config.Callers, []load.Caller{newKeyWriter(i, b.valueSize)})
		}
		rate, err := b.runWaiting(ctx, config, s.traffic, c)
		if err != nil {
			return err
		}
		b.addFigures(s.title, c.target.subject, measure.Figure{
			Name: fmt.Sprintf("puts, %d in flight", clients), Unit: "/s", HigherIsBetter: true, Value: rate,
		})
	}
	return nil
}

// runWaiting runs a closed loop beside some traffic, and returns its responses a second.
func (b *bench) runWaiting(ctx context.Context, config load.Config, t traffic, c *controlPlane) (float64, error) {
	l, err := load.Dial(ctx, config)
	if err != nil {
		return 0, err
	}
	var beside sync.WaitGroup
	var trafficErr error
	if t.rate > 0 {
		beside.Go(func() { _, trafficErr = c.run(ctx, b.warm+b.time, t) })
	}

	result, err := l.Run(b.warm, 0)
	if err == nil {
		result, err = l.Run(b.time, 0)
	}
	beside.Wait()
	return result.Rate, errors.Join(err, trafficErr, l.Close())
}

// orderAddresses returns the TLS addresses with the leader's in second place. Otherwise the
// election would decide whether the writes of few clients are forwarded.
func (c *controlPlane) orderAddresses(ctx context.Context) ([]string, error) {
	ctx, cancel := context.WithTimeout(ctx, rpcLimit)
	defer cancel()
	ordered := slices.Clone(c.target.tlsAddresses)
	for i, address := range c.target.addresses {
		status, err := c.client.Status(ctx, address)
		if err != nil {
			return nil, fmt.Errorf("find the leader: %w", err)
		}
		if status.Leader == status.Header.MemberId {
			ordered[1], ordered[i] = ordered[i], ordered[1]
			return ordered, nil
		}
	}
	return nil, errors.New("the cluster has no leader")
}

// keyWriter puts a key of its own, which no client watches.
type keyWriter struct {
	revisionCheck
	request []byte
}

func newKeyWriter(number, valueSize int) *keyWriter {
	put := &pb.PutRequest{Key: fmt.Appendf(nil, "/clients/%d", number), Value: make([]byte, valueSize)}
	fillRandom(put.Value, newRandom(number))
	return &keyWriter{revisionCheck{witness: &witness{}}, appendMessage(nil, put)}
}

func (w *keyWriter) NextRequest(b []byte) (*load.Method, []byte) {
	w.beginRequest()
	return methodPut, append(b, w.request...)
}

func (w *keyWriter) CheckResponse(answer []byte) error { return w.checkWrite(answer) }
