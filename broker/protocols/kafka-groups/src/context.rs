//! The inputs that accompany a request, and the state that all groups of an account share.

use kafka_protocol::ResponseError;
use levee_protocol::transaction;
use sha2::{Digest, Sha256};
use uuid::Uuid;

use crate::limits::{ADMISSION_BYTES_MAX, CLIENT_BYTES_MAX, MEMBERS_MAX, MEMORY_BYTES_MAX, NAME_BYTES_MAX};
use crate::messages::require;
use crate::{Epoch, PartitionLog, ReadIn, Response, Write};

/// The sender of a request.
#[derive(Clone, Copy)]
pub struct Caller<'a> {
    /// The request's API version.
    pub version: i16,
    /// The client id from the request header.
    pub client_id: &'a str,
    /// The client's address, as group descriptions show it.
    pub client_host: &'a str,
    /// The user's permissions.
    pub access: &'a dyn Access,
}

impl Caller<'_> {
    pub(crate) fn check_group(&self, id: &str) -> Result<(), ResponseError> {
        require(id.len() <= NAME_BYTES_MAX, ResponseError::InvalidGroupId)?;
        require(self.access.may_use_group(id), ResponseError::GroupAuthorizationFailed)
    }

    pub(crate) fn check_transaction(&self, name: &str) -> Result<(), ResponseError> {
        require((1..=transaction::NAME_BYTES_MAX).contains(&name.len()), ResponseError::InvalidRequest)?;
        require(self.access.may_use_transaction(name), ResponseError::TransactionalIdAuthorizationFailed)
    }

    pub(crate) fn check_topic(&self, name: &str) -> Result<(), ResponseError> {
        require(self.access.may_read_topic(name), ResponseError::TopicAuthorizationFailed)
    }

    /// Like [`Self::check_topic`], for a group that is to read the topic.
    pub(crate) fn check_consuming(&self, name: &str) -> Result<(), ResponseError> {
        self.check_topic(name)?;
        require(self.access.allows_groups(name), ResponseError::PolicyViolation)
    }
}

/// A user's permissions. The names come from clients and can be any text.
pub trait Access {
    /// Whether the user may join, describe and delete the group, and use its offsets.
    fn may_use_group(&self, group: &str) -> bool;
    /// Whether the user may subscribe to the topic and use its offsets.
    fn may_read_topic(&self, topic: &str) -> bool;
    /// False if the topic removes records regardless of groups, which would then miss them.
    fn allows_groups(&self, _topic: &str) -> bool {
        true
    }
    /// Whether the user may use and describe the transactional id.
    fn may_use_transaction(&self, _name: &str) -> bool {
        true
    }
    /// Whether the user may add the topic's partitions to a transaction.
    fn may_write_topic(&self, _topic: &str) -> bool {
        true
    }
}

/// The topics of the account.
pub trait Topics {
    /// Looks up a topic.
    fn get(&self, name: &str) -> Option<Topic>;
    /// Lists all topics, in any order.
    fn names(&self) -> Vec<String>;
    /// A number that changes whenever `get`, `names` or a lineage may have changed.
    fn revision(&self) -> u64;
    /// False while the topic exists, but its id or the lineage of a partition cannot be determined.
    fn is_known(&self, name: &str) -> bool;
    /// Looks up a partition. `None` while it has no leader.
    fn log(&self, _name: &str, _partition: i32) -> Option<PartitionLog<'_>> {
        None
    }
    /// When the stream of a partition was created, if that is no standby and has been unreachable for longer than an election takes.
    fn creation_of_offline(&self, _name: &str, _partition: i32) -> Option<i64> {
        None
    }
    /// The partition's latest epoch whose number is at most `number_max`. `None` while the partition has no leader.
    fn epoch(&self, name: &str, partition: i32, number_max: i32) -> Option<Epoch> {
        Some(ReadIn::of(self.log(name, partition)?.lineage, Some(number_max)).last_fork)
    }
    /// For an implementation without [`log`](Self::log): the offset from which the partition may have other records than
    /// `epoch` had. `None` for the current epoch.
    fn end_of_epoch(&self, _name: &str, _partition: i32, _epoch: Epoch) -> Option<i64> {
        None
    }
}

/// An existing topic.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Topic {
    /// Differs from the id of every other topic, including earlier ones of the same name.
    pub id: Uuid,
    /// The number of partitions.
    pub partitions: i32,
}

/// Identifies a request until it has a response.
#[derive(Clone, Copy, Default, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) struct Ticket(pub(crate) u64);

/// The time, the account's usage, and the effects so far.
#[derive(Default)]
pub(crate) struct Context {
    pub(crate) now_ms: i64,
    /// The current request.
    pub(crate) ticket: Ticket,
    pub(crate) seed: u64,
    /// The last loss of the stream that holds the coordinator's state.
    pub(crate) last_loss: i64,
    pub(crate) transaction_timeout_ms_max: i32,
    pub(crate) memory_bytes: usize,
    pub(crate) offset_count: usize,
    /// The current group's size may have changed, or one of its deadlines may be earlier.
    pub(crate) must_reindex: bool,
    /// The current group's membership must be written. Implies `must_reindex`.
    pub(crate) must_store: bool,
    pub(crate) writes: Vec<Write>,
    pub(crate) responses: Vec<(Ticket, Response)>,
    /// The size of the reports among `responses`.
    pub(crate) reported_bytes: usize,
}

impl Context {
    pub(crate) fn respond(&mut self, response: Response) {
        self.responses.push((self.ticket, response));
    }

    pub(crate) fn after(&self, delay_ms: impl Into<i64>) -> i64 {
        self.now_ms.saturating_add(delay_ms.into())
    }

    /// Derives a member id for the current request. franz-go relies on a static member's id starting with its
    /// instance id and a dash.
    pub(crate) fn member_id(&self, prefix: &str) -> String {
        format!("{}-{}", truncated(prefix), Uuid::from_bytes(self.unique("")))
    }

    /// Bytes that differ for each request, time and `purpose`.
    pub(crate) fn unique(&self, purpose: &str) -> [u8; 16] {
        let input = [self.seed.to_be_bytes(), self.ticket.0.to_be_bytes(), self.now_ms.to_be_bytes()];
        let hash = Sha256::new().chain_update(input.as_flattened()).chain_update(purpose).finalize();
        std::array::from_fn(|at| hash[at])
    }

    pub(crate) fn admit_member(&self, members: usize) -> Result<(), ResponseError> {
        let fits = members < MEMBERS_MAX && self.memory_bytes < ADMISSION_BYTES_MAX;
        require(fits, ResponseError::GroupMaxSizeReached)
    }

    /// The size up to which a membership that now has `bytes` may grow, under the `limit` of its protocol.
    pub(crate) fn membership_bytes_max(&self, bytes: usize, limit: usize) -> usize {
        limit.min(bytes + MEMORY_BYTES_MAX.saturating_sub(self.memory_bytes))
    }
}

/// Cuts a client id or host to its limit.
pub(crate) fn truncated(text: &str) -> String {
    (0..=text.len().min(CLIENT_BYTES_MAX))
        .rev()
        .find_map(|end| text.get(..end))
        .unwrap_or_default()
        .to_owned()
}
