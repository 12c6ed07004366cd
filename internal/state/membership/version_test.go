package membership

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestParseClusterVersion(t *testing.T) {
	for text, want := range map[string]string{
		"3.6":        "3.6.0",
		"3.6.0":      "3.6.0",
		"3.6.9":      "3.6.0",
		"3.6.1-rc.0": "3.6.0",
	} {
		got, err := ParseClusterVersion(text)
		require.NoError(t, err, text)
		require.Equal(t, want, got, text)
	}
	for _, text := range []string{"", "3", "v3.6", "3.6.0.0", "nonsense"} {
		_, err := ParseClusterVersion(text)
		require.ErrorIs(t, err, ErrInvalidVersion, text)
	}
}

func TestNextVersion(t *testing.T) {
	down := func(target string) Downgrade { return Downgrade{Enabled: true, TargetVersion: target} }
	for _, tc := range []struct {
		version   string
		downgrade Downgrade
		servers   []string
		want      string
		err       error
	}{
		{"", Downgrade{}, []string{"3.7.3", "3.6.9"}, "3.6.0", nil},
		{"", Downgrade{}, []string{"3.7.3", ""}, MinVersion, nil},
		{"", Downgrade{}, nil, MinVersion, nil},
		{MinVersion, Downgrade{}, []string{"3.7.3", "3.7.0"}, "3.7.0", nil},
		{"3.6.0", Downgrade{}, []string{"3.7.3", "3.6.1"}, "", nil},
		{"3.6.0", Downgrade{}, []string{"3.7.3", "3.7.1"}, "3.7.0", nil},
		{"3.6.0", Downgrade{}, []string{"3.7.3", "broken"}, "", nil},
		{"3.5.0", Downgrade{}, []string{"3.7.3", "3.7.3", ""}, "3.6.0", nil},
		{"3.5.0", Downgrade{}, []string{"3.7.3", "3.5.21", ""}, "", nil},
		{MinVersion, Downgrade{}, []string{"3.7.3", ""}, "", nil},
		{"3.7.0", Downgrade{}, []string{"3.6.0"}, "", nil}, // only an operator lowers it
		{"3.7.0", Downgrade{}, []string{"4.0.0"}, "", nil},
		{"3.7.0", down("3.6.0"), []string{"3.7.3", "3.7.0"}, "3.6.0", nil},
		{"3.6.0", down("3.6.0"), []string{"3.7.3", "3.6.0"}, "", nil},
		{"3.7.0", down("3.6.0"), []string{"3.7.3", ""}, "", nil},
		{"3.7.0", down("3.6.0"), []string{"3.8.0"}, "", ErrInvalidVersion},
		{"3.7.0", down("3.5.0"), []string{"3.7.3"}, "", ErrInvalidVersion},
		{"broken", Downgrade{}, []string{"3.7.3"}, "", ErrInvalidVersion},
	} {
		v := &View{version: tc.version, downgrade: tc.downgrade}
		got, err := v.NextVersion(tc.servers)
		require.ErrorIs(t, err, tc.err, "%+v", tc)
		require.Equal(t, tc.want, got, "%+v", tc)
	}
}

func TestDowngradeComplete(t *testing.T) {
	v := &View{downgrade: Downgrade{Enabled: true, TargetVersion: "3.6.0"}}
	require.True(t, v.DowngradeComplete([]string{"3.6.1", "3.6.9"}))
	require.False(t, v.DowngradeComplete([]string{"3.6.1", "3.7.0"}))
	require.False(t, v.DowngradeComplete([]string{"3.6.1", ""}))
	require.False(t, (&View{}).DowngradeComplete([]string{"3.6.1"}))
}

func TestVersionsCompatible(t *testing.T) {
	require.True(t, VersionsCompatible("3.7.3", "3.7.0"))
	require.True(t, VersionsCompatible("3.7.3", "3.6.0"))
	require.False(t, VersionsCompatible("3.6.9", "3.7.0"))
	require.False(t, VersionsCompatible("broken", "3.7.0"))
	require.False(t, VersionsCompatible("3.7.0", "broken"))
	require.False(t, CanDowngrade("broken", "3.6.0"))
	require.False(t, CanDowngrade("3.7.0", "broken"))
}

func TestWritesV2Requests(t *testing.T) {
	for _, tc := range []struct {
		server, cluster string
		want            bool
	}{
		{"3.7.3", "3.7.0", false}, {"3.6.0", "3.6.0", false}, {"3.6.4", MinVersion, false},
		{"3.6.0-rc.1", "not_decided", false},
		{"3.5.21", "3.5.0", true}, {"3.5.21", MinVersion, true}, {"3.6.4", "3.5.0", true},
		{"3.5.0", "not_decided", true}, {"", "", false},
	} {
		require.Equal(t, tc.want, WritesV2Requests(tc.server, tc.cluster), "%+v", tc)
	}
}

func TestReleaseWithSamePermissions(t *testing.T) {
	for server, want := range map[string]string{
		"3.5.21": "3.5.30", "3.5.30": "", "3.6.5": "3.6.11", "3.6.10": "3.6.11", "3.6.11": "", "3.7.0": "", "": "",
	} {
		require.Equal(t, want, ReleaseWithSamePermissions(server), server)
	}
}
