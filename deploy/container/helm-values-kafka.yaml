# Adds Kafka's protocol to helm-values.yaml, with a listener for pods and one for clients outside the cluster.
#
#   helm install nats nats/nats --version 2.14.2 -f deploy/container/helm-values.yaml -f deploy/container/helm-values-kafka.yaml
#
# Pods bootstrap from nats-kafka:9092. Clients outside need a certificate from the authority in the secret `kafka-tls`, which has
# the keys tls.crt, tls.key and ca.crt. Point nats-0.kafka.example.com and so on at the load balancers below.

config:
  merge:
    levee:
      kafka:
        listen: 0.0.0.0:9092
        advertise: << $KAFKA_INNER >>
        listeners:
          outer:
            listen: 0.0.0.0:9094
            advertise: << $KAFKA_OUTER >>
            tls:
              cert_file: /etc/kafka-tls/tls.crt
              key_file: /etc/kafka-tls/tls.key
              ca_file: /etc/kafka-tls/ca.crt
              verify: true

container:
  env:
    # For pods in other namespaces, write $(POD_NAME)-kafka-inner.NAMESPACE.svc:9092.
    KAFKA_INNER: $(POD_NAME)-kafka-inner:9092
    KAFKA_OUTER: $(POD_NAME).kafka.example.com:9094
  patch:
    - { op: add, path: /volumeMounts/-, value: { name: kafka-tls, mountPath: /etc/kafka-tls } }

podTemplate:
  patch:
    - { op: add, path: /spec/volumes/-, value: { name: kafka-tls, secret: { secretName: kafka-tls } } }

# Clients connect to each partition's leader, so every pod needs addresses of its own. The inner one is a Service too. A pod's own name
# gives its old address for up to 30 s after a restart, and a client that dials that waits until its connection times out.
extraResources:
  - apiVersion: v1
    kind: Service
    metadata: { name: nats-kafka }
    spec:
      selector: { app.kubernetes.io/instance: nats, app.kubernetes.io/component: nats }
      ports: [{ name: kafka, port: 9092 }]
  - $tplYamlSpread: |
      {{- range until (int .Values.config.cluster.replicas) }}
      - apiVersion: v1
        kind: Service
        metadata: { name: nats-{{ . }}-kafka-inner }
        spec:
          # A server may lead partitions before the kubelet has seen that it is ready.
          publishNotReadyAddresses: true
          selector: { statefulset.kubernetes.io/pod-name: nats-{{ . }} }
          ports: [{ name: kafka, port: 9092 }]
      - apiVersion: v1
        kind: Service
        metadata: { name: nats-{{ . }}-kafka }
        spec:
          type: LoadBalancer
          publishNotReadyAddresses: true
          selector: { statefulset.kubernetes.io/pod-name: nats-{{ . }} }
          ports: [{ name: kafka, port: 9094 }]
      {{- end }}
