//! `/metrics`, and the rules and dashboards in `deploy/monitoring`, with a real Prometheus and its `promtool`.
//!
//! nats-server has no `/metrics`, so these tests run against Levee only.

mod dashboards;
mod edge;
mod fixture;
mod prometheus;
mod rules;
mod scrape;
mod series;
