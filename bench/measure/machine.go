package measure

import (
	"bytes"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"runtime"
	"strconv"
	"strings"
	"time"
)

// Machine describes the computer of a run.
type Machine struct {
	CPU    string  `json:"cpu"`
	Cores  int     `json:"cores"`
	Memory float64 `json:"memory_gib"`
	System string  `json:"system"`
	Go     string  `json:"go"`
	// Load is the load average over a minute at the start. Building the benchmark increases it too.
	Load float64 `json:"load"`
	// Busy is the fraction of the processors, from 0 to 1, that other programs used when the run
	// began. It is nil in older reports and on systems without /proc/stat.
	Busy *float64 `json:"busy,omitempty"`
}

// busyLimit is the value of Busy from which on measurements are not reliable.
const busyLimit = 0.1

// CheckQuiet returns an error if other programs used the machine when the run began.
func (m Machine) CheckQuiet() error {
	if m.Busy == nil || *m.Busy < busyLimit {
		return nil
	}
	return fmt.Errorf(
		"other programs used %.0f%% of the processors when the run began: measure again on a machine that does nothing else", *m.Busy*100)
}

// WatchIdle measures for one second how much of the processors is in use, and sets Machine.Busy.
// The benchmark must be idle meanwhile. It returns the error of CheckQuiet.
func (r *Report) WatchIdle() error {
	idle, all := processorTicks()
	time.Sleep(time.Second)
	idleAfter, allAfter := processorTicks()
	if allAfter > all {
		busy := 1 - (idleAfter-idle)/(allAfter-all)
		r.Machine.Busy = &busy
	}
	return r.Machine.CheckQuiet()
}

// processorTicks returns the idle time and the total time of all processors since the machine
// started, in ticks. Idle time includes waiting for disks. Both are 0 on systems without
// /proc/stat.
func processorTicks() (idle, all float64) {
	text, err := os.ReadFile("/proc/stat")
	if err != nil {
		return 0, 0
	}
	line, _, _ := strings.Cut(string(text), "\n")
	for i, field := range strings.Fields(line) {
		ticks, err := strconv.ParseFloat(field, 64)
		if i == 0 || i > 8 || err != nil { // skip the name, and the time of guests, which is included in the user time
			continue
		}
		if all += ticks; i == 4 || i == 5 {
			idle += ticks
		}
	}
	return idle, all
}

// StolenTime returns how long the hypervisor has withheld processors since the machine started, as
// the sum over all of them. It is 0 on systems without /proc/stat.
func StolenTime() time.Duration {
	const steal = 8 // its place in the first line
	text, _ := os.ReadFile("/proc/stat")
	fields := strings.Fields(string(text))
	if len(fields) <= steal {
		return 0
	}
	ticks, _ := strconv.ParseInt(fields[steal], 10, 64)
	return time.Duration(ticks) * (time.Second / ticksPerSecond)
}

// WakeUps returns how often the present threads of a process have gone to sleep, and so were woken.
func WakeUps(pid int) (sum float64) {
	threads, _ := filepath.Glob(fmt.Sprintf("/proc/%d/task/*/status", pid)) // the pattern is valid
	for _, path := range threads {
		n, _ := strconv.ParseFloat(procField(path, "voluntary_ctxt_switches"), 64) // 0 if it has ended
		sum += n
	}
	return sum
}

// ThisMachine describes the current machine, as far as /proc has the data.
func ThisMachine() Machine {
	m := Machine{CPU: runtime.GOARCH, Cores: runtime.NumCPU(), System: runtime.GOOS, Go: runtime.Version()}
	if name := procField("/proc/cpuinfo", "model name"); name != "" {
		m.CPU = name
	}
	if kib, err := strconv.ParseFloat(strings.TrimSuffix(procField("/proc/meminfo", "MemTotal"), " kB"),
		64); err == nil {
		m.Memory = kib / (1 << 20)
	}
	if text, err := os.ReadFile("/proc/sys/kernel/osrelease"); err == nil {
		version, _, _ := strings.Cut(strings.TrimSpace(string(text)), "-") // the rest of the version identifies a build
		m.System += " " + version
	}
	if text, err := os.ReadFile("/proc/loadavg"); err == nil {
		m.Load, _ = strconv.ParseFloat(strings.Fields(string(text))[0], 64)
	}
	return m
}

func (m Machine) String() string {
	others := fmt.Sprintf("load at the start %.1f", m.Load)
	if m.Busy != nil {
		others = fmt.Sprintf("%.0f%% busy at the start", *m.Busy*100)
	}
	cores := fmt.Sprint(m.Cores, " cores")
	if m.Cores == 1 {
		cores = "1 core"
	}
	return fmt.Sprintf("%s, %s, %.0f GiB, %s, %s (%s)", m.CPU, cores, m.Memory, m.System, m.Go, others)
}

// procField returns the value after a name and a colon in a file of /proc, "" if there is none.
func procField(path, name string) string {
	text, err := os.ReadFile(path)
	if err != nil {
		return ""
	}
	for line := range bytes.Lines(text) {
		if key, value, ok := strings.Cut(string(line), ":"); ok && strings.TrimSpace(key) == name {
			return strings.TrimSpace(value)
		}
	}
	return ""
}

// ResidentMemory returns the resident memory of a process in bytes: anonymous memory, and pages of
// mapped files.
func ResidentMemory(pid int) (anon, file float64, err error) {
	path := fmt.Sprintf("/proc/%d/status", pid)
	for name, value := range map[string]*float64{"RssAnon": &anon, "RssFile": &file} {
		kib, err := strconv.ParseFloat(strings.TrimSuffix(procField(path, name), " kB"), 64)
		if err != nil {
			return 0, 0, fmt.Errorf("read %s in %s: %w", name, path, err)
		}
		*value = kib * 1024
	}
	return anon, file, nil
}

// PeakMemory returns the most resident memory that a process has had since its start or since
// ResetPeakMemory, in bytes.
func PeakMemory(pid int) (float64, error) {
	path := fmt.Sprintf("/proc/%d/status", pid)
	kib, err := strconv.ParseFloat(strings.TrimSuffix(procField(path, "VmHWM"), " kB"), 64)
	if err != nil {
		return 0, fmt.Errorf("read VmHWM in %s: %w", path, err)
	}
	return kib * 1024, nil
}

// ResetPeakMemory sets the peak of a process's resident memory to the present value.
func ResetPeakMemory(pid int) error {
	return os.WriteFile(fmt.Sprintf("/proc/%d/clear_refs", pid), []byte("5"), 0o600)
}

// ticksPerSecond is the number of ticks per second in which /proc counts CPU time, on every
// platform that Go supports.
const ticksPerSecond = 100

// DiskBytes returns the disk space of the files below a directory: allocated blocks if these are
// known, otherwise the file sizes.
func DiskBytes(dir string) (sum float64) {
	_ = filepath.WalkDir(dir, func(_ string, d fs.DirEntry, err error) error {
		if err != nil {
			return nil // an engine may remove files meanwhile
		}
		if info, err := d.Info(); err == nil && info.Mode().IsRegular() {
			sum += float64(allocatedBytes(info))
		}
		return nil
	})
	return sum
}

// ProcessIO returns how many bytes a process has read and written with system calls, from and to
// files and sockets. These counts do not depend on the page cache or on the file system.
func ProcessIO(pid int) (read, written float64, err error) {
	path := fmt.Sprintf("/proc/%d/io", pid)
	for name, value := range map[string]*float64{"rchar": &read, "wchar": &written} {
		if *value, err = strconv.ParseFloat(procField(path, name), 64); err != nil {
			return 0, 0, fmt.Errorf("read %s in %s: %w", name, path, err)
		}
	}
	return read, written, nil
}
