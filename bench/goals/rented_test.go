package goals

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/dolmen-io/dolmen/bench/measure"
)

func TestJudgeRented(t *testing.T) {
	var r measure.Report
	for name, values := range map[string]map[string]float64{
		SlowDiskPut:   {Dolmen: 20, measure.Before: 300},
		SendThrottled: {Dolmen: 16},
		TransferCPU:   {Dolmen: 3, measure.Reference: 1},
		FillWritten:   {Dolmen: 109, measure.Reference: 100},
		ColdList:      {Dolmen: 13, measure.Reference: 10},
	} {
		for subject, value := range values {
			r.Add(Rented, subject, measure.Figure{Name: name, Value: value})
		}
	}
	text, missed := JudgeRented(r.FindRow)
	require.Equal(t, []string{SendThrottled, ColdList}, missed)
	require.Contains(t, text, "not judged  "+TransferCPU)

	r.Add(Rented, Baseline, measure.Figure{Name: TransferCPU, Value: 3.9})
	_, missed = JudgeRented(r.FindRow)
	require.Contains(t, missed, TransferCPU)
}
