//! Represents readers as consumers of their origin. An origin with interest or work queue retention must know
//! its readers and their stored positions. So its leader creates a consumer for each reader, as nats-server
//! does, and settles the messages that the reader reports as stored. Other origins do not track their
//! readers.
//!
//! A reader keeps its consumer when its stream moves to another site, because the name derives from the stream's
//! [home](levee_protocol::feed::Home). Its epoch is a fencing token: a cut-off former origin may still read, but it can no longer
//! settle messages or delete the consumer.
//!
//! The consumer starts where the reader does, so earlier messages are not settled and stay.

use std::cmp::Ordering;

use levee_protocol::api::stream_source::short_hash;
use levee_protocol::api::{
    AckPolicy, ConsumerConfig, ConsumerCreateAction, DeliverPolicy, ReplayPolicy, RetentionPolicy,
    StreamConfig, StreamSource,
};
use levee_protocol::command::meta::StreamAssignment;
use levee_protocol::command::progress::{SettledRun, Settlement};
use levee_protocol::command::{ConsumerProgress, Progress, StreamCommand};
use levee_protocol::ids::{ConsumerName, Seq};
use levee_protocol::mirror::{FetchRequest, Reader};
use levee_protocol::time::{Nanos, Timestamp};

use super::{FetchMode, Puller, identity_of, position, server};
use crate::consumer::Ledger;
use crate::stream::{MessageView, ReadFailed, StreamMachine};

/// The value that nats-server uses for such a consumer.
const MAX_ACK_PENDING: i64 = 1000;
/// The metadata key for the Raft group of the reader's stream.
const GROUP: &str = "_levee.reader.group";
/// The metadata key for the reader's site, if it is remote.
const SITE: &str = "_levee.reader.site";
/// The metadata keys for [`Reader::epoch`] and [`Reader::created`], if the reader has moved.
const EPOCH: &str = "_levee.reader.epoch";
const CREATED: &str = "_levee.reader.created";

/// The name of a reader's consumer, derived from the reader's stream and the source key.
#[must_use]
pub fn consumer_name(stream: &str, key: &str) -> String {
    let kind = if key.is_empty() { "MIRROR" } else { "SRC" };
    format!("JS_{kind}_{}", short_hash(&format!("{stream} {key}")))
}

/// The name of a remote reader's consumer, derived from its home site and its local consumer name.
#[must_use]
pub(crate) fn remote_consumer_name(site: &str, name: &str, mirrors: bool) -> String {
    let kind = if mirrors { "MIRROR" } else { "SRC" };
    format!("JS_{kind}_{}", short_hash(&format!("{site} {name}")))
}

/// Gives a reader in `site` the name by which an origin in `origin_site` knows it. Streams of the same name with different homes
/// must not share a consumer.
pub fn identify(reader: &mut Reader, site: &str, origin_site: &str) {
    let home = reader.home.as_ref().map_or(site, |home| &home.site);
    let is_foreign = home != origin_site;
    reader.replaces.clear();
    if is_foreign {
        let name = remote_consumer_name(home, &reader.consumer, reader.mirrors);
        let plain = std::mem::replace(&mut reader.consumer, name);
        if site == origin_site {
            // `initial_requests` knows no homes.
            reader.replaces = plain;
        }
    }
    if is_foreign || site != origin_site {
        site.clone_into(&mut reader.site);
    }
}

/// Returns the next command that the origin must apply to track a reader before it responds, or `None` if it
/// is up to date. Applying the command can make another one necessary.
pub fn tracking_command(
    machine: &StreamMachine,
    view: &dyn MessageView,
    request: &FetchRequest,
    now: Timestamp,
) -> Result<Option<StreamCommand>, ReadFailed> {
    // Consumers cause no removals from a frozen stream.
    let Some(reader) = request.reader.as_ref().filter(|_| !machine.site().is_frozen()) else {
        return Ok(None);
    };
    let retention = machine.config().map_or(RetentionPolicy::Limits, |config| config.retention);
    if retention == RetentionPolicy::Limits && !reader.leaves {
        return Ok(None);
    }
    let Some(name) = name_at(machine, reader) else { return Ok(None) };
    let known = machine.consumer(&name);
    if known.is_some_and(|known| !known.config().sourcing) {
        return Ok(None);
    }
    let identity = server::identity(machine);
    let restored_to = machine.restored_to();
    let has = position::stored_at_origin(machine, request, reader);
    let stored = Seq(has).min(machine.last_seq());
    if reader.leaves {
        let Some(known) = known.filter(|known| compare_owner(known, reader).is_le()) else {
            return Ok(None);
        };
        // Settle first: a work queue keeps unsettled messages when the consumer is deleted.
        let is_behind = compare_owner(known, reader).is_eq() && known.ack_state().floor().stream < stored;
        return Ok(Some(if is_behind {
            settle(known, name, stored, now)
        } else {
            StreamCommand::DeleteConsumer { now, name, incarnation: None }
        }));
    }
    let Some(known) = known else {
        let read = identity_of(&reader.identity);
        let from = match (has, restored_to) {
            // Such a mirror stops, and the messages stay for the one that replaces it.
            (0, _) if reader.mirrors && !read.is_empty() && read != identity => {
                server::first_wanted(machine, view, &from_its_start(request), &identity)?
            }
            (0, _) => server::first_wanted(machine, view, request, &identity)?,
            // The next command settles the restored messages that the reader already has.
            (_, 1..) => server::first_wanted(machine, view, &from_its_start(request), &identity)?,
            (has, 0) => Seq(has).next(),
        };
        return Ok(Some(create(machine, request, reader, name, from, now)));
    };
    match compare_owner(known, reader) {
        Ordering::Less => return Ok(Some(replace_reader(retention, known, reader, name, now))),
        Ordering::Greater => return Ok(None),
        Ordering::Equal => {}
    }
    if !reader.replaces.is_empty()
        && let Ok(name) = ConsumerName::parse(&reader.replaces)
        && machine.consumer(&name).is_some_and(|replaced| replaced.config().sourcing)
    {
        return Ok(Some(StreamCommand::DeleteConsumer { now, name, incarnation: None }));
    }
    let is_behind = known.ack_state().floor().stream < stored;
    Ok(is_behind.then(|| settle(known, name, stored, now)))
}

/// The name of a reader's consumer. It gets a suffix if an earlier stream of the reader's name has moved away with the plain one.
fn name_at(machine: &StreamMachine, reader: &Reader) -> Option<ConsumerName> {
    let plain = ConsumerName::parse(&reader.consumer).ok()?;
    let created = reader.created.to_string();
    let is_taken = machine.consumer(&plain).is_some_and(|known| {
        !is_same_site(known, reader)
            && known.config().metadata.get(CREATED).is_some_and(|other| *other != created)
    });
    let suffixed = ConsumerName::parse(&format!("{plain}_{}", short_hash(&created))).ok();
    Some(suffixed.filter(|name| is_taken || machine.consumer(name).is_some()).unwrap_or(plain))
}

/// Settles everything up to `stored`.
fn settle(known: &Ledger, name: ConsumerName, stored: Seq, now: Timestamp) -> StreamCommand {
    let settled = SettledRun { first: stored, last: stored, how: Settlement::AckedAll };
    let progress = ConsumerProgress {
        name,
        incarnation: known.incarnation(),
        delivered: Vec::new(),
        passed: Vec::new(),
        through: Seq::NONE,
        waits: Vec::new(),
        dead: Vec::new(),
        settled: vec![settled],
    };
    StreamCommand::Progress(Progress { now, consumers: vec![progress] })
}

/// Returns the initial fetch requests that `stream` would send to this origin in its account, if it reads it.
/// `domain` is the cluster's JetStream domain, or empty.
#[must_use]
pub fn initial_requests(stream: &StreamAssignment, origin: &str, domain: &str) -> Vec<FetchRequest> {
    let config = &stream.config;
    let mirror = config.mirror.iter().map(|source| (source, String::new()));
    let sources = config.sources.iter().map(|source| (source, source.key()));
    let reads = |source: &StreamSource| {
        source.name == origin && source.is_near(domain) && source.consumer.is_none() && !config.sealed
    };
    let question = |(source, key): (&StreamSource, String)| {
        let reader = Reader {
            consumer: consumer_name(&config.name, &key),
            stream: config.name.clone(),
            mirrors: key.is_empty(),
            group: stream.group.0,
            ..Reader::default()
        };
        FetchRequest {
            account: stream.account.as_str().to_owned(),
            reader: Some(reader),
            ..Puller::of_mirror(source, 0).next_request(FetchMode::Immediate, Timestamp::ZERO)
        }
    };
    mirror.chain(sources).filter(|(source, _)| reads(source)).map(question).collect()
}

/// Returns the command that registers a reader before the origin leaves limits retention, under which it
/// tracks no readers. The consumer starts at the reader's configured start, and the reader's next request
/// settles what it has stored.
pub fn preregister_command(
    machine: &StreamMachine,
    view: &dyn MessageView,
    question: &FetchRequest,
    now: Timestamp,
) -> Result<Option<StreamCommand>, ReadFailed> {
    let Some(reader) = &question.reader else { return Ok(None) };
    let Ok(name) = ConsumerName::parse(&reader.consumer) else { return Ok(None) };
    if machine.consumer(&name).is_some() {
        return Ok(None);
    }
    let from = server::first_wanted(machine, view, question, &server::identity(machine))?;
    Ok(Some(create(machine, question, reader, name, from, now)))
}

/// Returns the command that creates a reader's consumer, starting at `from`.
fn create(
    machine: &StreamMachine,
    request: &FetchRequest,
    reader: &Reader,
    name: ConsumerName,
    from: Seq,
    now: Timestamp,
) -> StreamCommand {
    let start = (from > machine.first_seq().max(Seq(1))).then_some(from);
    let config = Box::new(config(request, reader, &name, start));
    StreamCommand::CreateConsumer { now, name, config, action: ConsumerCreateAction::Create, default_max: 0 }
}

fn from_its_start(request: &FetchRequest) -> FetchRequest {
    FetchRequest { from: 0, ..request.clone() }
}

/// Handles a consumer whose reader stream was deleted and recreated under the same name. A work queue keeps
/// its messages when the consumer is deleted, so the new stream gets a new consumer. Under interest retention
/// they would be removed, so the new stream takes over the existing one. So does the first reader of a consumer that came
/// from another site, which holds the messages that the reader has not copied yet, and a reader that has moved.
fn replace_reader(
    retention: RetentionPolicy,
    known: &Ledger,
    reader: &Reader,
    name: ConsumerName,
    now: Timestamp,
) -> StreamCommand {
    if retention == RetentionPolicy::WorkQueue
        && reader.home.is_none()
        && is_same_site(known, reader)
        && known.config().metadata.contains_key(GROUP)
    {
        return StreamCommand::DeleteConsumer { now, name, incarnation: None };
    }
    let mut config = Box::new(known.config().clone());
    config.metadata.retain(|key, _| ![SITE, EPOCH, CREATED].contains(&key.as_str()));
    config.metadata.extend(owner_metadata(reader));
    StreamCommand::CreateConsumer { now, name, config, action: ConsumerCreateAction::Update, default_max: 0 }
}

/// The metadata that says which stream a consumer represents.
fn owner_metadata(reader: &Reader) -> impl Iterator<Item = (String, String)> {
    let site = (!reader.site.is_empty()).then(|| (SITE.to_owned(), reader.site.clone()));
    let created = (reader.epoch > 1).then(|| (CREATED.to_owned(), reader.created.to_string()));
    [Some((GROUP.to_owned(), reader.group.to_string())), site, created, epoch_metadata(reader)]
        .into_iter()
        .flatten()
}

/// The metadata entry with which a reader that has moved claims its consumer.
#[must_use]
pub fn epoch_metadata(reader: &Reader) -> Option<(String, String)> {
    (reader.epoch > 1).then(|| (EPOCH.to_owned(), reader.epoch.to_string()))
}

/// The epoch of the reader that has claimed a consumer, or 0 if it has never moved.
#[must_use]
pub fn epoch_of(config: &ConsumerConfig) -> u64 {
    number(config, EPOCH)
}

/// Whether the stream that a consumer represents is older than `reader`, is that one, or has succeeded it. Raft groups give the
/// order within a site, and epochs between sites.
fn compare_owner(known: &Ledger, reader: &Reader) -> Ordering {
    if is_same_site(known, reader) {
        number(known.config(), GROUP).cmp(&reader.group)
    } else {
        epoch_of(known.config()).cmp(&reader.epoch).then(Ordering::Less)
    }
}

fn is_same_site(known: &Ledger, reader: &Reader) -> bool {
    known.config().metadata.get(SITE).map_or("", String::as_str) == reader.site
}

fn number(config: &ConsumerConfig, key: &str) -> u64 {
    config.metadata.get(key).and_then(|number| number.parse().ok()).unwrap_or(0)
}

/// The configuration with which to restore an archived consumer, or `None` to skip it. A reader's consumer is
/// recreated and settled on its next request. Under interest retention the messages would be removed before
/// that, so the archived consumer is restored to retain them. Its group is cleared, because the number may be
/// from another cluster.
pub(crate) fn restored(archived: &ConsumerConfig, retention: RetentionPolicy) -> Option<ConsumerConfig> {
    if archived.sourcing && retention != RetentionPolicy::Interest {
        return None;
    }
    let mut config = archived.clone();
    forget_group(&mut config);
    Some(config)
}

/// Frees a reader's consumer for the stream of the same name in another cluster.
pub(crate) fn forget_group(config: &mut ConsumerConfig) {
    config.metadata.remove(GROUP);
}

/// The site of the reader that a consumer represents, if it is another one than the origin's.
pub(crate) fn remote_site(config: &ConsumerConfig) -> Option<&str> {
    config.metadata.get(SITE).filter(|_| config.sourcing).map(String::as_str)
}

/// A mirror or source in another site that a stream keeps messages for.
#[derive(Debug, Eq, PartialEq)]
pub struct RemoteReader {
    /// The consumer that represents it.
    pub consumer: ConsumerName,
    /// That consumer's incarnation.
    pub incarnation: u64,
    /// The name of its stream.
    pub stream: String,
    /// That stream's Raft group, or 0 if it is unknown.
    pub group: u64,
}

/// The readers of a stream in another site.
#[must_use]
pub fn in_site(machine: &StreamMachine, site: &str) -> Vec<RemoteReader> {
    let remote = machine.consumers().filter(|(_, ledger)| remote_site(ledger.config()) == Some(site));
    remote
        .filter_map(|(name, ledger)| {
            let (stream, group) = (stream_of(ledger.config())?.clone(), number(ledger.config(), GROUP));
            Some(RemoteReader { consumer: name.clone(), incarnation: ledger.incarnation(), stream, group })
        })
        .collect()
}

/// The name of the stream that a consumer represents.
fn stream_of(consumer: &ConsumerConfig) -> Option<&String> {
    ["_nats.mirror.stream", "_nats.src.stream"].into_iter().find_map(|key| consumer.metadata.get(key))
}

/// Whether a consumer represents a reader that no longer exists. `find` looks up streams in the origin's
/// account.
pub fn is_orphan<'a>(
    consumer: &ConsumerConfig,
    origin: &str,
    find: impl FnOnce(&str) -> Option<&'a StreamConfig>,
) -> bool {
    if consumer.metadata.contains_key(SITE) {
        // An unreachable site may still need its messages.
        return false;
    }
    let Some(reader) = stream_of(consumer) else { return false };
    let Some(stream) = find(reader).filter(|_| consumer.sourcing) else { return consumer.sourcing };
    if stream.standby_of().is_some() {
        // It gets its sources when it is promoted, and then needs the messages that it has not copied.
        return false;
    }
    let is_it = |source: &StreamSource, key: &str| {
        source.name == origin && consumer.durable_name.starts_with(&consumer_name(reader, key))
    };
    let mirrors = stream.mirror.iter().any(|mirror| is_it(mirror, ""));
    let sources = stream.sources.iter().any(|source| is_it(source, &source.key()));
    stream.sealed || !(mirrors || sources)
}

fn config(
    request: &FetchRequest,
    reader: &Reader,
    name: &ConsumerName,
    start: Option<Seq>,
) -> ConsumerConfig {
    let (letter, kind) = if reader.mirrors { ('M', "mirror") } else { ('S', "src") };
    let metadata = [
        (format!("_nats.{kind}.acc"), request.account.clone()),
        (format!("_nats.{kind}.stream"), reader.stream.clone()),
    ];
    let (deliver_policy, opt_start_seq) = match start {
        Some(seq) => (DeliverPolicy::ByStartSequence, seq.0),
        None => (DeliverPolicy::All, 0),
    };
    let (filter_subject, filter_subjects) = match &request.filters[..] {
        [] => (String::new(), Vec::new()),
        [one] => (one.clone(), Vec::new()),
        several => (String::new(), several.to_vec()),
    };
    ConsumerConfig {
        durable_name: name.to_string(),
        name: name.to_string(),
        deliver_policy,
        opt_start_seq,
        ack_policy: AckPolicy::FlowControl,
        replay_policy: ReplayPolicy::Instant,
        max_deliver: -1,
        max_ack_pending: MAX_ACK_PENDING,
        flow_control: true,
        idle_heartbeat: Nanos::from_secs(1),
        deliver_subject: format!("$JS.{letter}.{}", short_hash(name.as_str())),
        sourcing: true,
        filter_subject,
        filter_subjects,
        metadata: metadata.into_iter().chain(owner_metadata(reader)).collect(),
        ..ConsumerConfig::default()
    }
}
