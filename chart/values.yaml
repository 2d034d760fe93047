# See docs/howto/kubernetes.md, and the folder examples.

image:
  repository: ""  # required: the image that you built from the Containerfile
  tag: ""  # default: the chart's appVersion
  pullPolicy: IfNotPresent
  pullSecrets: []  # names

# The tables of threefold.toml (docs/reference/configuration.md). Required: system.name, system.dsn, keys.master, and
# three entries in store. Write a secret as {secretName: NAME, key: KEY}. A certificate, such as ca_file, is written the
# same way, or as {configMapName: NAME, key: KEY}.
settings: {}

# The certificate that sslmode=verify-full trusts, written like ca_file.
databaseCa: {}

# The DRaaS servers. With enabled: false, the release has no settings and no jobs, and only runs the storage server.
protect:
  enabled: true
  replicas: 2
  spread: required  # one server on each node; "preferred" also starts them on a single node
  resources:  # a limit needs room for a snapshot, which the leader takes for settings.snapshot.max_replay
    requests: {cpu: 250m, memory: 384Mi}
  # With settings.catch_up.token, each server has a Service for Patroni's hook: NAME-catch-up-0, NAME-catch-up-1.
  catchUpService:
    type: ClusterIP
    port: 8096
    annotations: {}

# The guard runs if settings.system.max_wait is a duration. It lets commits go on, unprotected, after that time.
guard:
  size: 1Gi  # for what it must know after a restart
  storageClass: ""
  resources:
    requests: {cpu: 50m, memory: 192Mi}

# Without a schedule, a job starts in the same hours as its systemd timer, at a time that follows from system.name.
# "retries" counts the repetitions of a failed run. Enable the jobs of a system in one release only.
jobs:
  timeZone: ""  # default: that of the cluster's controller manager
  snapshot:
    enabled: true
    schedule: ""
    retries: 10
    resources:
      requests: {cpu: 250m, memory: 512Mi}
  prune:
    enabled: true
    schedule: ""
    retries: 6
    resources:
      requests: {cpu: 100m, memory: 256Mi}
  scrub:
    enabled: true
    schedule: ""
    retries: 2
    resources:
      requests: {cpu: 100m, memory: 256Mi}
  drill:
    enabled: true
    schedule: ""
    retries: 0  # the command decides when a failed drill is repeated
    resources:
      requests: {cpu: 500m, memory: 1Gi}
    workVolume: {}  # a volume's source with room for a copy of the database; default: emptyDir

# It listens on the pod's loopback address, for `kubectl port-forward`. With settings.console.public_url, and its
# tls_certificate or behind_proxy, it has the Service NAME-console.
console:
  enabled: false
  size: 20Gi  # for its links and jobs, and for the copies of the database
  storageClass: ""
  service:
    type: ClusterIP
    port: 8085
    annotations: {}
  resources:
    requests: {cpu: 100m, memory: 512Mi}

# One of the three stores. Install it in another cluster than the database and the other stores.
storage:
  enabled: false
  credentialsSecret: ""  # required; its keys are access-key-id and secret-access-key
  tlsSecret: ""  # a Secret of the type kubernetes.io/tls; required unless allowHttp is true
  allowHttp: false
  createBucket: ""  # for the first installation only: an emptied disk must not look new
  size: 100Gi
  storageClass: ""
  service:
    type: ClusterIP
    port: 9101
    annotations: {}
  resources:
    requests: {cpu: 250m, memory: 512Mi}

# The Service NAME-metrics lists all servers. These two objects need the Prometheus Operator.
metrics:
  podMonitor: false
  rules: ""  # the output of `threefold alerts rules`, given with --set-file
  labels: {}  # by which your Prometheus selects both

# For all pods. protect, guard, console, storage and each job can have their own nodeSelector, tolerations
# and priorityClassName.
nodeSelector: {}
tolerations: []
priorityClassName: ""
serviceAccountName: ""  # for stores that use the cloud's workload identity
podLabels: {}
podAnnotations: {}
env: []
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
