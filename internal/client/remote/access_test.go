package remote

import (
	"encoding/base64"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestUserAndPassword(t *testing.T) {
	for name, tc := range map[string]struct {
		access         Access
		user, password string
		err            error
	}{
		"no user":             {Access{}, "", "", nil},
		"both flags":          {Access{User: "root", Password: "a"}, "root", "a", nil},
		"password in user":    {Access{User: "root:a:b"}, "root", "a:b", nil},
		"a name with a colon": {Access{User: "a:b", Password: "c"}, "a:b", "c", nil},
		"no password":         {Access{User: "root"}, "root", "", ErrNoPassword},
	} {
		t.Run(name, func(t *testing.T) {
			user, password, err := tc.access.Credentials()
			require.ErrorIs(t, err, tc.err)
			require.Equal(t, []string{tc.user, tc.password}, []string{user, password})
		})
	}
}

func TestFindImpliedUser(t *testing.T) {
	claims := base64.RawURLEncoding.EncodeToString([]byte(`{"username":"alice"}`))
	for token, user := range map[string]string{"": "", "simple.7": "", "a.%.c": "", "a." + claims + ".c": "alice"} {
		require.Equal(t, user, (&Access{Token: token}).FindImpliedUser(), token)
	}
}

func TestGRPCEndpoints(t *testing.T) {
	for name, tc := range map[string]struct{ without, want []string }{
		"all serve gRPC": {nil, []string{"a", "b"}},
		"one does not":   {[]string{"a"}, []string{"b"}},
		"none does":      {[]string{"a", "b"}, []string{"a", "b"}},
	} {
		a := &Access{Endpoints: []string{"a", "b"}, WithoutGRPC: tc.without}
		require.Equal(t, tc.want, a.GRPCEndpoints(), name)
	}
}

func TestAim(t *testing.T) {
	a := &Access{AdviceFlags: " --context=prod"}
	require.Equal(t, "run `dolmen cluster follow a:1 --context=prod`, and `dolmen status --context=prod`.",
		a.Aim("run `dolmen cluster follow a:1`, and `dolmen status`."))

	for _, text := range []string{
		"run `dolmen cluster forget 1` at the source", "`dolmen cluster take-over` there finishes it",
		"see `dolmen status --endpoints=a:1`", "`dolmen certs create` writes it",
	} {
		require.Equal(t, text, a.Aim(text))
	}
}
