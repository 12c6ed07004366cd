{{- /*
The name of the StatefulSet and of the clients' service. All other names begin with it.

Another name would be another, empty cluster, and Argo CD cannot look up an existing one. So the name differs from the release's only
with a value that the chart refused before version 1.2. That is why "enabled" has no default.
*/}}
{{- define "dolmen.fullname" -}}
{{- $name := .Release.Name }}
{{- if .Values.fullnameOverride }}
{{- $name = .Values.fullnameOverride }}
{{- else if or .Values.nameOverride (and (not .Chart.IsRoot) (hasKey .Values "enabled")) }}
{{- $own := .Values.nameOverride | default .Chart.Name | lower | replace "_" "-" }}
{{- /* Inside a parent, the release's name is the parent's own. */}}
{{- $name = and .Chart.IsRoot (contains $own $name) | ternary $name (printf "%s-%s" $name $own) }}
{{- end }}
{{- /* A pod's label controller-revision-hash has the name and 11 more characters, of at most 63. Cutting could give the parent's name. */}}
{{- if and (ne $name .Release.Name) (not (regexMatch "^[a-z]([-a-z0-9]{0,50}[a-z0-9])?$" $name)) }}
{{- fail (printf "%q cannot name the objects; set fullnameOverride to at most 52 small letters, digits and dashes, beginning with a letter" $name) }}
{{- end }}
{{- $name }}
{{- end }}

{{- /* The URL for clients. A parent chart gets it with: include "dolmen.endpoint" .Subcharts.ALIAS */}}
{{- define "dolmen.endpoint" -}}
{{ include "dolmen.scheme" . }}://{{ include "dolmen.fullname" . }}.{{ .Release.Namespace }}.svc:2379
{{- end }}

{{- /* The scheme of all URLs except those for metrics. */}}
{{- define "dolmen.scheme" -}}
{{- if or .Values.tls.keySecret .Values.tls.secret .Values.tls.issuer }}https{{ else }}http{{ end }}
{{- end }}

{{- /* The secret with the cluster key, or with the certificate of the members. */}}
{{- define "dolmen.tlsSecret" -}}
{{- tpl (.Values.tls.keySecret | default .Values.tls.secret | default (printf "%s-tls" (include "dolmen.fullname" .))) . }}
{{- end }}

{{- /* The fields of the volume with that secret. Only the group of the pod may read a cluster key. */}}
{{- define "dolmen.tlsVolume" -}}
secretName: {{ include "dolmen.tlsSecret" . }}{{ if .Values.tls.keySecret }}, defaultMode: 0440{{ end }}
{{- end }}

{{- /* The security context of each pod, and that of each container. */}}
{{- define "dolmen.podSecurity" -}}
{{- $context := dict "runAsNonRoot" true "fsGroupChangePolicy" "OnRootMismatch" "seccompProfile" (dict "type" "RuntimeDefault") }}
{{- range $field, $value := dig "securityContext" (dict "runAsUser" 65532 "runAsGroup" 65532 "fsGroup" 65532) .Values.pod }}
{{- $_ := set $context $field $value }}
{{- end }}
{{- toYaml $context }}
{{- end }}
{{- define "dolmen.containerSecurity" -}}
allowPrivilegeEscalation: false
readOnlyRootFilesystem: true
capabilities: {drop: [ALL]}
{{- end }}

{{- /* The variables with which "dolmen ctl" and "dolmen status" use that secret. */}}
{{- define "dolmen.clientVariables" -}}
{{- if .Values.tls.keySecret -}}
- {name: DOLMEN_CLUSTER_KEY, value: /etc/dolmen/tls/cluster.key}
{{- else -}}
- {name: ETCDCTL_CACERT, value: /etc/dolmen/tls/ca.crt}
- {name: ETCDCTL_CERT, value: /etc/dolmen/tls/tls.crt}
- {name: ETCDCTL_KEY, value: /etc/dolmen/tls/tls.key}
{{- end }}
{{- end }}

{{- /* The secret with the password of root, and its key. */}}
{{- define "dolmen.passwordSecret" -}}
{{- with (.Values.rootPassword | default dict).secret }}{{ tpl . $ }}{{ end }}
{{- end }}
{{- define "dolmen.passwordKey" -}}
{{- .Values.rootPassword.key | default "password" }}
{{- end }}

{{- /* The variables with which commands log in with that password. A cluster key makes them root without it. */}}
{{- define "dolmen.loginVariables" -}}
{{- if and (include "dolmen.passwordSecret" .) (not .Values.tls.keySecret) -}}
- name: ROOT_PASSWORD
  valueFrom: {secretKeyRef: {name: {{ include "dolmen.passwordSecret" . | quote }}, key: {{ include "dolmen.passwordKey" . | quote }}, optional: true}}
- {name: ETCDCTL_USER, value: "root:$(ROOT_PASSWORD)"}
{{- end }}
{{- end }}

{{- /*
"true" if the members may write their record. Like each value that the first version of the chart lacked, rbac is missing after
helm upgrade --reuse-values.
*/}}
{{- define "dolmen.rbac" -}}
{{- ne (toString .Values.rbac) "false" }}
{{- end }}

{{- /* The service account of the members. A release that runs with the default one keeps it, because it may have secrets for images. */}}
{{- define "dolmen.account" -}}
{{- $name := include "dolmen.fullname" . }}
{{- $set := lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- $keepsDefault := and $set (eq "default" (dig "spec" "template" "spec" "serviceAccountName" "default" $set)) }}
{{- $own := and (eq (include "dolmen.rbac" .) "true") (not $keepsDefault) }}
{{- .Values.pod.serviceAccountName | default (ternary (printf "%s-member" $name) "default" $own) }}
{{- end }}

{{- /* The volumes of an earlier installation or of this one, as far as a template can look them up. */}}
{{- define "dolmen.volumes" -}}
{{- range until 7 }}
{{- $claim := printf "data-%s-%d" (include "dolmen.fullname" $) . }}
{{- if lookup "v1" "PersistentVolumeClaim" $.Release.Namespace $claim }} {{ $claim }}{{ end }}
{{- end }}
{{- end }}

{{- /* The fields that the pods of all jobs share, those of their containers, and the variables with which they act as root. */}}
{{- define "dolmen.jobPod" -}}
restartPolicy: Never
enableServiceLinks: false
automountServiceAccountToken: false
securityContext:
  {{- include "dolmen.podSecurity" . | nindent 2 }}
{{- with pick .Values.pod "imagePullSecrets" "nodeSelector" "priorityClassName" "serviceAccountName" "tolerations" }}
{{ toYaml . }}
{{- end }}
{{- end }}
{{- define "dolmen.jobContainer" -}}
terminationMessagePolicy: FallbackToLogsOnError
{{- /* A ResourceQuota can demand each of these. */}}
resources:
  requests: {cpu: 250m, memory: 256Mi}
  limits: {cpu: 250m, memory: 256Mi}
securityContext:
  {{- include "dolmen.containerSecurity" . | nindent 2 }}
{{- end }}
{{- define "dolmen.jobVariables" -}}
{{- if eq (include "dolmen.scheme" .) "https" }}
{{ include "dolmen.clientVariables" . }}
{{- end }}
{{- with and (not .Values.userSecret) (include "dolmen.loginVariables" .) }}
{{ . }}
{{- end }}
{{- end }}
