# What the tests add to the values of deploy/container.

config:
  mqtt:
    enabled: true
  merge:
    levee:
      event_gateway: { listen: "0.0.0.0:8080", allow_sinks: [10.244.0.1] }

service:
  patch:
    - { op: add, path: /spec/ports/-, value: { name: events, port: 8080 } }

container:
  resources:
    limits: { memory: 512Mi }
  env:
    # See tests/support/faults.c.
    LD_PRELOAD: /faults.so
    SLOW_DISK_FLAG: /data/slow

reloader:
  image: { fullImageName: levee.test/reloader:1 }

# Only a registry has its image.
natsBox:
  enabled: false
