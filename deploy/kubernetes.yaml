# Written by make docs from deploy/helm/dolmen. docs/kubernetes-gitops.md says how to use it.

# Nodes are drained one after the other, so that a majority of the members stays.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: dolmen
  labels: {app: dolmen}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: dolmen}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: dolmen-member
  labels: {app: dolmen}
---
# Members record in dolmen-founded that the cluster exists. They make dolmen-peers its owner, for which they need "get" and "delete".
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: dolmen-member
  labels: {app: dolmen}
rules:
  - {apiGroups: [""], resources: [configmaps], resourceNames: [dolmen-founded], verbs: [create, patch, delete]}
  - {apiGroups: [""], resources: [services], resourceNames: [dolmen-peers], verbs: [get]}
  # A pod that stops looks up whether the release is being scaled down.
  - {apiGroups: [apps], resources: [statefulsets/scale], resourceNames: [dolmen], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: dolmen-member
  labels: {app: dolmen}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: dolmen-member}
subjects: [{kind: ServiceAccount, name: dolmen-member}]
---
# The members' names: dolmen-0.dolmen-peers and so on. DNS has them before a member is ready, because members need each other to become ready.
apiVersion: v1
kind: Service
metadata:
  name: dolmen-peers
  labels: {app: dolmen}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: dolmen}
  ports:
    - {name: client, port: 2379}
    - {name: peer, port: 2380}
    - {name: metrics, port: 2381}
---
# Clients use http://dolmen:2379. It leads to any member that is ready.
apiVersion: v1
kind: Service
metadata:
  name: dolmen
  labels: {app: dolmen}
spec:
  selector: {app: dolmen}
  ports:
    - {name: client, port: 2379}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: dolmen
  labels: {app: dolmen}
  annotations: {dolmen-chart: "."}
spec:
  serviceName: dolmen-peers
  replicas: 3
  # All members start at once, because the first one is not ready before it has met another.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app: dolmen}
  template:
    metadata:
      labels: {app: dolmen}
    spec:
      # A member stops within 30 seconds.
      terminationGracePeriodSeconds: 45
      # Kubernetes would set variables for the services, and they would look like flags.
      enableServiceLinks: false
      serviceAccountName: dolmen-member
      automountServiceAccountToken: true
      securityContext:
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        runAsGroup: 65532
        runAsNonRoot: true
        runAsUser: 65532
        seccompProfile:
          type: RuntimeDefault
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app: dolmen}
      containers:
        - name: dolmen
          image: dolmen
          args:
            - --name=$(POD_NAME)
            - --data-dir=/var/lib/dolmen/data
            - --listen-client-urls=http://0.0.0.0:2379
            - --advertise-client-urls=http://$(POD_NAME).dolmen-peers.$(POD_NAMESPACE).svc:2379
            - --listen-peer-urls=http://0.0.0.0:2380
            - --initial-advertise-peer-urls=http://$(POD_NAME).dolmen-peers:2380
            - --join=http://dolmen-0.dolmen-peers:2380,http://dolmen-1.dolmen-peers:2380,http://dolmen-2.dolmen-peers:2380
            - --expect=3
            # For probes and Prometheus, always without TLS.
            - --listen-metrics-urls=http://0.0.0.0:2381
            # Members join without a certificate. So do not let others reach port 2380.
            - --insecure
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: POD_NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            # These are variables and not flags, so that an older image still starts.
            - name: DOLMEN_POD_UID
              valueFrom: {fieldRef: {fieldPath: metadata.uid}}
            - {name: DOLMEN_POD_RELEASE, value: "dolmen"}
            # With the record, pods run no second cluster, and restore no point a second time.
            - name: DOLMEN_INITIAL_CLUSTER_STATE
              valueFrom: {configMapKeyRef: {name: dolmen-founded, key: DOLMEN_INITIAL_CLUSTER_STATE, optional: true}}
            - name: DOLMEN_POD_CLUSTER
              valueFrom: {configMapKeyRef: {name: dolmen-founded, key: DOLMEN_POD_CLUSTER, optional: true}}
            - name: DOLMEN_POD_RESTORED
              valueFrom: {configMapKeyRef: {name: dolmen-founded, key: DOLMEN_POD_RESTORED, optional: true}}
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
            limits:
              memory: 4Gi
            requests:
              cpu: "1"
              memory: 2Gi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/dolmen}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 20Gi}
