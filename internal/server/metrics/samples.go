package metrics

import "context"

// SampleRequests returns the background job that fills rec.Sampler. sizes is
// Sources.DatabaseSizes.
func (rec *Recorder) SampleRequests(sizes func() (total, inUse int64)) func(context.Context) error {
	return func(ctx context.Context) error {
		return rec.Sampler.Run(ctx, rec.requests.all, func() int64 {
			_, inUse := sizes()
			return inUse
		})
	}
}
