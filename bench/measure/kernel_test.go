package measure

import (
	"fmt"
	"testing"
	"testing/fstest"
	"time"

	"github.com/stretchr/testify/require"
)

func TestReadKernelThreads(t *testing.T) {
	const kernel, user = 0x208040, 0x400100
	proc := fstest.MapFS{"1/stat": {}, "stat": {Data: []byte("cpu 1 2 3")}}
	for id, thread := range map[string]struct {
		name  string
		flags int
	}{
		"10": {"kworker/0:0H-kblockd", kernel},
		"11": {"jbd2/vda-8", kernel},
		"12": {"kdamond.0", kernel},
		"13": {"kworker) S 2 0 0 0 -1 2129984", user},
		"14": {"kworker/1:0", kernel},
	} {
		stat := fmt.Appendf(nil, "%s (%s) I 2 0 0 0 -1 %d 0 0\n", id, thread.name, thread.flags)
		proc[id+"/stat"] = &fstest.MapFile{Data: stat}
		proc[id+"/schedstat"] = &fstest.MapFile{Data: []byte(id + "007 5 3\n")}
	}
	delete(proc, "14/schedstat") // it ends between the two reads

	require.Equal(t, KernelThreads{"10": 10_007, "11": 11_007}, ReadKernelThreads(proc))
}

func TestKernelThreadsSince(t *testing.T) {
	earlier := KernelThreads{"stays": 1000, "idle": 2000, "ends": 4000, "reused": 8000}
	later := KernelThreads{"stays": 1001, "idle": 2000, "new": 20, "reused": 300}
	require.Equal(t, time.Duration(321), later.Since(earlier))
}
