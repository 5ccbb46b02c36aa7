//! The task on a promoted stream's leader that moves the late arrivals into a stream of their own. See
//! broker/design/sites.md.
//!
//! It fills that stream as a restore does: it creates a standby, imports the messages, and promotes it. The standby's last
//! sequence is the only progress, so any leader can continue.

use std::sync::Arc;
use std::time::Duration;

use levee_broker_core::stream::{LateArrivals, ReadFailed};
use levee_protocol::api::endpoints::Endpoint;
use levee_protocol::api::site::{IMPORT_SITE, ImportResponse, PromoteRequest, standby_config};
use levee_protocol::api::{ApiError, StreamConfig, StreamInfo, code};
use levee_protocol::command::StreamCommand;
use levee_protocol::command::site::SiteCommand;
use levee_protocol::feed::{Changes, ImportPart, Lineage, OriginState, Update};
use levee_protocol::ids::AccountName;
use levee_protocol::mirror::FetchAnswer;
use levee_protocol::time::Timestamp;
use levee_replica::stream::Replica;
use levee_runtime::blocking::run_blocking;
use parking_lot::Mutex;
use prost::Message;
use serde::de::IgnoredAny;

use crate::replication::Replicator;

const RETRY: Duration = Duration::from_secs(1);

/// Runs until the stream has no late arrivals. `failure` says why the last attempt failed.
pub(super) async fn run(replicator: Arc<Replicator>, replica: Arc<Replica>, failure: Arc<Mutex<String>>) {
    while let Some(late) = replica.read(|machine, _| machine.site().late_arrivals().cloned()) {
        let assignment = replica.assignment();
        let (name, target) = (&assignment.config.name, late.target_config(&assignment.config));
        let mover =
            Mover { replicator: &replicator, replica: &replica, account: &assignment.account, late, target };
        match mover.run().await {
            Ok(()) => {
                failure.lock().clear();
                tracing::warn!(
                    "stream '{name}' was promoted between two states of its origin; the later messages are in stream '{}'",
                    mover.target.name
                );
            }
            Err(error) => {
                let previous = std::mem::replace(&mut *failure.lock(), error.description.clone());
                if previous != error.description {
                    tracing::warn!(
                        "stream '{name}' can't move messages to '{}' yet: {error}",
                        mover.target.name
                    );
                }
                tokio::time::sleep(RETRY).await;
            }
        }
    }
}

struct Mover<'a> {
    replicator: &'a Replicator,
    replica: &'a Replica,
    account: &'a AccountName,
    late: LateArrivals,
    target: StreamConfig,
}

impl Mover<'_> {
    async fn run(&self) -> Result<(), ApiError> {
        let (api, name) = (&self.replicator.api, self.target.name.as_str());
        let info = self.target_info().await?;
        let is_filling = info.config.standby_of() == Some(IMPORT_SITE);
        if info.config.description != self.target.description
            || !(is_filling || info.state.last_seq.0 == self.late.last_seq)
        {
            return Err(ApiError::replication_refused(format_args!(
                "the stream {name} exists and has other messages; delete it first"
            )));
        }
        if is_filling {
            self.fill().await?;
            let request = PromoteRequest { from: IMPORT_SITE.to_owned(), planned: false };
            api.send::<IgnoredAny>(self.account, Endpoint::SitePromote, name, &request).await?;
        }
        let now = self.replica.now(self.replicator.host.server.clock());
        let release = StreamCommand::Site { now, command: SiteCommand::ReleaseLate(self.late.last_seq) };
        self.replica
            .commit(&release)
            .await
            .map(drop)
            .map_err(|error| self.replica.failed("releasing late messages", &error))
    }

    /// Creates the target if it does not exist.
    async fn target_info(&self) -> Result<StreamInfo, ApiError> {
        let (api, target) = (&self.replicator.api, &self.target);
        let name = target.name.as_str();
        let info = api.send::<StreamInfo>(self.account, Endpoint::StreamInfo, name, &()).await;
        if !info.as_ref().is_err_and(|error| error.err_code == code::STREAM_NOT_FOUND) {
            return info;
        }
        let standby = standby_config(target, IMPORT_SITE, target.num_replicas);
        let config = StreamConfig { placement: target.placement.clone(), ..standby };
        api.send(self.account, Endpoint::StreamCreate, name, &config).await
    }

    async fn fill(&self) -> Result<(), ApiError> {
        // A standby needs a lineage, and every attempt must give it the same one. It is dropped with the role.
        let origin = OriginState::new(Lineage::new(&self.target.name, Timestamp::ZERO), &self.target);
        let changes = Changes { origin: Some(origin), ..Changes::default() };
        let mut stored =
            self.import(FetchAnswer { from: 1, ..FetchAnswer::default() }, Some(changes)).await?;
        // Keeps a fetched message cached until it is read.
        let mut _fetch;
        while stored < self.late.last_seq {
            let read = || {
                self.replica.read_messages(|machine, view| machine.site().read_late(&self.late, stored, view))
            };
            let answer = match run_blocking(read) {
                Ok(answer) => answer,
                Err(ReadFailed::Tiered(seq)) => {
                    _fetch = self.replica.fetch_tiered(seq).await.map_err(ApiError::stream_general)?;
                    continue;
                }
                // `levee skip` removes only live messages, so these would block the others for good.
                Err(error @ ReadFailed::Lost(_, last)) if last.0 > stored => {
                    tracing::error!("stream '{}' lacks messages: {error}", self.target.name);
                    let through = last.0.min(self.late.last_seq);
                    FetchAnswer { from: stored + 1, through, ..FetchAnswer::default() }
                }
                Err(error) => return Err(ApiError::stream_general(error)),
            };
            debug_assert!(
                answer.from == stored + 1 && (answer.from..=self.late.last_seq).contains(&answer.through),
                "each import continues the one before, within the late arrivals"
            );
            stored = self.import(answer, None).await?;
        }
        Ok(())
    }

    /// Returns the target's last sequence.
    async fn import(&self, answer: FetchAnswer, changes: Option<Changes>) -> Result<u64, ApiError> {
        let data = Update { answer, changes, ..Update::default() }.encode_to_vec();
        let part = ImportPart { offset: 0, total_bytes: data.len() as u64, data: data.into() };
        let response: ImportResponse = self
            .replicator
            .api
            .send_encoded(self.account, Endpoint::SiteImport, self.target.name.as_str(), part.encode_to_vec())
            .await?;
        Ok(response.last_seq)
    }
}
