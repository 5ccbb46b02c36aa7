//! Runs the schemas and the transform of a bus for the leader of its stream, which passes every message here, whatever its protocol.
//!
//! An event that the gateway has [admitted](super::admit) comes with a [seal](super::seal), and is not checked again.

use std::sync::Arc;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::{BoxFuture, join_all};
use http::StatusCode;
use levee_events::Event;
use levee_events::codec::stored::{self, Message};
use levee_events::resource::SchemaMode;
use levee_jetstream::JetStream;
use levee_meta::server::Server;
use levee_meta::unavailable;
use levee_protocol::api::ApiError;
use levee_protocol::ids::AccountName;
use levee_protocol::wire::headers::HeaderBlock;
use levee_replica::stream::content::{self, Candidate, Rewrite, RuleRunner, Verdict};
use levee_runtime::{nuid, tasks};
use levee_stream_handle::redrive;
use parking_lot::Mutex;
use tokio::sync::watch;

use super::admit::{Refusal, check_schemas};
use super::seal::{self, Admitted, Sealer};
use super::store::MESSAGE_ID;
use crate::catalog::{BusNode, Catalog};
use crate::problem::Problem;
use crate::programs::{Failure, Program};

/// Messages that are with the workers at a time.
const CHUNK_MESSAGES: usize = 256;
/// How much transforms may add to the messages of one call, which have to fit into a log entry. Later messages are refused for now.
const GROWTH_BYTES_MAX: usize = 16 << 20;

/// The rules of all buses, on one server.
pub(crate) struct BusRules {
    pub(super) server: Arc<Server>,
    catalog: Arc<Catalog>,
    /// Has seen the meta state that the catalog has. A server without the gateway's port does not follow it otherwise.
    refreshed: Mutex<Option<watch::Receiver<u64>>>,
}

impl BusRules {
    /// Makes this server apply the rules in the catalog.
    pub(crate) fn install(jetstream: &JetStream, catalog: &Arc<Catalog>) {
        let (server, catalog) = (Arc::clone(&jetstream.server), Arc::clone(catalog));
        let rules = Arc::new(Self { server, catalog, refreshed: Mutex::default() });
        jetstream.host.set_rule_runner(Arc::<Self>::clone(&rules));
        jetstream.bus_intake.set(rules);
    }

    pub(super) fn is_current(&self) -> bool {
        self.refreshed.lock().as_ref().is_some_and(|changes| !changes.has_changed().unwrap_or(false))
    }

    pub(super) async fn refresh(self: &Arc<Self>) -> Result<(), ApiError> {
        let (changes, this) = (self.server.nodes.meta().changes(), Arc::clone(self));
        tasks::offload(move || this.catalog.refresh(this.server.nodes.meta()))
            .await
            .map_err(|error| unavailable::because("refreshing the gateway's catalog", error))?;
        *self.refreshed.lock() = Some(changes);
        Ok(())
    }

    /// The buses on a stream.
    pub(super) fn buses(&self, account: &AccountName, stream: &str) -> Vec<Arc<BusNode>> {
        let catalog = self.catalog.snapshot();
        let all = catalog.0.get(account).into_iter().flat_map(|resources| resources.buses.values());
        all.filter(|node| node.bus.value.rules.stream == stream).cloned().collect()
    }

    /// Passes a message through each of these buses that has rules for its subject.
    async fn verdict(
        &self,
        account: &AccountName,
        buses: &[Arc<BusNode>],
        message: &Candidate,
        rewrite: Rewrite,
    ) -> Verdict {
        let mut changed: Option<(Bytes, Bytes)> = None;
        for node in buses {
            let current = changed
                .as_ref()
                .map_or((&message.header, &message.payload), |(header, payload)| (header, payload));
            match self.apply(account, node, message, current, rewrite).await {
                Ok(Verdict::Unchanged) => {}
                Ok(Verdict::Changed { header, payload }) => changed = Some((header, payload)),
                Ok(verdict) => return verdict,
                Err(error) => {
                    node.bus.value.metrics.count_refusal(Problem::from(error.clone()).status);
                    return Verdict::Refused(error);
                }
            }
        }
        changed.map_or(Verdict::Unchanged, |(header, payload)| Verdict::Changed { header, payload })
    }

    /// Applies the rules of one bus. The header block and the payload are what other buses have made of those that were sent.
    async fn apply(
        &self,
        account: &AccountName,
        node: &BusNode,
        sent: &Candidate,
        (header, payload): (&Bytes, &Bytes),
        rewrite: Rewrite,
    ) -> Result<Verdict, ApiError> {
        let (bus, lines) = (&node.bus.value, HeaderBlock(&sent.header));
        // A schedule's firings repeat its contents on its target.
        let is_scheduled = lines.get("Nats-Schedule-Target").is_some_and(|target| bus.has_subject(target));
        if !is_scheduled && !bus.has_subject(&sent.subject) && !bus.has_subject(&sent.stored_subject) {
            return Ok(Verdict::Unchanged);
        }
        let sealer = Sealer::of(&self.server.nodes, account, &node.bus).await;
        let Some(sealer) = sealer.map_err(|problem| busy(problem.detail))? else {
            return Ok(Verdict::Unchanged);
        };
        let is_enforced = node.bus.program.is_some() || bus.rules.spec.schema_mode != SchemaMode::Warn;
        let takes_other_subject =
            lines.get("Nats-Schedule-Source").is_some_and(|source| !bus.has_subject(source));
        if is_enforced && is_scheduled && takes_other_subject {
            return Err(refusal(
                node,
                "its schedule would copy unchecked messages",
                "give it a source on the bus",
            ));
        }
        if node.bus.program.is_some() && rewrite == Rewrite::Forbidden {
            let cause = "it has a transform, and Kafka's records are never rewritten";
            return Err(refusal(
                node,
                cause,
                "produce to another topic, and forward its events with a trigger",
            ));
        }
        let is_redriven = || lines.get_str(MESSAGE_ID).is_some_and(|id| id.starts_with(redrive::ID_PREFIX));
        match sealer.verify(&sent.header, &sent.payload) {
            Admitted::Never => {}
            // A second transform could spoil the event, and the first one is outdated.
            Admitted::ByEarlierRules if !is_redriven() => {
                let description = format!(
                    "the rules of the bus {} have changed since it admitted this event; send the original again",
                    bus.name
                );
                return Err(ApiError { description, ..ApiError::not_available() });
            }
            Admitted::ByEarlierRules | Admitted::ByTheseRules => return Ok(Verdict::Unchanged),
        }
        let message = Message {
            stream: &bus.rules.stream,
            seq: 0,
            time: self.server.clock().now(),
            subject: str::from_utf8(&sent.stored_subject).unwrap_or_default(),
            header,
            payload,
        };
        let event = match bus.sent_event(&message) {
            Some(event) => event,
            // Wrapped in another event, it would have no schema, and its data would not be where the transform expects it.
            None if is_enforced && message.looks_like_event() => {
                let detail = "it needs specversion, id, source and type, and the content type of its mode";
                return Err(refusal(node, "it is not a valid CloudEvent", detail));
            }
            None => {
                // A wrapped message has its sequence as its id, and that is not known yet.
                let mut event = bus.event(&message, None);
                event.annotate("id", &nuid::generate(22));
                event
            }
        };
        check_schemas(node, std::slice::from_ref(&event)).await.map_err(|(_, refused)| {
            let detail = match refused {
                Refusal::Violations(violations) => violations[0].to_string(),
                Refusal::Failed(problem) if problem.is(StatusCode::UNPROCESSABLE_ENTITY) => problem.detail,
                Refusal::Failed(problem) => return busy(problem.detail),
            };
            refusal(node, "it does not pass the schemas", format_args!("type {:?}: {detail}", event.kind()))
        })?;
        let Some(program) = &node.bus.program else { return Ok(Verdict::Unchanged) };
        let Some(output) = self.transform(node, program, &event).await? else {
            bus.metrics.dropped.increment(1);
            return Ok(Verdict::Dropped);
        };
        // The transform has not seen the other headers, so they could hold what it masks.
        let mut kept = stored::headers(&output);
        for (name, value) in HeaderBlock(header).iter().filter(|(name, _)| seal::is_instruction(name)) {
            if let Ok(name) = str::from_utf8(name) {
                kept.push(name, value);
            }
        }
        sealer.seal(&mut kept, &output.data);
        Ok(Verdict::Changed { header: kept.finish().into(), payload: output.data })
    }

    async fn transform(
        &self,
        node: &BusNode,
        program: &Arc<Program>,
        event: &Event,
    ) -> Result<Option<Event>, ApiError> {
        const CAUSE: &str = "its transform failed";
        let bytes_max = self.catalog.max_payload.max(event.data.len());
        match program.apply(event).await {
            Ok(Some(output)) if output.data.len() > bytes_max => {
                Err(refusal(node, CAUSE, format_args!("it made more than {bytes_max} bytes of data")))
            }
            Ok(output) => Ok(output),
            Err(Failure::Program(invalid)) => Err(refusal(node, CAUSE, invalid)),
            Err(Failure::Unavailable(reason)) => {
                Err(busy(format!("the transform of the bus {} did not run: {reason}", node.bus.value.name)))
            }
        }
    }
}

impl RuleRunner for BusRules {
    fn run(
        self: Arc<Self>,
        account: AccountName,
        stream: String,
        messages: Vec<Candidate>,
        rewrite: Rewrite,
    ) -> BoxFuture<'static, Result<Vec<Verdict>, ApiError>> {
        Box::pin(async move {
            if !self.is_current() {
                self.refresh().await?;
            }
            let buses = self.buses(&account, &stream);
            // The catalog ignores a bus that it cannot parse.
            if !buses.iter().any(|node| node.bus.value.rules.has_rules())
                && self.server.nodes.meta().ruled_streams(|ruled| ruled.contains(&account, &stream))
            {
                return Err(content::not_loaded());
            }
            let (mut verdicts, mut growth) = (Vec::with_capacity(messages.len()), 0);
            for chunk in messages.chunks(CHUNK_MESSAGES) {
                let mut pending = Vec::with_capacity(chunk.len());
                for message in chunk {
                    pending.push(self.verdict(&account, &buses, message, rewrite));
                }
                for (message, verdict) in chunk.iter().zip(join_all(pending).await) {
                    if growth > GROWTH_BYTES_MAX {
                        let description = format!(
                            "the transform has added over {} MiB to one block",
                            GROWTH_BYTES_MAX >> 20
                        );
                        verdicts.resize(messages.len(), Verdict::Refused(busy(description)));
                        return Ok(verdicts);
                    }
                    if let Verdict::Changed { payload, .. } = &verdict {
                        growth += payload.len().saturating_sub(message.payload.len());
                    }
                    verdicts.push(verdict);
                }
            }
            Ok(verdicts)
        })
    }

    fn load(self: Arc<Self>) -> BoxFuture<'static, Result<(), ApiError>> {
        async move { self.refresh().await }.boxed()
    }
}

/// A refusal that a retry does not cure. `detail` may quote the message.
fn refusal(node: &BusNode, cause: &str, detail: impl std::fmt::Display) -> ApiError {
    let bus = &node.bus.value.name;
    if node.bus.program.is_some() {
        ApiError::bus_refused_unmasked(bus, cause, detail)
    } else {
        ApiError::bus_refused(bus, cause, detail)
    }
}

/// A refusal after which the client has to send the message again.
fn busy(description: String) -> ApiError {
    ApiError { description, ..ApiError::too_many_requests() }
}
