image:
  # Push the image of `make dist` to your registry, and name it here.
  repository: localhost/star
  # "" means the chart's version.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# The number of servers. Before you lower it, drain the servers with the highest numbers.
servers: 3

# Sections of config.toml. The chart sets the servers, the addresses and the directories.
config:
  cluster:
    # The name cannot change later. Nor can `stars`: a new cluster gets 64 unless you set it, and an existing one keeps its number.
    name: star
    # A new value takes effect when the last server has restarted with it.
    replicas: 3

keys:
  # With false, every pod that reaches a server can read and change all objects.
  enabled: true
  # An existing Secret with the files of `star keys init`.
  secretName: star-keys
  # Pods start only if the Secret has all of these. With your own CA, list server.crt and server.key instead of ca.key.
  files: [cluster.secret, server-name, ca.crt, ca.key]

zones:
  # The label by which the servers are spread. A server's zone is the value of this label on its pod.
  label: topology.kubernetes.io/zone
  # Whether a pod waits if the spread would be uneven. Nodes without the label then get no server.
  required: false

# Set it to false only for tests, on fewer nodes than servers.
oneServerPerNode: true

# Each server's volume. Kubernetes rejects later changes of these values.
storage:
  size: 20Gi
  # "" means the default class.
  className: ""

# The size of /dev/shm, which holds a server's store. It counts towards the memory limit.
sharedMemory: 1Gi

# There is no CPU limit, because a throttled server can lose its lease.
resources:
  requests: {cpu: 500m, memory: 2Gi}
  limits: {memory: 3Gi}

s3:
  enabled: false
  replicas: 2
  # An existing Secret with an admin key, as `accessKey` and `secretKey`. Required if keys.enabled is false.
  secretName: ""
  # An existing Secret of the type kubernetes.io/tls, for HTTPS.
  tlsSecretName: ""
  # Whether to serve plain HTTP without that Secret. Objects and temporary keys then cross the pods' network unencrypted.
  allowPlainHttp: false
  # Further flags of `star s3`, such as [--bucket, models].
  args: []
  serviceType: ClusterIP
  resources:
    requests: {cpu: 250m, memory: 256Mi}

# A Job that runs `star apply` after each install and upgrade.
apply:
  # The TOML text that describes buckets and keys, as from `--set-file apply.file=site.toml`. Without it, there is no Job.
  file: ""
  # Existing Secrets, whose entries become variables for `secret_env`. A new key needs one: the Job cannot keep a generated key.
  secretNames: []
  # Whether to remove the settings, keys and empty buckets that the file omits.
  prune: false
  resources:
    requests: {cpu: 100m, memory: 64Mi}

# CronJobs for a backup repository. Schedules are in the time zone of the control plane.
backup:
  enabled: false
  # The repository: an S3 URL such as https://HOST/BUCKET/PREFIX, or else an existing PersistentVolumeClaim.
  url: ""
  claimName: ""
  # An existing Secret with variables: STAR_REPO_PASSPHRASE, and for S3 AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and optionally AWS_REGION.
  secretName: ""
  # An existing ConfigMap with ca.crt. HTTPS needs it, because the image has no CA certificates.
  caConfigMap: ""
  # The backup, followed by a quick verification.
  schedule: "0 4 * * *"
  # A job is stopped after this time, and the next backup resumes it. The full verification gets seven times as long.
  deadlineHours: 23
  # The verification that reads all data.
  verifySchedule: "0 12 * * 0"
  prune:
    # Set it to false for a key that may not delete.
    enabled: true
    # A prune fails while a backup runs, so it comes before the next one.
    schedule: "0 0 * * *"
    keep: {last: 0, daily: 7, weekly: 4, monthly: 6}
  resources:
    requests: {cpu: 250m, memory: 256Mi}

# Needs the Prometheus Operator.
podMonitor:
  enabled: false
  interval: 15s
  labels: {}

clusterDomain: cluster.local
# The address that pods bind. Use "::" if they have only IPv6.
listen: 0.0.0.0

# These apply to servers, gateways and jobs.
nodeSelector: {}
tolerations: []
podAnnotations: {}
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
