# An image from deploy/Dockerfile, in a registry that the nodes reach. It must have the same version as this chart.
image: dolmen

# The name of the objects, which must not change later. It is fullnameOverride, or RELEASE-nameOverride, or else the release's name.
# Inside another chart that sets "enabled", it is RELEASE-ALIAS. Names of secrets below may be templates, such as "{{ .Release.Name }}-root".
nameOverride: ""
fullnameOverride: ""

# The number of members: 1, 3, 5 or 7.
replicas: 3

# Further flags of the members, such as auto-compaction-mode: size. See docs/configuration.md.
flags: {}

# Limits by key prefix, such as ["/*/=512MiB:500/s"]. A change restarts the members. See docs/client-limits.md#limits-by-prefix.
prefixLimits: []

# See docs/production.md. The memory is for ten million keys.
resources:
  requests: {cpu: "1", memory: 2Gi}
  limits: {memory: 4Gi}

# The volume of each member, for the default quota of 2 GiB. These values cannot change later.
storage:
  size: 20Gi
  class: ""

# TLS between members and for clients, which then need a certificate. It cannot be switched on or off later.
tls:
  # A secret with cluster.key, from "dolmen certs create". The members issue their own certificates with it.
  keySecret: ""
  # For your own CA instead: a secret with tls.crt, tls.key and ca.crt. See docs/kubernetes.md#tls for the names in the certificate.
  secret: ""
  # An issuer of cert-manager that creates the certificate.
  issuer: ""
  issuerKind: Issuer

# The continuous backup, see docs/backup.md.
backup:
  # Such as s3://bucket/prod.
  to: ""
  # Set this to true when you remove backup.to. Otherwise the members report that their backup has ended.
  disabled: false
  # A secret with AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY. With IRSA or Pod Identity, set pod.serviceAccountName and
  # flags.backup-s3-credentials=instance instead.
  secret: ""

# A restore of all members, see docs/kubernetes-restore.md. It happens once, so these values can stay unless rbac is false.
restore:
  # The point ID that "dolmen backup verify" prints for a backup, or "dolmen snapshot verify" for a file.
  point: ""
  # The backup, if it is not backup.to. It needs the same credentials. A snapshot file is uploaded instead.
  from: ""
  # For an encrypted backup: a secret with the key file as key.txt.
  identitySecret: ""

# A second site, see docs/kubernetes-standby.md. On the primary, set only the secrets. It needs them to follow the other site after a switchover.
# If the primary requires client certificates or has users, set tls too. Otherwise the standby fetches no copy.
standby:
  # Client addresses of the primary, such as ["https://a1:2379", "https://a2:2379"]. A new release becomes its read-only standby.
  of: []
  # A secret with DOLMEN_STANDBY_USER=root:password, for a user of the other site.
  userSecret: ""
  # A secret with ca.crt, and one with tls.crt and tls.key, for the other site. The default of both is what tls names.
  caSecret: ""
  certSecret: ""

# Metrics, alerts and the dashboard, for the operator of Prometheus and for Grafana.
monitoring:
  enabled: false
  # Labels by which your Prometheus selects its objects.
  labels: {}

# Turns authentication on before the members serve clients. The user root gets this password, unless it exists.
# A standby has the users of its primary, so set this only if the primary has authentication.
rootPassword:
  secret: ""
  # The key in that secret. Its value must not end with a line break.
  key: password

# Users and roles, which a job applies after each installation and upgrade. They take effect with rootPassword. See docs/teams.md.
auth:
  # The content of the file for "dolmen auth apply", as from --set-file auth.file=access.yaml.
  file: ""
  # A secret with the variables that the file names in password-env.
  secret: ""
  # Also removes the users, roles and permissions that the file lacks.
  prune: false

# Allows rootPassword without tls. The peer port needs no login, so every pod that reaches it can then read and change all data.
acceptOpenPeers: false

# A secret with ETCDCTL_USER=root:password. While authentication is on, auth.file and reducing replicas need this, rootPassword or tls.keySecret.
userSecret: ""

# A role with which members record that the cluster exists, and notice a scale-down. Without it, see docs/kubernetes-gitops.md#the-record.
rbac: true

# These fields of the pods: imagePullSecrets, initContainers, nodeSelector, priorityClassName, securityContext,
# serviceAccountName, tolerations and topologySpreadConstraints. A securityContext takes the place of the
# user and the groups 65532; on OpenShift, give securityContext: {runAsNonRoot: true}.
pod: {}

# The directory of the data on the volume. If your release has another one, such as "restored", keep that: "data" then has older data.
directory: data
