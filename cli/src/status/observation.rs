//! The reports of one server, as the view of the cluster takes them.

use levee_kafka_wire::report as kafka;
use levee_reports::healthz::Healthz;
use levee_reports::jsz::{Jsz, OfflineStream};
use levee_reports::problemz::{Affected, Problemz, inferred, kinds};
use levee_reports::view::{Reports, Stream};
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

    pub(super) fn kafka(&self) -> Option<kafka::Report> {
        levee_reports::decode(self.jsz.protocols.get(kafka::KEY)?.clone()).ok()
    }

    pub(super) fn add_to(&self, reports: &mut Reports) {
        let name = &self.server.name;
        reports.reached.insert(name.clone());
        if let Some(meta) = &self.jsz.meta_cluster {
            let peers = meta.replicas.iter().map(|peer| &peer.name);
            reports.members.extend(meta.voters.iter().chain(peers).chain([name]).cloned());
        }
        for account in self.jsz.account_details.iter().flatten() {
            for replica in account.stream_detail.iter().flatten() {
                reports.streams.push(Stream::reported(&account.name, name, replica.clone()));
            }
            for OfflineStream { name, servers } in &account.offline_streams {
                reports.streams.push(Stream::unreported(&account.name, name, servers.iter().cloned()));
            }
        }
        let (mut list, lists) = match &self.healthz.problemz {
            Some(own) => (own.clone(), &mut reports.lists),
            None => (self.substitute(), &mut reports.substitutes),
        };
        if !self.failures.is_empty() {
            list.problems.push(kinds::SERVER_UNHEALTHY.of(Affected::server(name), self.failures.join("; ")));
        }
        lists.push(list);
    }

    /// What the other reports show of a server without a list of problems.
    fn substitute(&self) -> Problemz {
        let name = &self.server.name;
        Problemz {
            server_name: name.clone(),
            meta_leader: self.jsz.meta_cluster.as_ref().and_then(|meta| meta.leader.clone()),
            problems: self
                .healthz
                .errors
                .iter()
                .map(|failure| inferred::failed_check(name, failure))
                .collect(),
            ..Problemz::default()
        }
    }
}

fn parse<T: Default + DeserializeOwned>(report: anyhow::Result<Value>, failures: &mut Vec<String>) -> T {
    report.and_then(|report| Ok(levee_reports::decode(report)?)).unwrap_or_else(|error| {
        failures.push(format!("{error:#}"));
        T::default()
    })
}
