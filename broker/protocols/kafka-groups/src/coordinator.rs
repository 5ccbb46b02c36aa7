//! The entry points, and the dispatch of requests to groups and transactions.

use std::collections::BTreeMap;

use kafka_protocol::ResponseError;

use crate::context::{Context, Ticket};
use crate::group::Group;
use crate::limits::{REPORTED_BYTES_MAX, REQUEST_ITEMS_MAX, TRANSACTION_TIMEOUT_MS_MAX};
use crate::messages::require;
use crate::records::TRANSACTIONS_PREFIX;
use crate::registry::Registry;
use crate::transactions::{self, Transactions};
use crate::{
    Caller, Decision, GroupSummary, LoadError, MemberSummary, Request, Response, Topics, Write, admin,
    offsets,
};

/// The group and transaction coordinator of one account. Each request comes with a token `T`, which returns with its response.
pub struct Coordinator<T> {
    registry: Registry,
    transactions: Transactions,
    /// Between calls of `take_effects`, these stay here: one request per classic member, and those that wait for a transaction's end.
    tokens: BTreeMap<Ticket, T>,
}

impl<T> Coordinator<T> {
    /// Creates a coordinator without groups. Member and producer ids derive from `seed`, so use a new one each time.
    pub fn new(seed: u64) -> Self {
        let mut registry = Registry::default();
        registry.cx.seed = seed;
        registry.cx.transaction_timeout_ms_max = TRANSACTION_TIMEOUT_MS_MAX;
        Self { registry, transactions: Transactions::default(), tokens: BTreeMap::new() }
    }

    /// Restores one stored message, before `start`. An error changes nothing, so loading can continue.
    pub fn load(&mut self, subject: &str, value: &[u8]) -> Result<(), LoadError> {
        let loaded = if subject.starts_with(TRANSACTIONS_PREFIX) {
            self.transactions.load(subject, value)
        } else {
            self.registry.load(subject, value)
        };
        loaded.ok_or_else(|| LoadError { subject: subject.to_owned() })
    }

    /// Sets the [last loss](levee_protocol::feed::Lineage::last_loss) of the stream that is loaded, before `start`. It fences the
    /// transactional producers from before it.
    pub fn set_last_loss(&mut self, last_loss: i64) {
        self.registry.cx.last_loss = last_loss;
    }

    /// Ends loading and gives every member a full session timeout. Times are milliseconds since the Unix epoch.
    pub fn start(&mut self, now_ms: i64) {
        self.registry.cx.now_ms = now_ms;
        self.registry.start();
        self.transactions.start(&self.registry.cx);
        debug_assert_eq!(self.transactions.check_invariants(), Ok(()));
    }

    /// Sets the longest timeout that a producer may ask for from now on.
    pub fn set_transaction_timeout_max(&mut self, timeout_ms: i32) {
        self.registry.cx.transaction_timeout_ms_max = timeout_ms;
    }

    /// Handles a request. JoinGroup, SyncGroup, InitProducerId and EndTxn may get their response from a later call.
    pub fn handle(&mut self, now_ms: i64, caller: &Caller, request: Request, token: T, topics: &dyn Topics) {
        let cx = &mut self.registry.cx;
        cx.now_ms = now_ms;
        cx.ticket.0 += 1;
        self.tokens.insert(cx.ticket, token);
        self.registry.follow_epochs(topics);
        if let Err(error) = dispatch(&mut self.registry, &mut self.transactions, caller, &request, topics) {
            self.registry.cx.respond(request.refusal(caller.version, error));
        }
        debug_assert_eq!(self.transactions.check_invariants(), Ok(()));
    }

    /// Runs the timers that are due. A large backlog is spread over several calls.
    pub fn tick(&mut self, now_ms: i64, topics: &dyn Topics) {
        self.registry.cx.now_ms = now_ms;
        self.registry.follow_epochs(topics);
        self.registry.tick(topics);
        self.transactions.tick(&mut self.registry);
        debug_assert_eq!(self.transactions.check_invariants(), Ok(()));
    }

    /// Takes the decisions that belong to the next or the last [`take_effects`](Self::take_effects). Once those writes are committed,
    /// the driver delivers each to its partitions until all have it. Only a new coordinator returns it again.
    pub fn take_decisions(&mut self) -> Vec<Decision> {
        self.transactions.take_decisions()
    }

    /// Reports that all partitions have applied a decision. A repeat changes nothing.
    pub fn complete(&mut self, now_ms: i64, decision: &Decision, topics: &dyn Topics) {
        self.registry.cx.now_ms = now_ms;
        self.registry.follow_epochs(topics);
        self.transactions.complete(&mut self.registry, decision);
        debug_assert_eq!(self.transactions.check_invariants(), Ok(()));
    }

    /// Whether the next [`take_effects`](Self::take_effects) stores the decision or the completion of a transaction.
    pub fn has_ended_transaction(&self) -> bool {
        self.transactions.has_unstored_end()
    }

    /// Takes the effects of all calls since the last one. A group that changed several times is written once.
    pub fn take_effects(&mut self) -> Effects<T> {
        self.registry.cx.reported_bytes = 0;
        let responses = self.registry.cx.responses.drain(..).map(|(ticket, response)| {
            (self.tokens.remove(&ticket).expect("a request gets one response"), response)
        });
        let (responses, mut writes) = (responses.collect(), self.registry.take_writes());
        writes.extend(self.transactions.take_writes());
        Effects { writes, responses }
    }

    /// Reports every group, for metrics.
    pub fn summaries(&self) -> Vec<GroupSummary> {
        self.registry.groups().map(Group::summary).collect()
    }

    /// Reports one group with its members.
    pub fn describe(&self, id: &str) -> Option<(GroupSummary, Vec<MemberSummary>)> {
        self.registry.get(id).map(|group| (group.summary(), group.members()))
    }
}

/// The work that the coordinator leaves to its driver.
#[derive(Debug)]
#[must_use]
pub struct Effects<T> {
    /// To be committed in order.
    pub writes: Vec<Write>,
    /// To be sent once these and all earlier writes are committed.
    pub responses: Vec<(T, Response)>,
}

/// On success the request has a response or is waiting.
fn dispatch(
    registry: &mut Registry,
    transactions: &mut Transactions,
    caller: &Caller,
    request: &Request,
    topics: &dyn Topics,
) -> Result<(), ResponseError> {
    require(request.items() <= REQUEST_ITEMS_MAX, ResponseError::InvalidRequest)?;
    let has_room = !request.is_report() || registry.cx.reported_bytes < REPORTED_BYTES_MAX;
    require(has_room, ResponseError::CoordinatorLoadInProgress)?;
    let find = |id: &str| caller.check_group(id).map(|()| registry.get(id));
    let response = match request {
        Request::JoinGroup(request) => {
            let fits = registry.has_capacity_for(&request.group_id);
            return as_member(registry, caller, &request.group_id, |group, cx| {
                require(fits, ResponseError::GroupMaxSizeReached)?;
                if group.is_assigning() {
                    group.consumer.classic_join(cx, caller, request, &mut group.classic, topics)
                } else {
                    group.classic.join(cx, caller, request)
                }
            });
        }
        Request::SyncGroup(request) => {
            return as_member(registry, caller, &request.group_id, |group, cx| {
                if group.is_assigning() {
                    group.consumer.classic_sync(cx, request)
                } else {
                    group.classic.sync(cx, request)
                }
            });
        }
        Request::Heartbeat(request) => as_member(registry, caller, &request.group_id, |group, cx| {
            if group.is_assigning() {
                group.consumer.classic_heartbeat(cx, request)
            } else {
                group.classic.heartbeat(cx, request)
            }
        })?,
        Request::LeaveGroup(request) => as_member(registry, caller, &request.group_id, |group, cx| {
            if group.is_assigning() {
                group.consumer.classic_leave(cx, caller.version, request, topics)
            } else {
                group.classic.leave(cx, caller.version, request)
            }
        })?,
        Request::ConsumerGroupHeartbeat(request) => {
            let fits = registry.has_capacity_for(&request.group_id);
            as_member(registry, caller, &request.group_id, |group, cx| {
                require(fits, ResponseError::GroupMaxSizeReached)?;
                Ok(group.consumer_heartbeat(cx, caller, request, topics))
            })?
        }
        Request::OffsetCommit(request) => {
            caller.check_group(&request.group_id)?;
            require(registry.has_capacity_for(&request.group_id), ResponseError::InvalidCommitOffsetSize)?;
            let response = registry
                .update(&request.group_id, |group, cx| offsets::commit(group, cx, caller, request, topics))?;
            transactions.drop_replaced(&registry.cx, &request.group_id, &response);
            response
        }
        Request::OffsetFetch(request) => offsets::fetch_response(request, caller.version, |asked| {
            let id = asked.group_id.as_str();
            let unstable = request.require_stable.then(|| transactions.unstable_offsets(id));
            offsets::fetch(find(id)?, unstable.as_ref(), &registry.epochs, caller, asked, topics)
        }),
        Request::OffsetDelete(request) => {
            let exists = find(&request.group_id)?.is_some() || transactions.has_offsets(&request.group_id);
            require(exists, ResponseError::GroupIdNotFound)?;
            let response = registry
                .update(&request.group_id, |group, cx| offsets::delete(group, cx, caller, request, topics))?;
            transactions.drop_replaced(&registry.cx, &request.group_id, &response);
            response
        }
        Request::ConsumerGroupDescribe(request) => admin::describe_consumer(request, |id| {
            let group = find(id)?.filter(|group| group.is_consumer).ok_or(ResponseError::GroupIdNotFound)?;
            group.consumer.record.topics.iter().try_for_each(|topic| caller.check_topic(&topic.name))?;
            Ok(group)
        }),
        Request::DescribeGroups(request) => admin::describe_classic(request, caller.version, find),
        Request::ListGroups(request) => {
            admin::list(request, registry.groups().filter(|group| caller.access.may_use_group(&group.id)))
        }
        Request::DeleteGroups(request) => admin::delete(request, |id| {
            caller.check_group(id)?;
            require(
                registry.get(id).is_some() || transactions.has_offsets(id),
                ResponseError::GroupIdNotFound,
            )?;
            registry.update(id, Group::delete)?;
            transactions.drop_offsets(&registry.cx, id, |_| true);
            Ok(())
        }),
        Request::InitProducerId(request) => return transactions.init(&mut registry.cx, caller, request),
        Request::EndTxn(request) => return transactions.end(&mut registry.cx, caller, request, topics),
        Request::AddPartitionsToTxn(request) => {
            transactions.add_partitions(&registry.cx, caller, request, topics)?
        }
        Request::AddOffsetsToTxn(request) => transactions.add_offsets(&registry.cx, caller, request)?,
        Request::TxnOffsetCommit(request) => {
            transactions.commit_offsets(registry, caller, request, topics)?
        }
        Request::ListTransactions(request) => transactions.list(&registry.cx, caller, request),
        Request::DescribeTransactions(request) => {
            transactions::admin::describe_response(request, |name| transactions.describe(caller, name))
        }
        Request::Enlist(request) => {
            Response::Enlist(transactions.enlist(&registry.cx, caller, request, topics))
        }
        Request::Resolve(request) => Response::Resolve(Ok(transactions.resolve(&registry.cx, request))),
    };
    registry.cx.reported_bytes += response.reported_bytes(caller.version);
    registry.cx.respond(response);
    Ok(())
}

/// Runs a membership request. As in Kafka, the group with the empty id can have offsets but no members.
fn as_member<R>(
    registry: &mut Registry,
    caller: &Caller,
    id: &str,
    change: impl FnOnce(&mut Group, &mut Context) -> Result<R, ResponseError>,
) -> Result<R, ResponseError> {
    caller.check_group(id)?;
    require(!id.is_empty(), ResponseError::InvalidGroupId)?;
    registry.update(id, change)
}
