# Values for the NATS Helm chart: three servers with JetStream, each with a volume. See deploy/docs/operate/kubernetes.md.
#
#   kubectl create secret generic nats-cluster --from-literal=password="$(openssl rand -hex 16)"
#   helm install nats nats/nats --version 2.14.2 -f deploy/container/helm-values.yaml

container:
  # Name the image that you built with `--target nats-server` and pushed.
  image:
    registry: registry.example.com
    repository: levee
    tag: nats-server
  env:
    CLUSTER_PASSWORD:
      valueFrom: { secretKeyRef: { name: nats-cluster, key: password } }
    # The server parses a variable's value, and would take a password that begins with a digit for a number.
    CLUSTER_PASSWORD_QUOTED: '"$(CLUSTER_PASSWORD)"'
  merge:
    # Lame duck mode refuses new clients, so it begins only when the Service has had time to stop sending them here.
    lifecycle:
      preStop:
        exec:
          command: [sh, -c, sleep 3 && nats-server -sl=ldm=/var/run/nats/nats.pid]
    # The chart's probes keep a server that is ready out of the Service for 10 to 20 s. These allow the same 15 minutes for a start.
    startupProbe: { initialDelaySeconds: 1, periodSeconds: 2, failureThreshold: 450 }
    readinessProbe: { initialDelaySeconds: 1 }

config:
  cluster:
    enabled: true
    replicas: 3
    # Without a password, any pod could join the cluster and read every stream.
    merge:
      authorization: { user: node, password: << $CLUSTER_PASSWORD_QUOTED >> }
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
