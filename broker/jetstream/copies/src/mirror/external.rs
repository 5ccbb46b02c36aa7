//! A link to an origin in another account, or in a domain behind a leaf link. This node acts as a client of
//! the origin, as nats-server does, so the origin may be either server.
//!
//! It creates a push consumer under the source's API prefix, and checks that deliveries are contiguous. After
//! a gap, or when a [`probe`] shows that the heartbeats have ended, it creates another at its stored position.
//! Duplicates are harmless, because the copying stream stores only what continues that position.

mod api;
mod probe;
mod term_pages;

use std::sync::{Arc, Weak};

use futures::future::BoxFuture;
use levee_broker_core::mirror::pushed::CANNOT_REPLY_KEY;
use levee_broker_core::mirror::server::check_floor;
use levee_broker_core::mirror::{Attachment, FlowReply, Hindrance, identity_of, readers, terms, witness};
use levee_meta::distances::Distance;
use levee_meta::nodes::Nodes;
use levee_meta::server::Server;
use levee_protocol::api::endpoints::Endpoint;
use levee_protocol::api::site::terms::{TermReport, Terms};
use levee_protocol::api::stream_source::short_hash;
use levee_protocol::api::{
    AckPolicy, ApiError, Call, ConsumerConfig, ConsumerCreateRequest, ConsumerInfo, DeliverPolicy,
    SourceConsumer, StreamSource, call, code,
};
use levee_protocol::command::meta::StreamAssignment;
use levee_protocol::feed::{Home, Lineage};
use levee_protocol::ids::{AccountName, StreamName};
use levee_protocol::mirror::{FetchAnswer, FetchRequest, Reader};
use levee_protocol::time::{Nanos, Timestamp};
use levee_protocol::wire::headers::HeaderBuilder;
use levee_replica::consumer::sourcing::{
    ReaderStart, incarnation_id, offers_terms, shown_extent, shown_lineage, shown_terms,
};
use levee_router::Router;
use levee_router::local_client::{LocalClient, RequestError};
use levee_runtime::{clock, nuid};
use levee_stream_handle::Error;
use tokio::sync::Mutex;
use tokio::time::Instant;

use self::api::{IDENTITY_HEADER, INVALID_SUBJECT, OriginApi, Response};
use self::probe::{INVALID_CREATE, INVALID_RESET, Probe, Waits};
use self::term_pages::TermPages;
use crate::mirror::deliveries::{ATTACH_INTERVAL, PENDING_BYTES_MAX, drain_inbox, next_response};
use crate::mirror::link::{Link, unreachable};

/// The API levels from which an origin keeps messages for its readers, and knows its identity.
const LEVEL_SOURCING: u64 = 4;
const LEVEL_IDENTITY: u64 = 5;
/// Error codes of an origin that is too old for a request.
const TOO_OLD: [u16; 2] = [code::API_LEVEL_REQUIRED, code::INVALID_JSON];
/// nats-server's values for a reader's consumer.
const ACK_WAIT: Nanos = Nanos::from_secs(22 * 60 * 60);
const HEARTBEAT: Nanos = Nanos::from_secs(1);
const INACTIVE_THRESHOLD: Nanos = Nanos::from_secs(10);

/// The link to an origin that is read through the client protocol.
pub(super) struct External {
    server: Weak<Server>,
    account: AccountName,
    source: StreamSource,
    /// With the account, this distinguishes the stream from others of its name, unless it has inherited a home.
    home: Home,
    state: Mutex<State>,
    probe_waits: Waits,
}

#[derive(Default)]
struct State {
    consumer: Option<Consumer>,
    attached_at: Option<Instant>,
    has_rewound: bool,
    /// The origin's terms at the last attempt, which need not be fetched again.
    terms: Terms,
    /// The identity under which the origin's messages are stored, and the one that the origin expects in a request.
    alias: Option<(String, String)>,
}

/// The origin's consumer that this node receives from.
struct Consumer {
    name: String,
    /// Whether it exists only for this attempt. A durable keeps the origin's messages between attempts.
    is_ephemeral: bool,
    api: OriginApi,
    probe: Arc<Probe>,
    distance: Arc<Distance>,
    inbox: LocalClient,
    /// `None` after a delivery was lost.
    attachment: Option<Attachment>,
    /// The first response, while the reader compares the terms that came with it.
    first: Option<FetchAnswer>,
}

impl Consumer {
    /// The next response, which is empty only while heartbeats arrive. `None` if the reader must attach again.
    async fn receive(
        &mut self,
        server: &Server,
        request: &FetchRequest,
        attachment: &mut Attachment,
    ) -> Option<FetchAnswer> {
        attachment.set_distance(self.distance.get());
        let Self { name, api, probe, inbox, .. } = self;
        let mut reply = |reply: FlowReply| api.reply_to_flow_control(name, &reply);
        let mut round_trip = std::pin::pin!(probe.round_trip());
        let mut is_overtaken = false;
        let mut answer = next_response(server, request, inbox, attachment, &mut reply).await?;
        while attachment.has_timed_out(server.clock().now()) && answer.seqs.is_empty() {
            if is_overtaken {
                return None;
            }
            // The first is cancel safe, and the second is resumed.
            tokio::select! {
                biased;
                () = inbox.arrival() => {}
                () = &mut round_trip => is_overtaken = true,
            }
            let now = server.clock().now();
            drain_inbox(request.reader.as_ref()?, inbox, attachment, now, &mut reply)?;
            answer = attachment.take(now);
        }
        Some(answer)
    }
}

impl External {
    pub(super) fn new(server: &Arc<Server>, stream: &StreamAssignment, source: &StreamSource) -> Self {
        Self {
            server: Arc::downgrade(server),
            account: stream.account.clone(),
            source: source.clone(),
            home: Home { site: server.nodes.domain().to_owned(), created: stream.created.0 },
            state: Mutex::default(),
            probe_waits: Waits::default(),
        }
    }

    async fn next(&self, request: &FetchRequest) -> Option<FetchAnswer> {
        let (reader, server) = (request.reader.as_ref()?, self.server.upgrade()?);
        let mut state = self.state.lock().await;
        if reader.leaves {
            return Some(self.leave(&server, reader, &mut state).await);
        }
        if let Some(consumer) = &mut state.consumer
            && let Some(mut attachment) = consumer.attachment.take()
        {
            if request.until == terms::REQUEST {
                // No other reader has disturbed the consumer, so the first messages of a term need not wait.
                state.attached_at = None;
            } else if consumer.first.is_some() {
                consumer.attachment = Some(attachment);
                return consumer.first.take();
            } else if request.witness == 0 && attachment.continues(request.from) {
                let answer = consumer.receive(&server, request, &mut attachment).await?;
                consumer.attachment = Some(attachment);
                return Some(answer);
            }
        }
        if let Some(before) = state.attached_at {
            tokio::time::sleep_until(before + ATTACH_INTERVAL).await;
        }
        state.attached_at = Some(clock::monotonic());
        let attached = self.attach(&server, request, reader, &mut state).await;
        Some(attached.unwrap_or_else(|failure| FetchAnswer::refused(&self.error(reader, failure))))
    }

    /// Subscribes, then creates or resets the consumer. The first response is empty and names its start. The origin's terms
    /// precede it on request, so the reader acknowledges nothing before it has compared them.
    async fn attach(
        &self,
        server: &Server,
        request: &FetchRequest,
        reader: &Reader,
        state: &mut State,
    ) -> Result<FetchAnswer, Error> {
        let mut api = self.api(server.router())?;
        // Taken before the former consumer is dropped, whose messages may still fill the link.
        let distance = server.distances().to(&self.account, self.api_prefix());
        if let Some(former) = state.consumer.take().filter(|former| former.is_ephemeral) {
            api.abandon(&former.name);
        }
        let subject = self.deliver_subject(reader);
        let inbox =
            LocalClient::subscribe(server.router(), &self.account, subject.as_bytes(), PENDING_BYTES_MAX);
        let known = identity_of(&reader.identity);
        let presented =
            state.alias.as_ref().filter(|(of, _)| of == known).map_or(known, |(_, alias)| alias).to_owned();
        // A source has nothing of a stream that has replaced its origin.
        let is_other = |identity: &str| !reader.mirrors && !known.is_empty() && identity != known;
        let from = if state.alias.as_ref().is_some_and(|(of, _)| is_other(of)) { 0 } else { request.from };
        let mut config = self.config(&server.nodes, request, reader, subject);
        config.metadata.insert(terms::FROM_KEY.to_owned(), from.to_string());
        if from > 0 {
            ReaderStart { identity: known.to_owned(), seq: request.start_seq, time: request.start_time }
                .add_to(&mut config);
        }
        if self.lacks_flow_import(server.router(), &config) {
            config.metadata.insert(CANNOT_REPLY_KEY.to_owned(), "true".to_owned());
        }
        let probe = self.probe(server, &mut api, &config)?;
        let page = (request.until == terms::REQUEST).then_some(terms::LATEST);
        let asked_at = clock::ticks();
        let Response { info, identity: current } =
            self.ask(&mut api, &config, &presented, reader, page).await?;
        distance.on_round_trip(clock::since(asked_at));
        if self.rewind(&mut api, &info, reader, state).await {
            return Ok(unreachable());
        }
        let lineage = info.config.as_ref().filter(|_| request.follows_epochs).and_then(shown_lineage);
        let extent = info.config.as_ref().and_then(shown_extent);
        // The identity in the header changes with a restore or a promotion. That of the stream's first creation does not.
        let identity = match &lineage {
            Some(lineage) if !current.is_empty() && current != known => {
                incarnation_id(Timestamp(lineage.born))
            }
            // A mirror and a user-created consumer get no header.
            Some(lineage) if current.is_empty() => lineage.identity.clone(),
            Some(_) | None => current.clone(),
        };
        // The origin took the reader for one of another stream, and the consumer starts at the beginning.
        let starts_too_early = !current.is_empty() && identity == known && current != presented;
        // Or the reader has named its position in the former stream, and a durable resumes after messages that it lacks.
        let starts_too_late = from > 0
            && is_other(&identity)
            && self.source.consumer.is_none()
            && extent.is_some_and(|extent| extent.first_seq.max(1) <= info.ack_floor.stream_seq.0);
        let is_misplaced = starts_too_early || starts_too_late;
        state.alias = Some((identity.clone(), current.clone()));
        let now = server.clock().now();
        let lineage = lineage.map(|lineage| Lineage { identity: identity.clone(), ..lineage });
        let report = match &info.config {
            Some(shown) if offers_terms(shown) && lineage.is_some() && !is_misplaced => {
                let all =
                    self.all_terms(&mut api, &config, &current, reader, shown, &mut state.terms).await?;
                Some(all.map_or_else(unreachable, |all| {
                    response_with(&TermReport { lineage: lineage.clone(), ..all })
                }))
            }
            Some(_) | None => None,
        };
        let (restored_to, began_at, first_seq) =
            extent.map_or((0, 0, 0), |extent| (extent.restored_to, extent.began_at, extent.first_seq));
        let origin =
            FetchAnswer { lineage, restored_to, began_at, first_seq, ..start_of(&info, identity, now) };
        if self.source.consumer.is_some() && !origin.identity.is_empty() {
            check_floor(reader, &origin.identity, restored_to, info.ack_floor.stream_seq)?;
        }
        let mut attachment = Attachment::new(&self.source.name, &info.name, origin, now);
        let mut first = if is_misplaced { unreachable() } else { attachment.take(now) };
        if let Some(extent) = extent.filter(|_| reader.mirrors) {
            // The consumer may start beyond the end of an origin that was created again.
            first.last_seq = extent.last_seq;
        }
        let is_ephemeral =
            info.config.is_some_and(|config| !config.is_durable()) && self.source.consumer.is_none();
        let attachment = (!is_misplaced).then_some(attachment);
        let (answer, first) = match report {
            Some(report) => (report, Some(first)),
            None => (first, None),
        };
        state.consumer =
            Some(Consumer { name: info.name, is_ephemeral, api, probe, distance, inbox, attachment, first });
        Ok(answer)
    }

    /// Creates the consumer with this configuration and for this identity of the origin, or resets a user's. A request for an
    /// earlier page of terms does neither.
    async fn ask(
        &self,
        api: &mut OriginApi,
        config: &ConsumerConfig,
        identity: &str,
        reader: &Reader,
        page: Option<u64>,
    ) -> Result<Response, Error> {
        if let Some(consumer) = &self.source.consumer {
            return reset(api, &self.source.name, consumer, reader, page).await;
        }
        let mut config = config.clone();
        if let Some(end) = page {
            config.metadata.insert(terms::PAGE_KEY.to_owned(), end.to_string());
        }
        self.create(api, config, reader, identity).await
    }

    /// Adds the earlier terms to those that the origin has shown. `None` if the reader must attach again.
    async fn all_terms(
        &self,
        api: &mut OriginApi,
        config: &ConsumerConfig,
        identity: &str,
        reader: &Reader,
        shown: &ConsumerConfig,
        known: &mut Terms,
    ) -> Result<Option<TermReport>, Error> {
        let Some(latest) = shown_terms(shown) else { return Ok(None) };
        let mut pages = TermPages::new(&latest.terms, known);
        while let Some(end) = pages.next_end() {
            let Response { info, .. } = self.ask(api, config, identity, reader, Some(end)).await?;
            if !info.config.as_ref().and_then(shown_terms).is_some_and(|page| pages.add(&page.terms)) {
                return Ok(None);
            }
        }
        *known = pages.finish();
        Ok(Some(TermReport { terms: known.clone(), ..latest }))
    }

    /// Moves an inherited consumer back to what this stream has. The stream that it took over from may have acknowledged more,
    /// and the origin may still have that. True if the reader must attach again, to get no earlier delivery.
    async fn rewind(
        &self,
        api: &mut OriginApi,
        info: &ConsumerInfo,
        reader: &Reader,
        state: &mut State,
    ) -> bool {
        let is_inherited = reader.home.is_some() && self.source.consumer.is_none();
        let Some(config) = info.config.as_ref().filter(|config| is_inherited && config.is_durable()) else {
            return false;
        };
        let next = (reader.stored + 1).max(config.opt_start_seq);
        if info.ack_floor.stream_seq.0 < next || std::mem::replace(&mut state.has_rewound, true) {
            return false;
        }
        // An import may not allow the request, so it is tried once.
        if let Err(failure) =
            api.provide(&call::consumer_reset(&self.source.name, &info.name, next), b"").await
        {
            tracing::warn!(
                "stream '{}' may lack the messages of '{}' from sequence {next} to {}, which went to its former origin: {}",
                reader.stream,
                self.source.name,
                info.ack_floor.stream_seq.0,
                self.error(reader, failure).description
            );
        }
        true
    }

    /// Creates the consumer, asking for less each time that the origin turns out to be too old.
    async fn create(
        &self,
        api: &mut OriginApi,
        mut config: ConsumerConfig,
        reader: &Reader,
        mut identity: &str,
    ) -> Result<Response, Error> {
        let mut level = if reader.mirrors { LEVEL_SOURCING } else { LEVEL_IDENTITY };
        loop {
            let mut header = HeaderBuilder::new();
            if level >= LEVEL_SOURCING {
                header.push_number("Nats-Required-Api-Level", level);
            }
            if level >= LEVEL_IDENTITY {
                header.push(IDENTITY_HEADER, identity);
            }
            let create = self.create_call(&config);
            match api.provide(&create, &header.finish()).await {
                Err(Error::Api(error))
                    if error.err_code == code::STREAM_IDENTITY_MISMATCH && !identity.is_empty() =>
                {
                    // The origin was created anew, so all of its messages are new.
                    (identity, config.deliver_policy) = ("", DeliverPolicy::All);
                    (config.opt_start_seq, config.opt_start_time) = (0, None);
                }
                Err(Error::Api(error)) if TOO_OLD.contains(&error.err_code) && level >= LEVEL_SOURCING => {
                    level -= 1;
                    if level < LEVEL_SOURCING {
                        (config.sourcing, config.name) =
                            (false, format!("{}-{}", config.name, nuid::generate(8)));
                    }
                }
                outcome => return outcome,
            }
        }
    }

    fn create_call(&self, config: &ConsumerConfig) -> Call<ConsumerInfo> {
        let stream_name = self.source.name.clone();
        let request = ConsumerCreateRequest { stream_name, config: config.clone(), ..Default::default() };
        // With the filter in the subject, an export can restrict what the reader gets. Without one, nats-server names
        // only the stream, and exports are written for that.
        let mut create = call::consumer_create_filtered(&request);
        if config.filter_subject.is_empty() {
            create.target = Endpoint::ConsumerCreate.target(&[&self.source.name]);
        }
        create
    }

    /// Whether the account imports the origin's API, but not its flow control subjects. An origin in another cluster cannot see that.
    fn lacks_flow_import(&self, router: &Router, config: &ConsumerConfig) -> bool {
        let account = router.account(&self.account);
        let create = self.create_call(config).target.subject_under(self.api_prefix());
        let reply = format!("$JS.FC.{}.{}.0", self.source.name, config.name);
        account.imports_service(create.as_bytes()) && !account.imports_service(reply.as_bytes())
    }

    fn probe(
        &self,
        server: &Server,
        api: &mut OriginApi,
        config: &ConsumerConfig,
    ) -> Result<Arc<Probe>, Error> {
        let (attach, body) = match &self.source.consumer {
            Some(consumer) => (call::consumer_reset(&self.source.name, &consumer.name, 0), INVALID_RESET),
            None => (self.create_call(config), INVALID_CREATE),
        };
        api.probe_with(server.router(), &self.account, &attach, body, self.probe_waits.clone())
    }

    fn config(
        &self,
        nodes: &Nodes,
        request: &FetchRequest,
        reader: &Reader,
        deliver_subject: String,
    ) -> ConsumerConfig {
        // A source goes back when its origin uses sequences again.
        let stored = reader.stored.min(request.from.saturating_sub(1));
        let start_seq = if stored > 0 { stored + 1 } else { request.start_seq };
        let start_time = request.start_time.filter(|_| start_seq == 0).map(Timestamp);
        let (filter_subject, filter_subjects) = match &request.filters[..] {
            [one] => (one.clone(), Vec::new()),
            others => (String::new(), others.to_vec()),
        };
        let kind = if reader.mirrors { "mirror" } else { "src" };
        let metadata =
            [("acc", self.account.as_str()), ("domain", nodes.domain()), ("stream", &reader.stream)];
        let metadata = metadata.into_iter().filter(|(_, value)| !value.is_empty());
        let next = (request.witness != 0 && !reader.mirrors).then(|| request.from.max(request.start_seq));
        ConsumerConfig {
            name: self.consumer_name(reader),
            deliver_policy: match (start_seq, start_time) {
                (1.., _) => DeliverPolicy::ByStartSequence,
                (0, Some(_)) => DeliverPolicy::ByStartTime,
                (0, None) => DeliverPolicy::All,
            },
            opt_start_seq: start_seq,
            opt_start_time: start_time,
            ack_policy: AckPolicy::None,
            ack_wait: ACK_WAIT,
            max_deliver: 1,
            filter_subject,
            filter_subjects,
            flow_control: true,
            deliver_subject,
            idle_heartbeat: HEARTBEAT,
            inactive_threshold: INACTIVE_THRESHOLD,
            direct: true,
            sourcing: true,
            metadata: metadata
                .map(|(key, value)| (format!("_nats.{kind}.{key}"), value.to_owned()))
                .chain((request.witness != 0).then(|| (witness::KEY.to_owned(), request.witness.to_string())))
                .chain(next.map(|seq| (terms::NEXT_KEY.to_owned(), seq.to_string())))
                .chain(readers::epoch_metadata(reader))
                .collect(),
            ..ConsumerConfig::default()
        }
    }

    /// The same for every attempt, leader and site, because a work queue or interest origin keeps a durable of it.
    fn consumer_name(&self, reader: &Reader) -> String {
        let kind = if reader.mirrors { "MIRROR" } else { "SRC" };
        let Home { site, created } = reader.home.as_ref().unwrap_or(&self.home);
        format!("JS_{kind}_{}", short_hash(&format!("{site} {} {created} {}", self.account, reader.consumer)))
    }

    /// New for every attempt, so that no delivery of an earlier consumer arrives.
    fn deliver_subject(&self, reader: &Reader) -> String {
        if let Some(consumer) = &self.source.consumer {
            return consumer.deliver_subject.clone();
        }
        let prefix = self.source.external.as_ref().map(|external| external.deliver.as_str());
        let prefix = prefix.filter(|prefix| !prefix.is_empty()).unwrap_or("$JS");
        format!("{prefix}.{}.{}", if reader.mirrors { 'M' } else { 'S' }, nuid::generate(12))
    }

    /// Deletes the consumer, so that the origin keeps no messages for this reader. It stays if a copy of the stream in another
    /// site has taken it over.
    async fn leave(&self, server: &Server, reader: &Reader, state: &mut State) -> FetchAnswer {
        let name = state.consumer.take().map_or_else(|| self.consumer_name(reader), |consumer| consumer.name);
        let Ok(mut api) = self.api(server.router()) else { return FetchAnswer::default() };
        // An import may not allow this request.
        if !server.links().status().is_empty()
            && let Ok(Response { info, .. }) =
                api.provide(&call::consumer_info(&self.source.name, &name), b"").await
            && info.config.is_some_and(|config| readers::epoch_of(&config) > reader.epoch)
        {
            return FetchAnswer::default();
        }
        match api.delete(&name).await {
            Ok(()) => FetchAnswer::default(),
            Err(Error::Api(error)) if error.err_code == code::CONSUMER_NOT_FOUND => FetchAnswer::default(),
            Err(failure) => FetchAnswer::refused(&self.error(reader, failure)),
        }
    }

    fn api(&self, router: &Arc<Router>) -> Result<OriginApi, Error> {
        // The name becomes a token of the request's subject.
        let stream = StreamName::parse(&self.source.name).map_err(|_| INVALID_SUBJECT)?;
        Ok(OriginApi::new(router, &self.account, self.api_prefix(), stream))
    }

    fn api_prefix(&self) -> &str {
        self.source.external.as_ref().map_or("", |external| &external.api)
    }

    /// The error that stream info shows.
    fn error(&self, reader: &Reader, failure: Error) -> ApiError {
        let subjects = format!("{}.CONSUMER.>", self.api_prefix());
        let text = match (failure, self.source.site()) {
            (Error::Api(error), _) => return error,
            (Error::Request(RequestError::NoResponders), Some(site)) => format!(
                "no responders on {subjects}: no leaf link, cluster gateway or import leads there, and site {site:?} is not listed \
                 in levee.links.remotes"
            ),
            (Error::Request(RequestError::NoResponders), None) => {
                format!("no responders on {subjects}: no import or leaf link leads there")
            }
            (Error::Timeout | Error::Request(RequestError::Closed), _) => {
                format!("no response on {subjects}")
            }
            (Error::Malformed(_) | Error::Status { .. }, _) => format!("invalid response on {subjects}"),
            (Error::Forbidden(_) | Error::Request(RequestError::Refused(_)), _) => {
                "invalid name or API prefix of the origin".to_owned()
            }
        };
        if reader.mirrors {
            ApiError::mirror_consumer_setup_failed(text)
        } else {
            ApiError::source_consumer_setup_failed(text)
        }
    }
}

impl Link for External {
    fn fetch(&self, request: FetchRequest) -> BoxFuture<'_, FetchAnswer> {
        Box::pin(async move { self.next(&request).await.unwrap_or_else(unreachable) })
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move { self.state.lock().await.consumer = None })
    }

    fn stall(&self, mirrors: bool) -> Option<ApiError> {
        self.probe_waits.any().then(|| self.error(&Reader { mirrors, ..Reader::default() }, Error::Timeout))
    }

    fn hindrance(&self, now: Timestamp) -> Option<Hindrance> {
        self.state.try_lock().ok()?.consumer.as_ref()?.attachment.as_ref()?.hindrance(now)
    }

    fn waits_in_rpc(&self) -> bool {
        false
    }
}

/// Resets a user-created consumer to its ack floor.
async fn reset(
    api: &mut OriginApi,
    stream: &str,
    consumer: &SourceConsumer,
    reader: &Reader,
    page: Option<u64>,
) -> Result<Response, Error> {
    let request = match page {
        None => call::consumer_reset(stream, &consumer.name, 0),
        Some(terms::LATEST) => call::consumer_reset_with_terms(stream, &consumer.name),
        Some(end) => call::consumer_terms(stream, &consumer.name, end),
    };
    let response = api.provide(&request, b"").await?;
    if response.info.config.as_ref().is_some_and(|config| config.ack_policy == AckPolicy::FlowControl) {
        return Ok(response);
    }
    Err(Error::Api(if reader.mirrors {
        ApiError::mirror_consumer_requires_flow_control()
    } else {
        ApiError::source_consumer_requires_flow_control()
    }))
}

/// The response that an origin in the reader's own account gives to a request for its terms.
fn response_with(report: &TermReport) -> FetchAnswer {
    FetchAnswer {
        block: serde_json::to_vec(report).expect("it has no maps").into(),
        ..FetchAnswer::default()
    }
}

/// Where a new or reset consumer starts.
fn start_of(info: &ConsumerInfo, identity: String, now: Timestamp) -> FetchAnswer {
    // A mirror skips to this sequence, so it must not include deliveries that are already on their way.
    let through = if info.delivered.consumer_seq == 0 { info.delivered.stream_seq.0 } else { 0 };
    FetchAnswer {
        identity,
        // The origin's creation time is unknown, but the identity that answers now is its latest.
        born: now.0,
        from: through.saturating_add(1),
        through,
        pending: Some(info.num_pending),
        ..FetchAnswer::default()
    }
}
