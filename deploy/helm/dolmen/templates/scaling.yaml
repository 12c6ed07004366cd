{{- /*
Before the pods change, a job removes the members of all pods above replicas. Usually there are none. If the job fails, Helm and Argo CD
change nothing. The job depends only on the values, because a rollback runs the job of an earlier revision, and Argo CD cannot look up
the present number of pods. It names members by their addresses, because a member that has replaced another one can have another name.
*/}}
{{- define "dolmen.removalPod" -}}
{{- $name := include "dolmen.fullname" . }}
{{- $scheme := include "dolmen.scheme" . }}
{{- $tls := eq $scheme "https" }}
{{- $endpoints := list }}
{{- range until (int .Values.replicas) }}
{{- $endpoints = append $endpoints (printf "%s://%s-%d.%s-peers:2379" $scheme $name . $name) }}
{{- end -}}
{{ include "dolmen.jobPod" . }}
containers:
  - name: dolmen
    image: {{ .Values.image }}
    args:
      - cluster
      - remove
      {{- range untilStep 6 (sub .Values.replicas 1 | int) -1 }}
      - {{ $scheme }}://{{ $name }}-{{ . }}.{{ $name }}-peers:2380
      {{- end }}
    env:
      - {name: ETCDCTL_ENDPOINTS, value: {{ join "," $endpoints | quote }}}
      - {name: ETCDCTL_IF_NEEDED, value: "true"}
      {{- with include "dolmen.jobVariables" . | trim }}
      {{- . | nindent 6 }}
      {{- end }}
    {{- /* Argo CD runs the job before the first installation too, when the secrets may not exist. */}}
    {{- with .Values.userSecret }}
    envFrom: [{secretRef: {name: {{ tpl . $ }}, optional: true}}]
    {{- end }}
    {{- include "dolmen.jobContainer" . | nindent 4 }}
    {{- if $tls }}
    volumeMounts:
      - {name: tls, mountPath: /etc/dolmen/tls, readOnly: true}
    {{- end }}
{{- if $tls }}
volumes:
  - {name: tls, secret: { {{- include "dolmen.tlsVolume" . }}, optional: true}}
{{- end }}
{{- end }}

{{- if lt (int .Values.replicas) 7 }}
{{- $name := include "dolmen.fullname" . }}
{{- $pod := include "dolmen.removalPod" . }}
apiVersion: batch/v1
kind: Job
metadata:
  {{- /* kubectl apply cannot change a job, so another pod gives another name. */}}
  name: {{ $name | trunc 47 | trimSuffix "-" }}-remove-{{ printf "%s%s" $name $pod | sha256sum | trunc 8 }}
  labels: {app: {{ $name }}}
  annotations:
    helm.sh/hook: pre-upgrade,pre-rollback
    # This is the release's last hook. During a later one, pods could join again, or the upgrade could fail with the members gone.
    helm.sh/hook-weight: "1000000"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 1
  # A job that starts late must not remove members that a later change has added.
  activeDeadlineSeconds: 240
  ttlSecondsAfterFinished: 3600
  template:
    spec:
      {{- $pod | nindent 6 }}
{{- end }}
