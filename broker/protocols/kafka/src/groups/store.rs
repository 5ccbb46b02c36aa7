//! The stream of an account's groups, which keeps one message per group, committed offset and transactional id.

use levee_kafka_groups::{Coordinator, Write};
use levee_protocol::api::replicas::REPLICAS_DEFAULT;
use levee_protocol::api::site::Role;
use levee_protocol::api::{ApiError, DiscardPolicy, RetentionPolicy, StreamConfig, call};
use levee_protocol::ids::{AccountName, GroupId, Seq};
use levee_protocol::topic::GROUPS_STREAM;
use levee_replica::log::{Log, Page, Run};
use levee_router::{Inbound, InboundItem, MessageRef};

use crate::error::Code;
use crate::server::Server;
use crate::user::User;

/// Of one read and one append.
const PAGE_BYTES: usize = 1 << 20;
/// An empty message replaces a value, and then expires.
const DELETION_HEADER: &[u8] = b"NATS/1.0\r\nNats-TTL: 60\r\n\r\n";

/// The configuration of a new stream of groups.
#[must_use]
pub fn groups_stream(num_replicas: i32) -> StreamConfig {
    StreamConfig {
        name: GROUPS_STREAM.to_owned(),
        description: "Kafka consumer groups and their offsets".to_owned(),
        subjects: vec!["$KAFKA.group.>".to_owned(), "$KAFKA.offset.>".to_owned()],
        num_replicas,
        max_msgs_per_subject: 1,
        discard: DiscardPolicy::New,
        allow_msg_ttl: true,
        ..StreamConfig::default()
    }
}

/// The stream, if this server leads it and may write to it.
pub(super) fn open(server: &Server, account: &AccountName) -> Option<Log> {
    let jetstream = &server.jetstream;
    let group = jetstream
        .server
        .directory()
        .group(account, GROUPS_STREAM)
        .filter(|_| jetstream.server.accounts().may_have_streams(account))?;
    Log::open(&jetstream.host, group).filter(is_writable)
}

pub(super) fn is_writable(log: &Log) -> bool {
    log.is_current() && log.position().is_some_and(|position| position.role == Role::Origin)
}

pub(super) fn is_leaderless(server: &Server, account: &AccountName) -> bool {
    let directory = server.jetstream.server.directory();
    directory.group(account, GROUPS_STREAM).is_some_and(|group| directory.ready_leader(group).is_none())
}

pub(super) async fn find_or_create(user: &User) -> Result<GroupId, String> {
    let (server, account) = (&user.server, &user.account);
    let find = || server.jetstream.server.directory().group(&account.name, GROUPS_STREAM);
    if find().is_none() {
        if let Some(site) = server.stands_by_for(&account.name) {
            return Err(format!("this site only stands by; connect to site {site}"));
        }
        // Groups must outlast a server even if topics have one replica by default.
        let of_topics = server.default_replicas() as i32;
        let config = groups_stream(if of_topics > REPLICAS_DEFAULT { of_topics } else { 0 });
        if let Err(refusal) = user.call(&call::stream_create(&config)).await
            && !matches!(refusal.code, Code::TopicAlreadyExists | Code::RequestTimedOut)
        {
            let cause =
                format!("{GROUPS_STREAM} can not be created: {}", refusal.message.unwrap_or_default());
            account.failure.record(&account.name, cause.clone());
            return Err(cause);
        }
    }
    find().ok_or_else(|| format!("{GROUPS_STREAM} is being created"))
}

/// Returns the last sequence. Skips values that do not decode, so that one of them cannot stop all groups.
pub(super) async fn load<T>(log: &Log, coordinator: &mut Coordinator<T>) -> Result<Seq, ApiError> {
    let (mut next, mut skipped) = (Seq(1), Vec::new());
    let last = loop {
        let read = log.read(next..=Seq(u64::MAX), PAGE_BYTES, |seq, record| {
            if !record.payload.is_empty()
                && coordinator.load(&String::from_utf8_lossy(record.subject), record.payload).is_err()
            {
                skipped.push(seq);
            }
        });
        let Page { through, last, .. } = read.await?;
        if through >= last {
            break last;
        }
        next = through.next();
        tokio::task::yield_now().await;
    };
    if let Some(first) = skipped.first() {
        let (account, count) = (&log.stream().account, skipped.len());
        tracing::error!(
            "skipped {count} messages of {GROUPS_STREAM} in account {account} that do not decode, the first at sequence {first}"
        );
    }
    Ok(last)
}

/// Commits the writes in order. See [`Run::is_free`]; the coordinator's own limits bound its stream.
pub(super) async fn commit(log: &Log, writes: &[Write], is_free: bool) -> Result<(), ApiError> {
    check_limits(&log.stream().config)?;
    let mut writes = writes.iter().peekable();
    while writes.peek().is_some() {
        let (mut chunk, mut items) = (Vec::new(), Vec::new());
        while chunk.len() < PAGE_BYTES
            && let Some(Write { subject, value }) = writes.next()
        {
            let (header, payload) =
                value.as_deref().map_or((DELETION_HEADER, &b""[..]), |value| (b"", value));
            items.push(InboundItem::append(
                &mut chunk,
                MessageRef { subject: subject.as_bytes(), header, payload, reply: b"" },
            ));
        }
        log.append(Run { messages: Inbound { chunk: chunk.into(), items }, is_free, ..Run::default() })
            .await?;
    }
    Ok(())
}

/// An operator may have edited the stream so that it would drop offsets, or bring back deleted ones.
fn check_limits(config: &StreamConfig) -> Result<(), ApiError> {
    let keeps_all = config.retention == RetentionPolicy::Limits
        && config.discard == DiscardPolicy::New
        && config.max_age.is_zero();
    if keeps_all && config.max_msgs_per_subject == 1 {
        return Ok(());
    }
    Err(ApiError::stream_invalid_config(format_args!(
        "{GROUPS_STREAM} must have limits retention, discard new, no max_age and one message per subject"
    )))
}
