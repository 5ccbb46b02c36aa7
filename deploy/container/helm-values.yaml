# Values for the NATS Helm chart: three servers with JetStream, each with a volume. See deploy/docs/kubernetes.md.
#
#   helm install nats nats/nats --version 2.14.2 -f deploy/container/helm-values.yaml

# The only values that Levee needs. Name the image that you built with `--target nats-server` and pushed.
container:
  image:
    registry: registry.example.com
    repository: levee
    tag: nats-server

config:
  cluster:
    enabled: true
    replicas: 3
  jetstream:
    enabled: true
    # The chart disables memory streams by default.
    memoryStore:
      enabled: true
      maxSize: 1Gi

# One server per machine, so that the loss of a machine leaves a quorum.
podTemplate:
  topologySpreadConstraints:
    kubernetes.io/hostname:
      maxSkew: 1
      whenUnsatisfiable: DoNotSchedule
