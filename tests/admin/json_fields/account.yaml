# What the scenarios create with `levee apply`.
streams:
  S:
    subjects: [s]
    max_age: 7d
    max_bytes: 1MB
    consumers:
      worker: {ack_wait: 5s, max_deliver: 3}
  P:
    subjects: [p.>]
    metadata: {levee.partitions: "2"}
    consumers:
      worker: {}
buckets:
  settings: {history: 5}
object_stores:
  invoices: {ttl: 365d}
buses:
  orders:
    schema_mode: enforce
    types:
      created: {owner: shop, schema: {type: object}}
    triggers:
      billing: {filters: [{exact: {type: created}}], sink: "subject:s"}
    schedules:
      yearly: {schedule: "0 3 1 1 *", time_zone: Europe/Berlin, type: closed, source: /cron}
hooks:
  github: {bus: orders, dialect: github, secrets: [the secret of the hook]}
