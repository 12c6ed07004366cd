//go:build linux

package main

import (
	"testing"
	"testing/fstest"

	"github.com/stretchr/testify/require"
)

func TestFindParentGroup(t *testing.T) {
	for name, test := range map[string]struct {
		groups     string
		files      map[string]string
		want       string
		isVersion2 bool
	}{
		"version 1": {
			"3:cpuset:/b\n2:cpu,cpuacct:/a\n0::/\n", map[string]string{"cpu/a/cpu.stat": ""}, "sys/fs/cgroup/cpu/a", false,
		},
		"version 1 in a container": {"2:cpu:/docker/a\n", nil, "sys/fs/cgroup/cpu", false},
		"version 2": {
			"0::/a/b/c\n",
			map[string]string{"a/b/cgroup.subtree_control": "cpuset\n", "a/cgroup.subtree_control": "io cpu\n"},
			"sys/fs/cgroup/a", true,
		},
		"version 2 without the controller": {"0::/\n", map[string]string{"cgroup.subtree_control": "\n"}, "", false},
	} {
		t.Run(name, func(t *testing.T) {
			root := fstest.MapFS{"proc/self/cgroup": {Data: []byte(test.groups)}}
			for path, text := range test.files {
				root["sys/fs/cgroup/"+path] = &fstest.MapFile{Data: []byte(text)}
			}
			dir, isVersion2, err := findParentGroup(root)
			require.Equal(t, test.want == "", err != nil, err)
			require.Equal(t, test.want, dir)
			require.Equal(t, test.isVersion2, isVersion2)
		})
	}
}
