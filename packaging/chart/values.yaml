image:
  # A released chart names the image of its release. In a clone, set this to your own (packaging/README.md).
  repository: ''
  # Default: the chart's appVersion.
  tag: ''
  pullPolicy: IfNotPresent
  # Names of Secrets.
  pullSecrets: []

# Each of these pods is a scheduler and a store.
nodes:
  # 3 survive the loss of one. 1 is for trials. To add capacity, add stores instead.
  replicas: 3
  # Kubernetes does not let an upgrade change these two. An empty class is the default class.
  storage: 100Gi
  storageClass: ''
  # A store sizes its caches from the memory limit.
  resources:
    requests: {cpu: '1', memory: 4Gi}
    limits: {memory: 4Gi}
  nodeSelector: {}
  # A pod's affinity.nodeAffinity. To keep pods apart, see antiAffinity and zones.
  nodeAffinity: {}
  tolerations: []

# Further stores. Drain one before you lower the count.
stores:
  replicas: 0
  storage: 100Gi
  storageClass: ''
  resources:
    requests: {cpu: '1', memory: 4Gi}
    limits: {memory: 4Gi}
  nodeSelector: {}
  nodeAffinity: {}
  tolerations: []

# The Service for clients, with the scheduler's port and the etcd port.
service:
  # NodePort and LoadBalancer let etcd and HTTP clients connect from outside Kubernetes.
  type: ClusterIP
  annotations: {}

networkPolicy:
  # Accepts connections only from this release's pods and from the peers below. Outgoing ones are not restricted.
  enabled: false
  # Your applications and Prometheus, such as [{podSelector: {matchLabels: {app: shop}}}].
  from: []

# NAME is the name of the release, followed by -skerry unless it has that word.
tls:
  # secret:       one Secret with the files of `skerry cert create`.
  # cert-manager: cert-manager issues and renews the Secrets NAME-node-tls, NAME-admin-tls, NAME-client-tls and
  #               NAME-metrics-tls.
  # tls-secrets:  you provide those four, each with tls.crt, tls.key and ca.crt.
  # insecure:     no TLS. Every pod of the Kubernetes cluster can read and destroy all data.
  source: secret
  # For `secret`. Default: NAME-certs.
  secret: ''
  # For `cert-manager`, such as {kind: ClusterIssuer, name: vault}. Default: an authority for this release alone.
  # Any certificate of this issuer with the name skerry-node or skerry-admin controls the cluster.
  issuerRef: {}
  # For `cert-manager`: how long certificates last, in hours. They are renewed after half of that time.
  duration: 2160h
  # For `cert-manager`: more names for the servers' certificate, such as that of a load balancer.
  extraDnsNames: []
  # A Secret whose ca.crt is trusted instead of that beside the certificates.
  caSecret: ''

zones:
  # Where a store finds its label `zone`.
  # node: it reads topology.kubernetes.io/zone of its node. The chart adds a ClusterRole that may get nodes.
  # pod:  that label of the pod, which Kubernetes sets if the feature PodTopologyLabelsAdmission is on.
  # none: it has no such label.
  source: node
  # true demands three zones, and never puts two replicas of a region in one. false spreads as far as it can.
  required: false

# hard: no two pods of a StatefulSet share a machine. soft: they may, as they must in kind or minikube.
antiAffinity: hard

backup:
  # Such as s3://BUCKET/PATH. Each install and upgrade sets the schedule. If empty, it leaves the schedule as it is.
  url: ''
  every: 1h
  keep: 7d
  # A Secret with variables such as AWS_ACCESS_KEY_ID. It is read when a pod starts.
  credentialsSecret: ''
  # A Secret with the file backup.key, of `skerry ctl backup keygen`. Encrypts the backups.
  keySecret: ''

# For the Prometheus operator.
monitoring:
  serviceMonitor: false
  interval: 15s
  # The output of `skerry monitoring alerts`, by --set-file. Makes a PrometheusRule.
  rules: ''
  # The labels by which your Prometheus selects both objects.
  labels: {}

# Skerry's configuration file, by section (docs/reference/configuration.md). A change restarts the pods.
config:
  scheduler:
    location-labels: [zone, host]

# Lets a drain evict one pod at a time, of nodes and stores together.
podDisruptionBudget: true
# A pod that is told to stop goes on serving while a region needs it or another restarts, until 30 seconds before this time.
terminationGracePeriodSeconds: 1800

clusterDomain: cluster.local
# '[::]' if pods have IPv6 addresses.
listenHost: 0.0.0.0
priorityClassName: ''
podLabels: {}
podAnnotations: {}
serviceAccountAnnotations: {}
extraEnv: []
extraVolumes: []
extraVolumeMounts: []
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65534
  runAsGroup: 65534
  fsGroup: 65534
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
