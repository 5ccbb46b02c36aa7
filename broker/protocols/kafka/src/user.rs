//! An authenticated client, and what its NATS permissions let it do.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use levee_kafka_groups::Access;
use levee_kafka_wire::names::stream_of_topic;
use levee_kafka_wire::permission;
use levee_protocol::api::endpoints::Endpoint;
use levee_protocol::api::{Call, RetentionPolicy, StreamConfig};
use levee_protocol::ids::NodeId;
use levee_protocol::topic::GROUPS_STREAM;
use levee_protocol::transaction;
use levee_router::ClientInfo;
use levee_router::local_client::LocalUser;
use levee_stream_handle::{Options, Streams};
use tokio::time::Instant;

use crate::brokers::Broker;
use crate::error::{Code, Refusal};
use crate::groups::LastCommit;
use crate::server::{Account, Server};
use crate::topics::{Topic, default_subject};

/// The consumer in the subject whose permission stands for fetching.
const CONSUMER: &str = "kafka";
const RETRY_PAUSE: Duration = Duration::from_millis(250);

/// The user of one connection. The connection ends if its permissions or limits change.
pub(crate) struct User {
    pub(crate) server: Arc<Server>,
    pub(crate) account: Arc<Account>,
    pub(crate) client: ClientInfo,
    pub(crate) max_payload: usize,
    /// The name of the listener that it uses.
    pub(crate) listener: String,
    pub(crate) last_commit: LastCommit,
}

impl User {
    /// The live servers, at the addresses that this client can reach. Those in lame duck mode refuse connections, and are left out
    /// unless there is no other, or the account's connected clients still need them.
    pub(crate) async fn brokers(&self) -> BTreeMap<NodeId, Broker> {
        let Server { jetstream, brokers, broker_states, .. } = &*self.server;
        let live = brokers.live(jetstream, &self.listener).await;
        let is_dropped = |node| broker_states.is_leaving(jetstream, node) && !self.depends_on(node);
        let (dropped, kept): (BTreeMap<_, _>, BTreeMap<_, _>) =
            live.into_iter().partition(|(node, _)| is_dropped(*node));
        if kept.is_empty() { dropped } else { kept }
    }

    /// Whether a server leads any of the account's partitions, or its coordinator. This cannot depend on the topics of one
    /// request, because librdkafka disconnects from a broker that any response omits.
    fn depends_on(&self, node: NodeId) -> bool {
        let (directory, account) = (self.server.jetstream.server.directory(), &self.account.name);
        let topics = self.server.topics(account);
        let mut groups = topics.iter().flat_map(Topic::groups).chain(directory.group(account, GROUPS_STREAM));
        groups.any(|group| directory.ready_leader(group) == Some(node))
    }

    #[inline]
    pub(crate) fn may_publish(&self, subject: &[u8]) -> bool {
        self.client.permissions.as_ref().is_none_or(|permissions| permissions.may_publish(subject))
    }

    /// As with a NATS consumer, only a `deny` hides a stored message.
    #[inline]
    pub(crate) fn may_receive(&self, subject: &[u8]) -> bool {
        self.client.permissions.as_ref().is_none_or(|permissions| !permissions.denies_delivery(subject, b""))
    }

    /// Whether [`Self::may_receive`] holds for every subject.
    pub(crate) fn may_receive_all(&self) -> bool {
        self.client
            .permissions
            .as_ref()
            .is_none_or(|permissions| permissions.grant().subscribe.deny.is_empty())
    }

    /// Requires the permission for a request of the JetStream API.
    pub(crate) fn require(&self, endpoint: Endpoint, names: &[&str]) -> Result<(), Refusal> {
        let subject = self.client.permissions.as_ref().map(|_| endpoint.target(names).subject());
        subject
            .filter(|subject| !self.may_publish(subject.as_bytes()))
            .map_or(Ok(()), |subject| Err(forbidden(subject.as_bytes())))
    }

    pub(crate) fn require_fetch(&self, stream: &str) -> Result<(), Refusal> {
        self.require(Endpoint::ConsumerCreate, &[stream, CONSUMER])
    }

    pub(crate) fn require_transaction(&self, name: &str) -> Result<(), Refusal> {
        if !(1..=transaction::NAME_BYTES_MAX).contains(&name.len()) {
            let rule = format_args!("a transactional id has 1 to {} bytes", transaction::NAME_BYTES_MAX);
            return Err(Refusal::new(Code::InvalidRequest, rule));
        }
        if self.may_use_transaction(name) {
            return Ok(());
        }
        Err(Refusal {
            code: Code::TransactionalIdAuthorizationFailed,
            ..forbidden(permission::of_transaction(name).as_bytes())
        })
    }

    /// Whether the user can do anything with a topic, and so may see its metadata.
    pub(crate) fn may_see(&self, stream: &str, config: &StreamConfig) -> bool {
        self.require_fetch(stream).is_ok()
            || self.require(Endpoint::StreamInfo, &[stream]).is_ok()
            || self.may_produce(config)
    }

    /// Whether the user may publish to any subject of a stream.
    fn may_produce(&self, config: &StreamConfig) -> bool {
        let Some(permissions) = &self.client.permissions else { return true };
        let allowed = permissions.grant().publish.allow.iter().map(|filter| filter.as_str());
        let mut produced = config.subjects.iter().map(String::as_str).chain(allowed).map(default_subject);
        let is_captured = |subject: &[u8]| {
            config.subjects.iter().any(|own| levee_protocol::subject::matches(own.as_bytes(), subject))
        };
        produced.any(|subject| is_captured(subject.as_bytes()) && self.may_publish(subject.as_bytes()))
    }

    /// Sends a management request in the user's name, for the audit log. The caller has checked the permission, which
    /// names the topic's stream also where the request names a partition.
    pub(crate) async fn call<R>(&self, call: &Call<R>) -> Result<R, Refusal> {
        let client = ClientInfo { permissions: None, ..self.client.clone() };
        let user = LocalUser { client, domain_prefix: None, max_payload: usize::MAX };
        Ok(Streams::start(self.server.jetstream.server.router(), user, Options::default()).call(call).await?)
    }

    /// Like [`Self::call`], for a request that may be repeated. With a deadline it takes that long, instead of the API's own few
    /// seconds.
    pub(crate) async fn call_until<R>(
        &self,
        call: &Call<R>,
        deadline: Option<Instant>,
    ) -> Result<(), Refusal> {
        let Some(deadline) = deadline else { return self.call(call).await.map(drop) };
        let attempts = async {
            loop {
                match self.call(call).await.map(drop) {
                    Err(refusal) if refusal.code == Code::RequestTimedOut => {}
                    outcome => return outcome,
                }
                tokio::time::sleep(RETRY_PAUSE).await;
            }
        };
        tokio::time::timeout_at(deadline, attempts).await.unwrap_or_else(|_| {
            Err(Refusal::new(
                Code::RequestTimedOut,
                "the request's timeout has passed; it may still take effect",
            ))
        })
    }
}

impl Access for User {
    fn may_use_group(&self, group: &str) -> bool {
        self.client
            .permissions
            .as_ref()
            .is_none_or(|permissions| permissions.may_publish(permission::of_group(group).as_bytes()))
    }

    fn may_read_topic(&self, topic: &str) -> bool {
        stream_of_topic(topic).is_none_or(|stream| self.require_fetch(&stream).is_ok())
    }

    fn allows_groups(&self, topic: &str) -> bool {
        let group =
            stream_of_topic(topic).and_then(|stream| self.server.group(&self.account.name, &stream, 0));
        let retention = self
            .server
            .jetstream
            .nodes
            .meta()
            .read(|meta| Some(meta.stream_of_group(group?)?.config.retention));
        retention.is_none_or(|retention| retention == RetentionPolicy::Limits)
    }

    fn may_use_transaction(&self, name: &str) -> bool {
        self.client
            .permissions
            .as_ref()
            .is_none_or(|permissions| permissions.may_publish(permission::of_transaction(name).as_bytes()))
    }

    fn may_write_topic(&self, topic: &str) -> bool {
        let config = || self.server.config(&self.server.topic(&self.account.name, topic)?);
        // A topic that is missing or a standby has no subjects, and is refused for that.
        self.client.permissions.is_none()
            || config().ok().is_none_or(|config| config.subjects.is_empty() || self.may_produce(&config))
    }
}

pub(crate) fn forbidden(subject: &[u8]) -> Refusal {
    Refusal::new(
        Code::TopicAuthorizationFailed,
        format_args!("this needs the permission to publish to {}", subject.escape_ascii()),
    )
}
