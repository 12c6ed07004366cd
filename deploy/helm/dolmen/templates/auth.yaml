{{- /*
A job applies the file of users and roles. It is a hook, so that Helm waits for it and reports its failure. Inside another chart it is
an ordinary job: a hook would run only after the application is ready, and the application may need its user for that.
*/}}
{{- $auth := .Values.auth | default dict }}
{{- if $auth.file }}
{{- $name := include "dolmen.fullname" . }}
{{- $tls := eq (include "dolmen.scheme" .) "https" }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-auth
  labels: {app: {{ $name }}}
data:
  access.yaml: {{ toJson $auth.file }}
---
apiVersion: batch/v1
kind: Job
metadata:
  {{- /* A job cannot change, and runs once. So each change of the release gives another name. */}}
  name: {{ $name | trunc 47 | trimSuffix "-" }}-auth-{{ list $name .Values .Chart.Version .Release.Revision | toJson | sha256sum | trunc 8 }}
  labels: {app: {{ $name }}}
  {{- if .Chart.IsRoot }}
  annotations:
    helm.sh/hook: post-install,post-upgrade,post-rollback
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
  {{- end }}
spec:
  # A member may restart during an attempt. The next one continues the work.
  backoffLimit: 3
  template:
    spec:
      {{- include "dolmen.jobPod" . | nindent 6 }}
      containers:
        - name: dolmen
          image: {{ .Values.image }}
          # The timeouts cover the first start of the members.
          args: [auth, apply, /etc/dolmen/auth/access.yaml, --yes, --dial-timeout=5m, --command-timeout=5m{{ if $auth.prune }}, --prune{{ end }}]
          env:
            - {name: ETCDCTL_ENDPOINTS, value: {{ include "dolmen.endpoint" . | quote }}}
            {{- with include "dolmen.jobVariables" . | trim }}
            {{- . | nindent 12 }}
            {{- end }}
          {{- with list .Values.userSecret $auth.secret | compact }}
          envFrom:
            {{- range . }}
            - secretRef: {name: {{ tpl . $ | quote }}}
            {{- end }}
          {{- end }}
          {{- include "dolmen.jobContainer" . | nindent 10 }}
          volumeMounts:
            - {name: auth, mountPath: /etc/dolmen/auth, readOnly: true}
            {{- if $tls }}
            - {name: tls, mountPath: /etc/dolmen/tls, readOnly: true}
            {{- end }}
      volumes:
        - {name: auth, configMap: {name: {{ $name }}-auth}}
        {{- if $tls }}
        - {name: tls, secret: { {{- include "dolmen.tlsVolume" . }}}}
        {{- end }}
{{- end }}
