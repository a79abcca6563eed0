# The defaults start three nodes anywhere in the Kubernetes cluster. ../values has examples for one zone, three zones
# and several regions, and docs/guides/deploy-kubernetes.md explains how to use them.

image:
  # No image is published. `make image` builds flotilla:local.
  repository: flotilla
  tag: local
  pullPolicy: IfNotPresent
  pullSecrets: []

# A node's locality is region=REGION,dc=ZONE.
region: default

# Each zone has its own StatefulSet. Never rename a zone, and decommission nodes before you lower `nodes`.
#   name:          the zone's value of the node label topology.kubernetes.io/zone
#   nodes:         the number of Flotilla nodes
#   nodeSelector:  optional; selects the zone's Kubernetes nodes instead of that label
#   storageClass:  optional; overrides storage.class
zones:
  - name: default
    nodes: 3
    nodeSelector: {}

# The DNS domain of the Kubernetes cluster.
clusterDomain: cluster.local

# Nodes advertise POD.ADVERTISE_DOMAIN. The default is the domain of the headless Service, which resolves only inside
# this Kubernetes cluster.
advertiseDomain: ""

# Peer addresses (host:26258) of nodes in other releases that belong to the same Flotilla cluster.
join: []

init:
  # Runs `flotilla init` in a Job. If several releases form one Flotilla cluster, enable this in only one of them.
  enabled: true
  # The initial cluster settings, such as `gc.ttl: 25h`. They have no effect on an existing cluster.
  settings: {}

# Kubernetes does not allow these to change after the installation.
storage:
  size: 100Gi
  # Empty selects the default storage class. It must provide a block device, not a network file system.
  class: ""

nodes:
  # Both the request and the limit. A node sizes its caches and buffers from it.
  memory: 4Gi
  # Only a request. A CPU limit would throttle the node and delay its heartbeats.
  cpu: 2
  # `required` never puts two nodes on one machine. `preferred` does so if there are too few machines.
  antiAffinity: preferred
  # Further options of `flotilla start`, such as --log-format=json.
  args: []
  env: []
  # A Secret whose keys, such as AWS_ACCESS_KEY_ID, become environment variables, for backups to S3 or Azure.
  backupSecret: ""
  # A ReadWriteMany PersistentVolumeClaim that every node mounts at /backups.
  backupClaim: ""
  # A Secret whose keys every node has as files in /etc/flotilla-backup, for `flotilla backup --key-file`.
  backupKeySecret: ""
  tolerations: []
  priorityClassName: ""
  podAnnotations: {}
  podLabels: {}
  # For the headless Service, which gives each node its DNS name.
  serviceAnnotations: {}

# How long a stopping node or gateway serves its SQL sessions while it rejects new ones. Set it above the maximum
# lifetime of a connection in the clients' pools. It is added to the grace period of the pods.
drainConnectionWaitSeconds: 0

etcd:
  # The keyspaces that nodes and gateways serve with etcd's API, and the port of each. `default: null` closes that port.
  keyspaces:
    default: 2379

# The Service through which clients in this Kubernetes cluster reach the nodes, on 26257 (gRPC), 5432 (SQL) and the
# ports of etcd.keyspaces.
service:
  annotations: {}

# Gateways hold no data. Use them for many clients, and for clients that cannot reach the pods.
gateways:
  replicas: 0
  memory: 1Gi
  cpu: 1
  # The address at which clients reach the gateways. The default is their Service.
  advertise: ""
  # Further options of `flotilla gateway`.
  args: []
  env: []
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""
  podAnnotations: {}
  podLabels: {}
  # Has the ports 26257 (gRPC), 5432 (SQL) and those of etcd.keyspaces.
  service:
    type: ClusterIP
    annotations: {}

tls:
  # generated:     The chart creates the CAs and all certificates. This needs access to the cluster while the chart is
  #                rendered, so it does not work with `helm template` or Argo CD.
  # existing:      You create the ConfigMap and the Secrets below.
  # cert-manager:  cert-manager issues the Secrets, and you create the ConfigMap.
  # insecure:      No encryption and no authentication, for trials.
  mode: generated
  # The ConfigMap with the CA bundles ca.crt and client-ca.crt. The default is NAME-ca.
  caConfigMap: ""
  # The kubernetes.io/tls Secret of the nodes and gateways. The default is NAME-node.
  nodeSecret: ""
  # A user's kubernetes.io/tls Secret is named PREFIX-USER. The default is NAME-client.
  clientSecretPrefix: ""

  # The remaining values apply to the modes `generated` and `cert-manager`.

  # Users that get a client certificate, besides root and metrics. Create the users with `flotilla user create`.
  users: []
  # Further DNS names for the node certificate, such as that of a load balancer. In the mode `insecure`, further names
  # under which the HTTP port responds.
  extraNames: []
  lifetimeDays: 365
  generated:
    # Increase this to reissue the node and client certificates.
    serial: 1
    # The names of the trusted generations of CAs. The first one signs.
    authorities: [initial]
    authorityLifetimeDays: 3650
  certManager:
    # Two issuers with different CAs. Neither may issue certificates to anything outside this Flotilla cluster.
    nodeIssuer: {}
    clientIssuer: {}

# The temporary pods with root's certificate in which ../cli and ../rolling-restart run the command-line client. The
# init Job and the pod NAME-ready are scheduled like them.
cli:
  # A temporary pod ends after this time, even if its command is still running or its script was killed.
  lifetimeSeconds: 7200
  # Also keeps such a pod running, for `kubectl exec deploy/NAME-cli -- flotilla ...`.
  enabled: false
  nodeSelector: {}
  tolerations: []

# Runs flotilla-bench as root in a Job, once for each installation or upgrade in which this is enabled. It connects to
# the gateways if there are any. Its workloads overwrite keys, so use it before the cluster holds real data.
bench:
  enabled: false
  args: [kv, --load, --duration=60s]
  memory: 512Mi
  cpu: 1
  nodeSelector: {}
  tolerations: []

# Limits incoming connections to the pods of this release and the following NetworkPolicy peers.
networkPolicy:
  enabled: false
  # May connect to the client ports: 26257 for gRPC, 5432 for SQL, and those of etcd.keyspaces.
  clients: []
  # May connect to the peer port, 26258: the nodes and gateways of other releases.
  peers: []
  # May connect to the HTTP port, 26280.
  monitoring: []

monitoring:
  # The base URL of a collector that receives traces with OTLP over HTTP, such as http://otel-collector:4318.
  otlpEndpoint: ""
  # The fraction of the requests without a traceparent that are traced.
  traceRatio: 0
  # Creates a PodMonitor for the Prometheus Operator.
  podMonitor: false
  # Creates a PrometheusRule. Use --set-file monitoring.rules=deploy/monitoring/alerts.yml.
  rules: ""
  # The labels by which your Prometheus selects these objects.
  labels: {}
