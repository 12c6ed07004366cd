{{- /* With the default values and the release name dolmen, this is deploy/kubernetes.yaml. `make docs` writes it. */}}
{{- $name := include "dolmen.fullname" . }}
{{- $scheme := include "dolmen.scheme" . }}
{{- $tls := eq $scheme "https" }}
{{- $hasKey := not (empty .Values.tls.keySecret) }}
{{- if and $hasKey (or .Values.tls.secret .Values.tls.issuer) }}
{{- fail "tls.keySecret takes the place of tls.secret and tls.issuer; keep one of them" }}
{{- end }}
{{- if and (include "dolmen.passwordSecret" .) (not $tls) (not .Values.acceptOpenPeers) }}
{{- fail "rootPassword without tls leaves the peer port open, through which every pod can read and change all data; set tls.keySecret for a new release, or accept that risk with acceptOpenPeers=true" }}
{{- end }}
{{- $keyFlag := "--cluster-key=/etc/dolmen/tls/cluster.key" }}
{{- $listen := printf "--listen-peer-urls=%s://0.0.0.0:2380" $scheme }}
{{- $running := lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- if and $running (ne (dig "spec" "serviceName" "" $running) (printf "%s-peers" $name)) }}
{{- fail (printf "the StatefulSet %s is from another chart, whose volumes this one cannot take over; set fullnameOverride to a new name, and start from a snapshot file" $name) }}
{{- end }}
{{- /*
An upgrade that forgets or changes the name would replace the cluster with an empty one. A parent may have this chart several times, so
each StatefulSet records its alias. One from before version 1.2 lacks that, and may belong to any alias.
*/}}
{{- $alias := dir .Template.BasePath | splitList "/" | rest | join "/" | default "." }}
{{- if and .Release.IsUpgrade (not $running) }}
{{- range dig "items" list (lookup "apps/v1" "StatefulSet" .Release.Namespace "") }}
{{- $earlier := .metadata.name }}
{{- $notes := .metadata.annotations | default dict }}
{{- $isOurs := and (eq (get $notes "meta.helm.sh/release-name") $.Release.Name) (eq (dig "spec" "serviceName" "" .) (printf "%s-peers" $earlier)) }}
{{- $recorded := get $notes "dolmen-chart" }}
{{- $isFromBefore := and (not $recorded) (eq $earlier $.Release.Name) }}
{{- if and $isOurs (or (eq $recorded $alias) $isFromBefore) }}
{{- $second := or $.Chart.IsRoot (not $isFromBefore) | ternary "" "; to add a second cluster, upgrade once without it" }}
{{- fail (printf "this release has a cluster named %s, and one named %s would be empty; set fullnameOverride=%s to keep it%s" $earlier $name $earlier $second) }}
{{- end }}
{{- end }}
{{- end }}
{{- range dig "spec" "template" "spec" "containers" list $running }}
{{- if and (eq .name "dolmen") (not (has $listen .args)) }}
{{- fail "tls cannot be switched on or off for a running cluster, because its members would lose each other; install another release, and copy the data with dolmen mirror" }}
{{- end }}
{{- if and (eq .name "dolmen") (ne $hasKey (has $keyFlag .args)) }}
{{- fail "a running cluster cannot change between tls.keySecret and certificates of another CA, because its members would lose each other; uninstall the release, which keeps the volumes, and install it with the new values" }}
{{- end }}
{{- end }}
{{- $restore := .Values.restore | default dict }}
{{- $point := $restore.point | default "" | trim }}
{{- $from := $restore.from | default .Values.backup.to }}
{{- $isFile := regexMatch "^file-[0-9a-f]{8}\\.(0|[1-9][0-9]*)\\.[1-9][0-9]*$" $point }}
{{- $isArchived := and $point (not $isFile) }}
{{- if and $isArchived (not (regexMatch "^[0-9]{8}t[0-9]{6}z-[0-9a-f]+\\.[1-9][0-9]*\\.[1-9][0-9]*$" $point)) }}
{{- fail (printf "restore.point is %q, which is no point ID; a time could mean another state in each pod, so give the ID that dolmen backup verify prints, or for a file dolmen snapshot verify" $point) }}
{{- end }}
{{- if and $isArchived (not $from) }}
{{- fail "restore.point needs a backup; set restore.from or backup.to" }}
{{- end }}
{{- $standby := .Values.standby | default dict }}
{{- if and $point $standby.of }}
{{- fail "restore.point and standby.of are both set, but a restored cluster accepts writes; to restore, remove standby.of, and for a standby, remove restore.point" }}
{{- end }}
{{- range $flag, $value := dict "standby-of" "of" "standby-user" "userSecret" "standby-cacert" "caSecret" "standby-cert" "certSecret" "standby-key" "certSecret" }}
{{- if and (get $standby $value) (hasKey $.Values.flags $flag) }}
{{- fail (printf "standby.%s and flags.%s are both set; keep one of them" $value $flag) }}
{{- end }}
{{- end }}
{{- /* A member refuses a flag beside its variable. "existing" takes the place of the record, and "new" is the default without one. */}}
{{- $exists := eq (get .Values.flags "initial-cluster-state" | toString) "existing" }}
{{- $flags := omit .Values.flags (ternary "" "initial-cluster-state" $exists) (ternary "cluster-key-hosts" "" $hasKey) }}
{{- $identity := and $isArchived $restore.identitySecret }}
{{- $password := include "dolmen.passwordSecret" . }}
{{- $rbac := eq (include "dolmen.rbac" .) "true" }}
{{- $account := include "dolmen.account" . }}
{{- /* The first three members create the cluster, and others join it. So the flags stay the same if the number of members changes between 3 and 7. */}}
{{- $founders := list }}
{{- range until (min 3 .Values.replicas | int) }}
{{- $founders = append $founders (printf "%s://%s-%d.%s-peers:2380" $scheme $name . $name) }}
{{- end }}
{{- if $rbac }}
{{- if eq $account (printf "%s-member" $name) | and (not .Values.pod.serviceAccountName) }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $account }}
  labels: {app: {{ $name }}}
---
{{- end }}
# Members record in {{ $name }}-founded that the cluster exists. They make {{ $name }}-peers its owner, for which they need "get" and "delete".
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}-member
  labels: {app: {{ $name }}}
rules:
  - {apiGroups: [""], resources: [configmaps], resourceNames: [{{ $name }}-founded], verbs: [create, patch, delete]}
  - {apiGroups: [""], resources: [services], resourceNames: [{{ $name }}-peers], verbs: [get]}
  # A pod that stops looks up whether the release is being scaled down.
  - {apiGroups: [apps], resources: [statefulsets/scale], resourceNames: [{{ $name }}], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}-member
  labels: {app: {{ $name }}}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}-member}
subjects: [{kind: ServiceAccount, name: {{ $account }}}]
---
{{- end }}
# The members' names: {{ $name }}-0.{{ $name }}-peers and so on. DNS has them before a member is ready, because members need each other to become ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-peers
  labels: {app: {{ $name }}}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: {{ $name }}}
  ports:
    - {name: client, port: 2379}
    - {name: peer, port: 2380}
    - {name: metrics, port: 2381}
---
# Clients use {{ $scheme }}://{{ $name }}:2379. It leads to any member that is ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {app: {{ $name }}}
spec:
  selector: {app: {{ $name }}}
  ports:
    - {name: client, port: 2379}
---
# Nodes are drained one after the other, so that a majority of the members stays.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  labels: {app: {{ $name }}}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: {{ $name }}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {app: {{ $name }}}
  annotations: {dolmen-chart: {{ quote $alias }}}
spec:
  serviceName: {{ $name }}-peers
  replicas: {{ .Values.replicas }}
  # All members start at once, because the first one is not ready before it has met another.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app: {{ $name }}}
  template:
    metadata:
      labels: {app: {{ $name }}}
    spec:
      # A member stops within 30 seconds.
      terminationGracePeriodSeconds: 45
      # Kubernetes would set variables for the services, and they would look like flags.
      enableServiceLinks: false
      serviceAccountName: {{ $account }}
      automountServiceAccountToken: {{ $rbac }}
      securityContext:
        {{- include "dolmen.podSecurity" . | nindent 8 }}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app: {{ $name }}}
      {{- with omit .Values.pod "securityContext" "serviceAccountName" }}
      {{- toYaml . | nindent 6 }}
      {{- end }}
      containers:
        - name: dolmen
          image: {{ .Values.image }}
          args:
            - --name=$(POD_NAME)
            - --data-dir=/var/lib/dolmen/{{ .Values.directory }}
            - --listen-client-urls={{ $scheme }}://0.0.0.0:2379
            - --advertise-client-urls={{ $scheme }}://$(POD_NAME).{{ $name }}-peers.$(POD_NAMESPACE).svc:2379
            - {{ $listen }}
            - --initial-advertise-peer-urls={{ $scheme }}://$(POD_NAME).{{ $name }}-peers:2380
            - --join={{ join "," $founders }}
            - --expect={{ len $founders }}
            # For probes and Prometheus, always without TLS.
            - --listen-metrics-urls=http://0.0.0.0:2381
            {{- if $hasKey }}
            - {{ $keyFlag }}
            {{- $hosts := list }}
            {{- range list $name (printf "%s-peers" $name) (printf "$(POD_NAME).%s-peers" $name) }}
            {{- $inNamespace := printf "%s.$(POD_NAMESPACE)" . }}
            {{- $hosts = concat $hosts (list . $inNamespace (printf "%s.svc" $inNamespace) (printf "%s.svc.cluster.local" $inNamespace)) }}
            {{- end }}
            - {{ printf "--cluster-key-hosts=%s" (get .Values.flags "cluster-key-hosts" | append $hosts | compact | join ",") | quote }}
            {{- else if $tls }}
            - --cert-file=/etc/dolmen/tls/tls.crt
            - --key-file=/etc/dolmen/tls/tls.key
            - --trusted-ca-file=/etc/dolmen/tls/ca.crt
            - --client-cert-auth
            - --peer-cert-file=/etc/dolmen/tls/tls.crt
            - --peer-key-file=/etc/dolmen/tls/tls.key
            - --peer-trusted-ca-file=/etc/dolmen/tls/ca.crt
            - --peer-client-cert-auth
            {{- if not (pick .Values.flags "peer-cert-allowed-cn" "peer-cert-allowed-hostname") }}
            # The certificates of clients and of other releases may be from the same authority, but lack this name.
            - --peer-cert-allowed-hostname={{ $name }}-0.{{ $name }}-peers.$(POD_NAMESPACE).svc
            {{- end }}
            # The address of a pod changes before DNS knows the new one.
            - --peer-skip-client-san-verification
            {{- else }}
            # Members join without a certificate. So do not let others reach port 2380.
            - --insecure
            {{- end }}
            {{- with .Values.backup.to }}
            - --backup-to={{ . }}
            {{- end }}
            {{- with .Values.prefixLimits }}
            {{- if hasKey $.Values.flags "prefix-limits" }}
            {{- fail "prefixLimits and flags.prefix-limits are both set; keep one of them" }}
            {{- end }}
            - {{ printf "--prefix-limits=%s" (join "," .) | quote }}
            {{- end }}
            {{- with $standby.of }}
            - {{ printf "--standby-of=%s" (join "," .) | quote }}
            {{- end }}
            {{- if $standby.caSecret }}
            - --standby-cacert=/etc/dolmen/standby-ca/ca.crt
            {{- end }}
            {{- if $standby.certSecret }}
            - --standby-cert=/etc/dolmen/standby-cert/tls.crt
            - --standby-key=/etc/dolmen/standby-cert/tls.key
            {{- end }}
            {{- if $point }}
            - --pod-restore-point={{ $point }}
            {{- end }}
            {{- if $isArchived }}
            - --pod-restore-from={{ $from }}
            {{- end }}
            {{- if $identity }}
            - --pod-restore-identity=/etc/dolmen/identity/key.txt
            {{- end }}
            {{- if $password }}
            - --pod-root-password-file=/etc/dolmen/root/{{ include "dolmen.passwordKey" . }}
            {{- end }}
            {{- range $flag, $value := $flags }}
            - {{ printf "--%s=%s" $flag (kindIs "string" $value | ternary $value (toJson $value)) | quote }}
            {{- end }}
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: POD_NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            # These are variables and not flags, so that an older image still starts.
            - name: DOLMEN_POD_UID
              valueFrom: {fieldRef: {fieldPath: metadata.uid}}
            {{- if $rbac }}
            - {name: DOLMEN_POD_RELEASE, value: {{ quote $name }}}
            {{- end }}
            {{- if .Values.backup.disabled }}
            {{- if .Values.backup.to }}
            {{- fail "backup.disabled contradicts backup.to; remove one of them" }}
            {{- end }}
            - {name: DOLMEN_NO_BACKUP, value: "true"}
            {{- end }}
            # With the record, pods run no second cluster, and restore no point a second time.
            {{- if not $exists }}
            - name: DOLMEN_INITIAL_CLUSTER_STATE
              valueFrom: {configMapKeyRef: {name: {{ $name }}-founded, key: DOLMEN_INITIAL_CLUSTER_STATE, optional: true}}
            {{- end }}
            - name: DOLMEN_POD_CLUSTER
              valueFrom: {configMapKeyRef: {name: {{ $name }}-founded, key: DOLMEN_POD_CLUSTER, optional: true}}
            - name: DOLMEN_POD_RESTORED
              valueFrom: {configMapKeyRef: {name: {{ $name }}-founded, key: DOLMEN_POD_RESTORED, optional: true}}
            {{- with $standby.userSecret }}
            - name: DOLMEN_STANDBY_USER
              valueFrom: {secretKeyRef: {name: {{ tpl . $ | quote }}, key: DOLMEN_STANDBY_USER}}
            {{- end }}
            {{- if $tls }}
            - {name: ETCDCTL_ENDPOINTS, value: "https://127.0.0.1:2379"}
            {{- include "dolmen.clientVariables" . | nindent 12 }}
            {{- end }}
            {{- with include "dolmen.loginVariables" . }}
            {{- . | nindent 12 }}
            {{- end }}
          {{- with .Values.backup.secret }}
          envFrom:
            - secretRef: {name: {{ tpl . $ }}}
          {{- end }}
          terminationMessagePolicy: FallbackToLogsOnError
          ports:
            - {name: client, containerPort: 2379}
            - {name: peer, containerPort: 2380}
            - {name: metrics, containerPort: 2381}
          # A member with much data may take an hour to start.
          startupProbe:
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 5
            failureThreshold: 720
          livenessProbe:
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 10
            timeoutSeconds: 10
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            periodSeconds: 5
            timeoutSeconds: 5
          resources:
            {{- toYaml .Values.resources | nindent 12 }}
          securityContext:
            {{- include "dolmen.containerSecurity" . | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/dolmen}
            {{- if $tls }}
            - {name: tls, mountPath: /etc/dolmen/tls, readOnly: true}
            {{- end }}
            {{- if $password }}
            - {name: root, mountPath: /etc/dolmen/root, readOnly: true}
            {{- end }}
            {{- if $identity }}
            - {name: identity, mountPath: /etc/dolmen/identity, readOnly: true}
            {{- end }}
            {{- if $standby.caSecret }}
            - {name: standby-ca, mountPath: /etc/dolmen/standby-ca, readOnly: true}
            {{- end }}
            {{- if $standby.certSecret }}
            - {name: standby-cert, mountPath: /etc/dolmen/standby-cert, readOnly: true}
            {{- end }}
      {{- if or $tls $password $identity $standby.caSecret $standby.certSecret }}
      volumes:
        {{- if $tls }}
        - {name: tls, secret: { {{- include "dolmen.tlsVolume" . }}}}
        {{- end }}
        {{- if $password }}
        - {name: root, secret: {secretName: {{ quote $password }}, defaultMode: 0440}}
        {{- end }}
        {{- if $identity }}
        # You can delete the secret after the restore.
        - {name: identity, secret: {secretName: {{ tpl $identity . }}, optional: true}}
        {{- end }}
        {{- with $standby.caSecret }}
        - {name: standby-ca, secret: {secretName: {{ tpl . $ | quote }}}}
        {{- end }}
        {{- with $standby.certSecret }}
        - {name: standby-cert, secret: {secretName: {{ tpl . $ | quote }}}}
        {{- end }}
      {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.class }}
        storageClassName: {{ . }}
        {{- end }}
        resources:
          requests: {storage: {{ .Values.storage.size }}}
