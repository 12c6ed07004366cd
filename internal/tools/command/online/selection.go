package online

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/dolmen-io/dolmen/internal/kubernetes"
)

// selectionFlags name objects of Kubernetes instead of keys.
type selectionFlags struct{ registry, namespace, kind, object string }

func (f *selectionFlags) addFlags(flags *pflag.FlagSet) {
	flags.StringVarP(&f.namespace, "namespace", "n", "", "select a Kubernetes namespace instead of keys")
	flags.StringVar(&f.kind, "kind", "",
		"select a Kubernetes kind and its CustomResourceDefinition, as in widgets.example.com")
	flags.StringVar(&f.object, "object", "", "select one Kubernetes object, as in deployment/web")
	flags.StringVar(&f.registry, "etcd-prefix", kubernetes.DefaultRegistry,
		"the value of kube-apiserver's --etcd-prefix")
}

// parse returns the selection, or nil if the command names keys. Beside --namespace or --kind, the
// arguments may name the object, as for kubectl.
func (f *selectionFlags) parse(cmd *cobra.Command, args []string) (*kubernetes.Selection, error) {
	flags := cmd.Flags()
	if !slices.ContainsFunc([]string{"namespace", "kind", "object", "etcd-prefix"}, flags.Changed) {
		return nil, nil
	}
	if flags.Changed("prefix") || len(args) > 2 || len(args) > 0 && f.object != "" {
		return nil, errors.New("give either keys, or one Kubernetes namespace, kind or object")
	}

	// An empty variable in a script must not widen the selection.
	for name, value := range map[string]string{"namespace": f.namespace, "kind": f.kind, "object": f.object} {
		if flags.Changed(name) && strings.TrimSpace(value) == "" {
			return nil, fmt.Errorf("--%s is empty", name)
		}
	}

	s, err := kubernetes.ParseSelection(f.registry, f.namespace, f.kind, f.object+strings.Join(args, "/"))
	return &s, err
}
