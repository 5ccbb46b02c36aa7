# Three servers on one machine, without authentication, on the same ports of localhost as `levee dev`:
#
#   docker compose -f deploy/container/compose.yaml up --build --wait
#
# The console is at http://127.0.0.1:8222/console, with the user dev and the password dev.

name: levee

x-server: &server
  build:
    context: ../..
    dockerfile: deploy/container/Containerfile
  command: [serve, -c, /etc/levee/cluster.conf]
  configs:
    - source: cluster
      target: /etc/levee/cluster.conf
  healthcheck:
    test: [CMD, curl, --fail, --silent, "http://127.0.0.1:8222/healthz"]
    interval: 5s
    start_period: 1m
  restart: on-failure
  stop_grace_period: 30s
  ulimits:
    nofile: 524288
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

services:
  n1:
    <<: *server
    environment: { SERVER_NAME: n1, KAFKA_INNER: "n1:9092", KAFKA_OUTER: "127.0.0.1:9092" }
    ports:
      - "127.0.0.1:4222:4222" # NATS
      - "127.0.0.1:8222:8222" # monitoring and the console
      - "127.0.0.1:8080:8080" # the event gateway
      - "127.0.0.1:9092:19092" # Kafka
      - "127.0.0.1:1883:1883" # MQTT
    volumes: ["n1:/var/lib/levee"]
  n2:
    <<: *server
    environment: { SERVER_NAME: n2, KAFKA_INNER: "n2:9092", KAFKA_OUTER: "127.0.0.1:9093" }
    ports:
      - "127.0.0.1:4223:4222"
      - "127.0.0.1:8223:8222"
      - "127.0.0.1:8081:8080"
      - "127.0.0.1:9093:19092"
      - "127.0.0.1:1884:1883"
    volumes: ["n2:/var/lib/levee"]
  n3:
    <<: *server
    environment: { SERVER_NAME: n3, KAFKA_INNER: "n3:9092", KAFKA_OUTER: "127.0.0.1:9094" }
    ports:
      - "127.0.0.1:4224:4222"
      - "127.0.0.1:8224:8222"
      - "127.0.0.1:8082:8080"
      - "127.0.0.1:9094:19092"
      - "127.0.0.1:1885:1883"
    volumes: ["n3:/var/lib/levee"]

configs:
  cluster:
    file: ./cluster.conf

volumes:
  n1:
  n2:
  n3:
