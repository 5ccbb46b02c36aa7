//! Connectors for Kafka, Postgres and Redis.
