//! The reports of one server, and its problems.

use levee_kafka_wire::report as kafka;
use levee_reports::healthz::Healthz;
use levee_reports::jsz::Jsz;
use levee_reports::problemz::{Affected, Problem, Problemz, inferred, kinds};
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::reports::Responder;

pub(super) struct Observation<'a> {
    pub(super) server: &'a Responder,
    pub(super) jsz: Jsz,
    healthz: Healthz,
    /// Reports that it did not give.
    failures: Vec<String>,
}

impl<'a> Observation<'a> {
    pub(super) fn new(
        server: &'a Responder,
        jsz: anyhow::Result<Value>,
        healthz: anyhow::Result<Value>,
    ) -> Self {
        let mut failures = Vec::new();
        Self { server, jsz: parse(jsz, &mut failures), healthz: parse(healthz, &mut failures), failures }
    }

    /// The server's own list or, if it has none, what its other reports show.
    pub(super) fn problemz(&self) -> Problemz {
        let mut report = self.healthz.problemz.clone().unwrap_or_else(|| Problemz {
            meta_leader: self.jsz.meta_cluster.as_ref().and_then(|meta| meta.leader.clone()),
            problems: self.inferred_problems(),
            ..Problemz::default()
        });
        if !self.failures.is_empty() {
            let server = Affected::server(&self.server.name);
            report.problems.push(kinds::SERVER_UNHEALTHY.of(server, self.failures.join("; ")));
        }
        report
    }

    pub(super) fn kafka(&self) -> Option<kafka::Report> {
        levee_reports::decode(self.jsz.protocols.get(kafka::KEY)?.clone()).ok()
    }

    fn inferred_problems(&self) -> Vec<Problem> {
        let name = &self.server.name;
        let checks = self.healthz.errors.iter();
        let mut found: Vec<Problem> = checks.map(|failure| inferred::failed_check(name, failure)).collect();
        for account in self.jsz.account_details.iter().flatten() {
            for stream in account.stream_detail.iter().flatten() {
                let Some(cluster) = stream.cluster.as_ref().filter(|cluster| cluster.leader == *name) else {
                    continue;
                };
                let replica = inferred::Replica {
                    stream: Affected::stream(&account.name, &stream.name),
                    is_leader: true,
                    config: stream.config.as_ref(),
                    cluster,
                    origins: stream.mirror.iter().chain(&stream.sources).collect(),
                };
                found.extend(replica.problems());
            }
        }
        found
    }
}

fn parse<T: Default + DeserializeOwned>(report: anyhow::Result<Value>, failures: &mut Vec<String>) -> T {
    report.and_then(|report| Ok(levee_reports::decode(report)?)).unwrap_or_else(|error| {
        failures.push(format!("{error:#}"));
        T::default()
    })
}
