# Three servers on one machine, without authentication, for clients on ports 4222 to 4224 of localhost:
#
#   docker compose -f deploy/container/compose.yaml up --build --wait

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
    environment: { SERVER_NAME: n1 }
    ports: ["127.0.0.1:4222:4222", "127.0.0.1:8222:8222"]
    volumes: ["n1:/var/lib/levee"]
  n2:
    <<: *server
    environment: { SERVER_NAME: n2 }
    ports: ["127.0.0.1:4223:4222", "127.0.0.1:8223:8222"]
    volumes: ["n2:/var/lib/levee"]
  n3:
    <<: *server
    environment: { SERVER_NAME: n3 }
    ports: ["127.0.0.1:4224:4222", "127.0.0.1:8224:8222"]
    volumes: ["n3:/var/lib/levee"]

configs:
  cluster:
    file: ./cluster.conf

volumes:
  n1:
  n2:
  n3:
