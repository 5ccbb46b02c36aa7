//! A bus's schemas, for the batches that Kafka clients append to its stream. A message is checked as the event that readers get.

use std::sync::Arc;

use futures::FutureExt as _;
use http::StatusCode;
use levee_events::codec::stored::Message;
use levee_events::resource::SchemaMode;
use levee_jetstream::{BatchRules, JetStream, Verdict};
use levee_meta::server::Server;
use levee_meta::{Meta, unavailable};
use levee_protocol::api::ApiError;
use levee_protocol::ids::AccountName;
use levee_protocol::time::Timestamp;
use levee_router::{Inbound, Sink};
use levee_runtime::tasks;
use parking_lot::Mutex;
use tokio::sync::watch;

use super::admit::{Refusal, check_schemas};
use super::mqtt::Intake;
use crate::catalog::{BusNode, Catalog, Snapshot};

/// Events that are decoded and checked at a time.
const CHUNK_EVENTS: usize = 1024;

/// It also gives [MQTT messages](super::mqtt) their rules.
pub(crate) struct BusSchemas {
    meta: Arc<Meta>,
    pub(super) server: Arc<Server>,
    pub(super) catalog: Arc<Catalog>,
    /// Has seen the meta state that the catalog has. A server without the gateway's port does not follow it otherwise.
    refreshed: Mutex<Option<watch::Receiver<u64>>>,
}

impl BusSchemas {
    /// Makes the catalog's schemas this server's rules for batches.
    pub(crate) fn install(jetstream: &JetStream, catalog: &Arc<Catalog>) {
        let (meta, catalog) = (Arc::clone(jetstream.nodes.meta()), Arc::clone(catalog));
        let server = Arc::clone(&jetstream.server);
        jetstream.batch_check.set(Arc::new(Self { meta, server, catalog, refreshed: Mutex::default() }));
    }

    pub(super) fn is_current(&self) -> bool {
        self.refreshed.lock().as_ref().is_some_and(|changes| !changes.has_changed().unwrap_or(false))
    }

    pub(super) async fn refresh(self: &Arc<Self>) -> Result<(), ApiError> {
        let (changes, this) = (self.meta.changes(), Arc::clone(self));
        tasks::offload(move || this.catalog.refresh(&this.meta))
            .await
            .map_err(|error| unavailable::because("refreshing the gateway's catalog", error))?;
        *self.refreshed.lock() = Some(changes);
        Ok(())
    }
}

impl BatchRules for BusSchemas {
    fn check(self: Arc<Self>, account: &AccountName, stream: &str, messages: &Inbound) -> Option<Verdict> {
        let is_current = self.is_current();
        if is_current && buses(&self.catalog.snapshot(), account, stream).is_empty() {
            return None;
        }
        let (account, stream, messages) = (account.clone(), stream.to_owned(), messages.clone());
        let verdict = async move {
            if !is_current {
                self.refresh().await?;
            }
            for bus in buses(&self.catalog.snapshot(), &account, &stream) {
                check(&bus, &messages).await?;
            }
            Ok(())
        };
        Some(verdict.boxed())
    }

    fn wrap(self: Arc<Self>, account: &AccountName, stream: &str, sink: Arc<dyn Sink>) -> Arc<dyn Sink> {
        Arc::new(Intake { rules: self, account: account.clone(), stream: stream.to_owned(), sink })
    }
}

/// The buses on a stream that check schemas.
fn buses(snapshot: &Snapshot, account: &AccountName, stream: &str) -> Vec<Arc<BusNode>> {
    let all = snapshot.0.get(account).into_iter().flat_map(|resources| resources.buses.values());
    let checks = |node: &&Arc<BusNode>| {
        let rules = &node.bus.value.rules;
        rules.spec.schema_mode != SchemaMode::Off && rules.stream == stream
    };
    all.filter(checks).cloned().collect()
}

async fn check(node: &BusNode, messages: &Inbound) -> Result<(), ApiError> {
    let bus = &node.bus.value;
    for items in messages.items.chunks(CHUNK_EVENTS) {
        let mut events = Vec::new();
        for item in items {
            if bus.checks_subject(messages.subject(item)) {
                let message = Message {
                    stream: &bus.rules.stream,
                    seq: 0,
                    time: Timestamp::ZERO,
                    subject: str::from_utf8(messages.subject(item)).unwrap_or_default(),
                    header: messages.header(item),
                    payload: &messages.chunk.slice_ref(messages.payload(item)),
                };
                events.push(bus.event(&message, None));
            }
        }
        check_schemas(node, &events).await.map_err(|(at, refusal)| {
            let reason = match refusal {
                Refusal::Violations(violations) => violations[0].to_string(),
                Refusal::Failed(problem) if problem.is(StatusCode::UNPROCESSABLE_ENTITY) => problem.detail,
                // No worker is available, so the producer tries again.
                Refusal::Failed(_) => return ApiError::too_many_requests(),
            };
            let description = format!(
                "the bus {} refuses an event of the type {:?}: {reason}",
                bus.name,
                events[at].kind()
            );
            ApiError { description, ..ApiError::bad_request() }
        })?;
    }
    Ok(())
}
