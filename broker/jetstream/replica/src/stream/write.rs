//! Hot path: the one way for messages into a leader's log (broker/design/streams.md). All work is per block, and the
//! ingest's callback is its only allocation here.
//!
//! A [`Writer`] gets the stream's transform together with the role check, is [admitted](Writer::admit), builds its block,
//! and proposes it through the [`Admitted`] value. Its variant selects the rules:
//!
//! | rule | `Publishes` | `Runs` | `Internal` | `Leader` | `Replay` |
//! |---|---|---|---|---|---|
//! | refused before the log by | a standby | a standby or fence | a standby or fence | | |
//! | refused while zero-loss mode has no standby | yes | yes | yes | | |
//! | refused while a new partition waits for its consumers | yes | yes | yes | | |
//! | refused unless it has passed the [rules of a bus](super::content) | yes | yes | yes | yes | |
//! | valid only in the leader's term | | yes | | | |
//! | a drain refuses or awaits its copies | in the composer | it has none in streams | yes | yes | |
//! | republished | by the composer | yes | yes | yes | |
//! | waits for the zero-loss standby | in the ingest | in the appender | yes | | |
//! | charged only for what it adds after evictions | yes | yes | yes | yes | |
//! | counted in the server's bytes in flight | yes | yes | yes | yes | |
//! | may commit before its sync, if the stream asks for that | yes | yes | | | |
//! | publish and commit spans | yes | yes | | | |
//!
//! Every block is charged its [`Cost`] and compressed. Apply checks the role again on every replica.

use std::sync::Arc;

use levee_broker_core::stream::{Composition, PublishReply, Reply, StreamMachine};
use levee_meta::quota::Charge;
use levee_protocol::api::ApiError;
use levee_protocol::record::Block;
use levee_protocol::time::Timestamp;
use levee_raft::ProposeError;
use levee_router::{Inbound, RouteBatch};
use levee_runtime::rng::Rng;
use levee_storage::kind::BLOCK;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::spans::{self, TracedBlock};
use crate::stream::content::{self, Checked};
use crate::stream::ingest::Ingest;
use crate::stream::ingest::compose::acked_seq;
use crate::stream::ingest::republishing::{OwnWrite, republish_committed};
use crate::stream::{Replica, StreamHost, usage};

/// The source of a block, which decides the rules that apply to it.
#[derive(Clone, Copy)]
pub enum Writer<'a> {
    /// Publishes from the ingest's queue.
    Publishes(&'a Ingest),
    /// The [runs](crate::log::Run) of a client that connects to the leader and appends whole batches.
    Runs(&'a Ingest),
    /// A message that the server publishes, such as a dead letter, or those of a merge. It waits for a zero-loss standby until the deadline.
    Internal(&'a Ingest, Instant),
    /// Scheduled messages, delete markers, and what a mirror or source has fetched. The state machine builds these blocks,
    /// and no client waits for an ack.
    Leader(&'a Ingest),
    /// Messages that this stream has had before, in another site or in an archive: a standby's updates, and a restore.
    Replay,
}

/// What a block counts toward the storage limits of its server and its account.
pub enum Cost<'a> {
    /// Nothing: the block is admitted even if the storage is full.
    Free,
    /// This many bytes.
    Bytes(usize),
    /// The size of these messages. They are counted only if the account has a limit.
    Messages(&'a mut (dyn Iterator<Item = &'a Inbound> + Send)),
}

impl<'a> Writer<'a> {
    /// How the stream transforms messages, unless its role refuses this writer.
    ///
    /// Both come from one state because a promotion may be ahead of the block in the log. The block would then be stored,
    /// although a standby's configuration has neither transformed nor republished it.
    pub(crate) fn composition(self, machine: &StreamMachine) -> Result<Option<Arc<Composition>>, ApiError> {
        let refusal = match self {
            // A fenced stream keeps its configuration, and apply rejects each message.
            Self::Publishes(_) => machine.role_error().filter(|_| machine.site().fenced_by().is_none()),
            Self::Runs(_) | Self::Internal(..) => machine.role_error(),
            Self::Leader(_) | Self::Replay => None,
        };
        refusal.map_or_else(|| Ok(machine.composition().cloned()), Err)
    }

    /// Like [`Self::admit_checked`], for a block that has passed no rules.
    pub fn admit(
        self,
        host: &'a StreamHost,
        replica: &'a Replica,
        cost: Cost<'_>,
    ) -> Result<Admitted<'a>, ApiError> {
        self.admit_checked(host, replica, cost, None)
    }

    /// Checks that one block may be proposed, and charges it. This precedes building the block, which can change the
    /// writer's state. After an error nothing is stored.
    pub fn admit_checked(
        self,
        host: &'a StreamHost,
        replica: &'a Replica,
        cost: Cost<'_>,
        checked: Option<Checked>,
    ) -> Result<Admitted<'a>, ApiError> {
        let needs_check = match self {
            Self::Publishes(_) | Self::Runs(_) | Self::Internal(..) | Self::Leader(_) => checked.is_none(),
            Self::Replay => false,
        };
        if needs_check && content::has_rules(host, replica) {
            return Err(content::not_loaded());
        }
        let stream = replica.assignment();
        match self {
            Self::Publishes(ingest) | Self::Runs(ingest) | Self::Internal(ingest, _) => {
                if ingest.is_held() {
                    return Err(ApiError::not_available());
                }
                ingest.check_sync_site(replica, &stream.config)?;
            }
            Self::Leader(_) | Self::Replay => {}
        }
        let uses_reserve = matches!((self, &cost), (Self::Runs(_), Cost::Free));
        let charge = self.charge(host, replica, cost)?;
        Ok(Admitted {
            writer: self,
            host,
            replica,
            charges: (charge, Charge::default()),
            arrivals: Vec::new(),
            uses_reserve,
            needs_sync: false,
        })
    }

    fn charge(self, host: &StreamHost, replica: &Replica, cost: Cost<'_>) -> Result<Charge, ApiError> {
        let evicts = match self {
            Self::Publishes(_) | Self::Runs(_) | Self::Internal(..) | Self::Leader(_) => true,
            Self::Replay => false,
        };
        match cost {
            Cost::Free => Ok(Charge::default()),
            Cost::Bytes(bytes) if evicts => {
                usage::admit_growth(host, replica, |machine| machine.growth_by_bytes(bytes as u64))
            }
            Cost::Messages(batches) if evicts => usage::admit_growth(host, replica, |machine| {
                machine.growth_by_messages(usage::records(batches))
            }),
            Cost::Bytes(bytes) => usage::admit(host, &replica.assignment(), bytes),
            Cost::Messages(batches) => usage::admit_messages(host, &replica.assignment(), batches),
        }
    }
}

/// The permission to propose one block. Its charges are held until the block's outcome is known.
#[must_use]
pub struct Admitted<'a> {
    writer: Writer<'a>,
    host: &'a StreamHost,
    replica: &'a Replica,
    charges: (Charge, Charge),
    arrivals: Vec<(Timestamp, usize)>,
    /// Free runs end transactions, which hold back readers and space, so a full disk must take them too.
    uses_reserve: bool,
    needs_sync: bool,
}

impl Admitted<'_> {
    /// Also charges the bytes by which the finished block exceeds its cost.
    pub(super) fn with_excess(mut self, bytes: usize) -> Result<Self, ApiError> {
        self.charges.1 = self.writer.charge(self.host, self.replica, Cost::Bytes(bytes))?;
        Ok(self)
    }

    /// Sets the start times of the block's spans. See [`TracedBlock::arrivals`].
    pub(crate) fn with_arrivals(self, arrivals: Vec<(Timestamp, usize)>) -> Self {
        Self { arrivals, ..self }
    }

    /// Keeps the block from committing before its sync, if a publisher has asked for that with a header that is not stored.
    pub(super) fn synced_if(self, needs_sync: bool) -> Self {
        Self { needs_sync, ..self }
    }

    /// Proposes the block, waits for its replies and republishes it. The error is `None` if the outcome is unknown or
    /// leadership is ending.
    pub async fn write(
        self,
        block: &Block,
        route: &mut RouteBatch,
        rng: &mut Rng,
    ) -> Result<Vec<PublishReply>, Option<ApiError>> {
        let (writer, host, replica) = (self.writer, self.host, self.replica);
        let mut proposed = self.propose(block)?;
        let replies = proposed.replies().await.map_err(|refused| match refused {
            Refused::With(error) | Refused::Unconfirmed { error, .. } => Some(error),
            Refused::OutcomeUnknown | Refused::NotLeader => None,
        })?;
        proposed.republish(host, replica, block, &replies, route, rng);
        if let Writer::Internal(ingest, deadline) = writer
            && let Some(seq) = replies.iter().filter_map(acked_seq).max()
        {
            ingest.until_confirmed(replica, seq.0, deadline).await?;
        }
        Ok(replies)
    }

    /// Proposes the block at once, for a writer that keeps several in flight. It fails, and proposes nothing, if a
    /// republished copy would be lost.
    pub fn propose(self, block: &Block) -> Result<Proposed, ApiError> {
        let own = match self.writer {
            Writer::Internal(ingest, _) | Writer::Leader(ingest) => {
                Some(ingest.begin_own_write(self.host, self.replica, block)?)
            }
            Writer::Publishes(_) | Writer::Runs(_) | Writer::Replay => None,
        };
        let (to, outcome) = oneshot::channel();
        // The writer may have stopped waiting.
        self.propose_then(block, move |outcome| drop(to.send(outcome)));
        Ok(Proposed { outcome, own })
    }

    /// Appends the block to the log, behind those of earlier calls. `then` runs on the apply path, in log order, or within
    /// this call if Raft refuses the block.
    pub(super) fn propose_then(self, block: &Block, then: impl FnOnce(levee_raft::Outcome) + Send + 'static) {
        let Self { writer, replica, charges, arrivals, uses_reserve, needs_sync, .. } = self;
        let (raft_term, traced_by) = match writer {
            Writer::Publishes(ingest) => (None, Some(ingest)),
            // Otherwise a run could overtake an earlier one that was lost with the term.
            Writer::Runs(ingest) => (Some(ingest.raft_term()), Some(ingest)),
            Writer::Internal(..) | Writer::Leader(_) | Writer::Replay => (None, None),
        };
        let traced = traced_by.zip(spans::now()).map(|(ingest, proposed)| {
            let (account, stream) = (replica.assignment().account.clone(), ingest.stream_name().to_owned());
            Box::new(TracedBlock { account, stream, block: block.clone(), arrivals, proposed })
        });
        let counted = match writer {
            Writer::Publishes(ingest)
            | Writer::Runs(ingest)
            | Writer::Internal(ingest, _)
            | Writer::Leader(ingest) => Some(ingest.in_flight.count(block.as_bytes().len())),
            Writer::Replay => None,
        };
        let then = Box::new(move |outcome: levee_raft::Outcome| {
            drop((charges, counted));
            if let Some(traced) = traced {
                traced.finish(&outcome);
            }
            then(outcome);
        });
        let payload = replica.compressed(block.as_bytes());
        if uses_reserve {
            replica.group().propose_block_from_reserve(raft_term, payload, then);
        } else if matches!(writer, Writer::Publishes(_) | Writer::Runs(_))
            && !needs_sync
            && replica.acks_block_early(block)
        {
            replica.group().propose_early(raft_term, BLOCK, payload, block.count(), then);
        } else {
            replica.group().propose_in_then(raft_term, BLOCK, payload, then);
        }
    }
}

/// A block in flight. Dropping it does not withdraw the block.
#[must_use]
pub struct Proposed {
    outcome: oneshot::Receiver<levee_raft::Outcome>,
    /// Makes a drain wait until the block is republished.
    own: Option<OwnWrite>,
}

impl Proposed {
    /// Waits until the block is applied or has failed. Cancel safe. It must not be called again once it has returned.
    pub async fn outcome(&mut self) -> levee_raft::Outcome {
        // The callback is dropped without a call only when the whole group is dropped.
        (&mut self.outcome).await.unwrap_or(Err(ProposeError::Stopped))
    }

    /// The [outcome](Self::outcome) as one reply for each record.
    pub(crate) async fn replies(&mut self) -> Result<Vec<PublishReply>, Refused> {
        replies_of(self.outcome().await.map_err(Refused::from))
    }

    /// Republishes the messages that the replies report as stored, if the stream does that.
    pub(crate) fn republish(
        self,
        host: &StreamHost,
        replica: &Replica,
        block: &Block,
        replies: &[PublishReply],
        route: &mut RouteBatch,
        rng: &mut Rng,
    ) {
        republish_committed(host, replica, block, replies, self.own.as_ref(), route, rng);
    }
}

/// A block's outcome: its log index and the reply from apply.
pub(super) type Outcome = Result<(u64, levee_raft::Reply), Refused>;

/// Why the messages of a block have no replies of their own.
pub(crate) enum Refused {
    /// Leadership ended or the group stopped. The block may still be in the log.
    OutcomeUnknown,
    /// This node is no longer the leader, and the block is in no log.
    NotLeader,
    /// The node can't take it now: every message of the block gets this error.
    With(ApiError),
    /// It is stored, but not confirmed in zero-loss mode: every message gets this error.
    Unconfirmed { error: ApiError, stored: levee_raft::Reply },
}

impl Refused {
    /// The error for a client that retries by itself.
    pub(crate) fn into_error(self) -> ApiError {
        match self {
            Self::With(error) | Self::Unconfirmed { error, .. } => error,
            Self::OutcomeUnknown => ApiError::publish_outcome_unknown(),
            Self::NotLeader => ApiError::not_available(),
        }
    }
}

impl From<ProposeError> for Refused {
    fn from(error: ProposeError) -> Self {
        match error {
            ProposeError::NoSpace => Self::With(ApiError::insufficient_resources()),
            ProposeError::Full => Self::With(ApiError::too_many_requests()),
            ProposeError::NotLeader { .. } => Self::NotLeader,
            ProposeError::Unknown { .. } | ProposeError::Stopped => Self::OutcomeUnknown,
        }
    }
}

pub(super) fn replies_of(outcome: Outcome) -> Result<Vec<PublishReply>, Refused> {
    let (_, reply) = outcome?;
    match reply.downcast::<Reply>().map(|reply| *reply) {
        Ok(Reply::Publish(replies)) => Ok(replies),
        Ok(Reply::Rejected(error)) => Err(Refused::With(error)),
        Ok(_) | Err(_) => Err(Refused::OutcomeUnknown),
    }
}

#[cfg(test)]
mod tests {
    use levee_protocol::api::StreamConfig;
    use levee_protocol::api::site::DIVERGED_FROM_KEY;
    use levee_protocol::ids::{AccountName, Seq};
    use levee_protocol::record::BlockBuilder;
    use levee_runtime::clock::monotonic;

    use super::*;
    use crate::stream::LeaderHandle;
    use crate::stream::ingest::PubAckStream;
    use crate::testing::{lead, serving};

    async fn leading(config: StreamConfig) -> (Arc<StreamHost>, LeaderHandle) {
        let (host, config) = (serving().await, StreamConfig { name: "S".into(), max_msgs: -1, ..config });
        let led = lead(&host, &AccountName::global(), config).await;
        (host, led)
    }

    fn writers(ingest: &Ingest) -> [Writer<'_>; 5] {
        let internal = Writer::Internal(ingest, monotonic());
        [Writer::Publishes(ingest), Writer::Runs(ingest), internal, Writer::Leader(ingest), Writer::Replay]
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn full_storage_refuses_every_writer_unless_its_block_is_free() {
        let (host, led) = leading(StreamConfig::default()).await;

        host.quota().fill(true);

        for writer in writers(&led.leader.ingest) {
            let refusal = writer.admit(&host, &led.replica, Cost::Bytes(1)).err();
            assert_eq!(refusal, Some(ApiError::insufficient_resources()));
            assert!(writer.admit(&host, &led.replica, Cost::Free).is_ok());
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_stream_that_was_set_aside_refuses_the_writers_that_acknowledge() {
        let metadata = [(DIVERGED_FROM_KEY.to_owned(), "T".to_owned())].into();
        let (host, led) = leading(StreamConfig { metadata, ..StreamConfig::default() }).await;

        let is_admitted =
            writers(&led.leader.ingest).map(|writer| writer.admit(&host, &led.replica, Cost::Free).is_ok());

        assert_eq!(is_admitted, [false, false, false, true, true]);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn runs_are_stored_only_in_the_term_of_their_leader() {
        let config = StreamConfig { subjects: vec!["s".into()], ..StreamConfig::default() };
        let (host, LeaderHandle { replica, leader }) = leading(config).await;
        let stream = PubAckStream { name: "S".into(), domain: String::new() };
        let other = Ingest::new(stream, leader.ingest.raft_term() + 1, &replica, &host);
        let mut block = BlockBuilder::default();
        block.push(b"s", b"", b"");
        let block = block.finish(replica.now(host.server.clock()));

        for (ingest, expected) in [(&other, Err(ApiError::not_available())), (&leader.ingest, Ok(1))] {
            let admitted = Writer::Runs(ingest).admit(&host, &replica, Cost::Free).unwrap();
            let replies = admitted.propose(&block).unwrap().replies().await;
            assert_eq!(replies.map(|replies| replies.len()).map_err(Refused::into_error), expected);
        }

        assert_eq!(replica.read(|machine, _| machine.last_seq()), Seq(1));
    }
}
