# See docs/kubernetes.md for the procedures. values.schema.json refuses other keys and types.

# Required. Build the image from deploy/Dockerfile and push it to your registry.
# Write REPOSITORY:TAG, or a map with `repository` and `tag`. The map also accepts `registry`, `digest` and `pullPolicy`.
image:
imagePullSecrets: []

# Number of nodes: 1, 3 or 5. Run `berth cluster remove` for the last pods before you lower it.
replicas: 3
# Never runs two nodes on one host. A pod stays pending if no other host is free. Recommended for production.
distinctHosts: false
clusterDomain: cluster.local
# The address on which the nodes and the gateway listen: "0.0.0.0" for IPv4, or "::" for IPv6 and IPv4.
listenHost: "0.0.0.0"

# Set `tls.issuer`, `tls.secret` or `insecure`.
tls:
  # A cert-manager issuer that provides ca.crt. Use it only for this cluster: it can issue a node's certificate.
  issuer: ""
  issuerKind: Issuer
  # An existing Secret with the nodes' ca.crt, tls.crt and tls.key.
  secret: ""
# Allows plain connections, and gives callers without credentials full access.
insecure: false

# The role file (docs/security.md). It is used only with TLS. A change needs no restart.
access: |
  [[callers]]
  name = "admin"
  is = ["cert:CN=admin"]
  roles = ["admin"]

  [[callers]]
  name = "gateway"
  is = ["cert:CN=gateway"]
  roles = ["report"]

# Node settings in the format of deploy/berth.toml. The chart sets the addresses, the paths and [backup].
# A change restarts the nodes, unless it is only in `hub_credentials`.
# This text goes into a ConfigMap, so refer to keys as file:/etc/berth/secrets/KEY.
# Without `allowed_credentials`, scopes may use Azure identities and what `secret`, `env` and `volumeMounts` provide.
config: ""
# An existing Secret with hub, DPS, storage and hook keys. It is mounted at /etc/berth/secrets.
secret: ""
# Client ID of an Azure workload identity. It enables the credential "workload-identity".
workloadIdentity: ""
# Host names that plain HTTP requests without a token may use, in addition to the names of the client Service.
httpHosts: []

storage:
  # Kubernetes does not allow changes to these after the installation.
  size: 10Gi
  class: ""

# Scheduled backups (docs/recovery.md). Set `to` or `claim`.
backup:
  # az://ACCOUNT/CONTAINER/PATH
  to: ""
  # For `to`: workload-identity, or file:/etc/berth/secrets/KEY with a connection string.
  credential: workload-identity
  # An existing ReadWriteMany claim. It is mounted at /var/backups/berth.
  claim: ""
  every: 24h
  keep: 30d
  # Public keys from `berth backup keygen`.
  recipients: []

service:
  type: ClusterIP
  annotations: {}

networkPolicy:
  enabled: true
  # NetworkPolicy peers that may use the client port, in addition to this release's pods.
  # The default is every source, or only this namespace with `insecure`.
  clients: []

# The allocation hook (docs/placement.md). It also needs `hook_secret` in `config`.
hook:
  enabled: false
  # An existing Secret with a publicly trusted tls.crt and tls.key. Without it, the hook uses the nodes' certificate.
  tlsSecret: ""
  service:
    type: LoadBalancer
    annotations: {}

# Do not set a CPU limit. Throttling can pause a node for longer than an election timeout.
resources:
  requests: { cpu: 500m, memory: 1Gi }
env: []
podAnnotations: {}
nodeSelector: {}
tolerations: []
affinity: {}
# Additional volumes, such as one from the Key Vault CSI driver.
volumes: []
volumeMounts: []

gateway:
  enabled: false
  replicas: 2
  # Host names in the apps' connection strings, in addition to the names of the gateway's Service.
  hosts: []
  # Gateway settings in the format of deploy/gateway.toml: at least one policy, and the hub credentials.
  # With [placement], give the gateway the role `operator` in `access`.
  config: ""
  # An existing Secret with the tls.crt and tls.key that apps see. The default is a certificate from `tls.issuer`.
  tlsSecret: ""
  # An existing Secret with ca.crt, tls.crt and tls.key for calls to the nodes. The default is from `tls.issuer`.
  clientSecret: ""
  service:
    type: ClusterIP
    annotations: {}
  # The remaining values work as they do for the nodes.
  secret: ""
  workloadIdentity: ""
  resources:
    requests: { cpu: 250m, memory: 256Mi }
  env: []
  podAnnotations: {}
  nodeSelector: {}
  tolerations: []
  affinity: {}
  volumes: []
  volumeMounts: []

monitoring:
  # A PodMonitor and a PrometheusRule, for the Prometheus Operator. The rules cover all Berth clusters,
  # so enable them in only one release.
  podMonitor: false
  rules: false
  # A ConfigMap for Grafana's dashboard sidecar.
  dashboard: false
  # Labels that your Prometheus selects.
  labels: {}
  # Value of the `cluster` label. The default is NAMESPACE/NAME.
  cluster: ""

# Stops all nodes, for `berth restore` and `berth recover`. Afterwards, nodes never form a new, empty cluster.
maintenance:
  enabled: false
  # Arguments of `berth`. If set, a Job runs them on the volume of the pod with this ordinal.
  args: []
  ordinal: 0
