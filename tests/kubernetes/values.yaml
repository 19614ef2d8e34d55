# Sets what the defaults leave out, for the API server to validate.
image: {tag: '1.2', pullSecrets: [registry]}
nodes:
  replicas: 5
  storageClass: fast
  nodeSelector: {disk: nvme}
  nodeAffinity:
    requiredDuringSchedulingIgnoredDuringExecution:
      nodeSelectorTerms: [{matchExpressions: [{key: spot, operator: DoesNotExist}]}]
  tolerations: [{key: database, operator: Exists}]
stores: {replicas: 3, storage: 1Ti}
service: {type: LoadBalancer, annotations: {team: a}}
networkPolicy: {enabled: true, from: [{podSelector: {matchLabels: {app: shop}}}, {ipBlock: {cidr: 192.0.2.0/24}}]}
tls:
  source: cert-manager
  issuerRef: {kind: ClusterIssuer, name: vault}
  duration: 8760h
  extraDnsNames: ['*.etcd.example.com']
  caSecret: trust
zones: {source: pod, required: true}
antiAffinity: soft
backup: {url: 's3://bucket/path', credentialsSecret: s3, keySecret: key}
monitoring: {serviceMonitor: true, labels: {release: prometheus}}
config:
  scheduler: {max-store-down-time: 30m}
  server: {labels: {disk: nvme}}
  storage: {heal-corruption: false, disk-reserve-size: 2GiB}
listenHost: '[::]'
priorityClassName: database
podLabels: {team: a}
podAnnotations: {team: a}
serviceAccountAnnotations: {team: a}
extraEnv: [{name: SSL_CERT_FILE, value: /trust/ca.crt}]
extraVolumes: [{name: trust, secret: {secretName: trust}}]
extraVolumeMounts: [{name: trust, mountPath: /trust}]
