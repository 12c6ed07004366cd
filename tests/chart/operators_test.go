//go:build chart && operators

package chart

import (
	"testing"

	certmanager "github.com/cert-manager/cert-manager/pkg/apis/certmanager/v1"
	monitoring "github.com/prometheus-operator/prometheus-operator/pkg/apis/monitoring/v1"
)

// TestOperators: the objects for cert-manager and for the operator of Prometheus have only fields
// that exist. It has its own build tag, because their types take long to compile.
func TestOperators(t *testing.T) {
	t.Parallel()
	output := mustRender(t, "{tls: {issuer: ca}, monitoring: {enabled: true}}")
	decodeKind[certmanager.Certificate](t, output, "Certificate")
	decodeKind[monitoring.ServiceMonitor](t, output, "ServiceMonitor")
	decodeKind[monitoring.PrometheusRule](t, output, "PrometheusRule")
}
