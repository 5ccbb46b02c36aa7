//! Runs a coordinator against a map of subjects, and checks that every response and refusal encodes.

use std::collections::BTreeMap;

use bytes::Bytes;
use kafka_protocol::ResponseError;
use kafka_protocol::protocol::Encodable;
use levee_kafka_groups::*;
use levee_protocol::feed::{Lineage, Promotion};
use uuid::Uuid;

pub(crate) struct Driver {
    pub(crate) coordinator: Coordinator<(u64, i16)>,
    pub(crate) account: Account,
    pub(crate) store: BTreeMap<String, Bytes>,
    pub(crate) responses: BTreeMap<u64, Response>,
    pub(crate) now_ms: i64,
    /// Clamped to the versions of each API.
    pub(crate) version: i16,
    pub(crate) writes: usize,
    /// The number of writes after which the next one fails.
    pub(crate) crash_at: Option<usize>,
    /// Of the stream of groups, for the next load.
    pub(crate) last_loss: i64,
    /// Those that the present coordinator has stored, and that are not delivered.
    pub(crate) decisions: Vec<Decision>,
    pending: BTreeMap<u64, Response>,
    token: u64,
}

impl Driver {
    /// The account has the topic `t` with id 1 and four partitions.
    pub(crate) fn new() -> Self {
        let mut account = Account::default();
        account.set_topic("t", 1, 4);
        Self {
            coordinator: Coordinator::new(0),
            account,
            store: BTreeMap::new(),
            responses: BTreeMap::new(),
            now_ms: 1000,
            version: 9,
            writes: 0,
            crash_at: None,
            last_loss: 0,
            decisions: Vec::new(),
            pending: BTreeMap::new(),
            token: 0,
        }
    }

    pub(crate) fn send(&mut self, request: Request) -> u64 {
        let token = self.queue(request);
        self.apply();
        token
    }

    /// Leaves the effects of the request to the next call.
    pub(crate) fn queue(&mut self, request: Request) -> u64 {
        let version = nearest_version(&request, self.version);
        let refusal = request.refusal(version, ResponseError::NotCoordinator);
        encode(&refusal, version);
        self.token += 1;
        self.pending.insert(self.token, refusal);
        let caller = Caller { version, client_id: "client", client_host: "/host", access: &self.account };
        self.coordinator.handle(self.now_ms, &caller, request, (self.token, version), &self.account);
        self.token
    }

    pub(crate) fn advance(&mut self, delay_ms: i64) {
        self.now_ms += delay_ms;
        self.coordinator.tick(self.now_ms, &self.account);
        self.apply();
    }

    pub(crate) fn reload(&mut self) {
        self.responses.append(&mut self.pending);
        self.coordinator = Coordinator::new(self.token);
        for (subject, value) in &self.store {
            self.coordinator.load(subject, value).unwrap();
        }
        self.decisions.clear();
        self.coordinator.set_last_loss(self.last_loss);
        self.coordinator.start(self.now_ms);
    }

    /// Completes the decisions, and returns them.
    pub(crate) fn deliver(&mut self) -> Vec<Decision> {
        let decisions = std::mem::take(&mut self.decisions);
        decisions.iter().for_each(|decision| self.coordinator.complete(self.now_ms, decision, &self.account));
        self.apply();
        decisions
    }

    /// The state and member count of the first group.
    pub(crate) fn state(&self) -> (GroupState, usize) {
        let group = &self.coordinator.summaries()[0];
        (group.state, group.members)
    }

    fn apply(&mut self) {
        let effects = self.coordinator.take_effects();
        for Write { subject, value } in effects.writes {
            if self.crash_at.take_if(|at| *at == self.writes).is_some() {
                return self.reload();
            }
            self.writes += 1;
            assert!(value.as_ref().is_none_or(|value| (1..900 << 10).contains(&value.len())));
            match value {
                Some(value) => self.store.insert(subject, value),
                None => self.store.remove(&subject),
            };
        }
        self.decisions.extend(self.coordinator.take_decisions());
        for ((token, version), response) in effects.responses {
            encode(&response, version);
            let refusal = self.pending.remove(&token).unwrap();
            assert_eq!(std::mem::discriminant(&refusal), std::mem::discriminant(&response));
            self.responses.insert(token, response);
        }
    }
}

#[derive(Default)]
pub(crate) struct Account {
    pub(crate) topics: BTreeMap<String, Topic>,
    /// Of all partitions.
    pub(crate) lineage: Lineage,
    /// A group, topic or transactional id that the user may not use.
    pub(crate) denied: Option<&'static str>,
    /// Whether the epochs of all topics are unknown.
    is_unreachable: bool,
    /// Whether that has lasted for longer than an election.
    pub(crate) is_offline: bool,
    revision: u64,
}

impl Account {
    /// Zero partitions delete the topic.
    pub(crate) fn set_topic(&mut self, name: &str, id: u128, partitions: i32) {
        self.topics.insert(name.to_owned(), Topic { id: Uuid::from_u128(id), partitions });
        self.topics.retain(|_, topic| topic.partitions > 0);
        self.revision += 1;
    }

    /// Begins a new history of all topics.
    pub(crate) fn end_epoch_at(&mut self, offset: i64) {
        self.revision += 1;
        let (epoch, at, after_seq) = (self.lineage.epoch() + 1, self.revision as i64, offset as u64);
        let messages = after_seq;
        self.lineage.promotions.push(Promotion { epoch, at, after_seq, messages, ..Promotion::default() });
    }

    /// Replaces all partitions, and keeps the topics' ids.
    pub(crate) fn create_partitions_at(&mut self, born: i64) {
        self.lineage = Lineage { born, ..Lineage::default() };
        self.revision += 1;
    }

    pub(crate) fn set_unreachable(&mut self, is_unreachable: bool) {
        self.is_unreachable = is_unreachable;
        self.revision += 1;
    }
}

impl Topics for Account {
    fn get(&self, name: &str) -> Option<Topic> {
        self.topics.get(name).copied()
    }

    fn names(&self) -> Vec<String> {
        self.topics.keys().cloned().collect()
    }

    fn revision(&self) -> u64 {
        self.revision
    }

    fn is_known(&self, _: &str) -> bool {
        !self.is_unreachable
    }

    fn creation_of_offline(&self, _: &str, _: i32) -> Option<i64> {
        (self.is_unreachable && self.is_offline).then_some(self.lineage.born)
    }

    fn log(&self, _: &str, _: i32) -> Option<PartitionLog<'_>> {
        (!self.is_unreachable).then_some(PartitionLog {
            lineage: &self.lineage,
            standby_end: None,
            restored_end: 0,
        })
    }
}

impl Access for Account {
    fn may_use_group(&self, group: &str) -> bool {
        self.denied != Some(group)
    }

    fn may_read_topic(&self, topic: &str) -> bool {
        self.denied != Some(topic)
    }

    fn may_use_transaction(&self, name: &str) -> bool {
        self.denied != Some(name)
    }

    fn may_write_topic(&self, topic: &str) -> bool {
        self.denied != Some(topic)
    }
}

fn nearest_version(request: &Request, version: i16) -> i16 {
    let versions = match request {
        Request::JoinGroup(_) => 0..=9,
        Request::SyncGroup(_) => 0..=5,
        Request::Heartbeat(_) => 0..=4,
        Request::LeaveGroup(_) => 0..=5,
        Request::ConsumerGroupHeartbeat(_) => 0..=1,
        Request::ConsumerGroupDescribe(_) => 0..=1,
        Request::OffsetCommit(_) => 2..=9,
        Request::OffsetFetch(_) => 1..=9,
        Request::OffsetDelete(_) => 0..=0,
        Request::DescribeGroups(_) => 0..=5,
        Request::ListGroups(_) => 0..=5,
        Request::DeleteGroups(_) => 0..=2,
        Request::InitProducerId(_) | Request::TxnOffsetCommit(_) | Request::EndTxn(_) => 0..=5,
        Request::AddPartitionsToTxn(_) => 0..=3,
        Request::AddOffsetsToTxn(_) => 0..=4,
        Request::ListTransactions(_) => 0..=1,
        Request::DescribeTransactions(_) | Request::Enlist(_) | Request::Resolve(_) => 0..=0,
    };
    version.clamp(*versions.start(), *versions.end())
}

fn encode(response: &Response, version: i16) {
    let buffer = &mut Vec::new();
    let result = match response {
        Response::JoinGroup(response) => response.encode(buffer, version),
        Response::SyncGroup(response) => response.encode(buffer, version),
        Response::Heartbeat(response) => response.encode(buffer, version),
        Response::LeaveGroup(response) => response.encode(buffer, version),
        Response::ConsumerGroupHeartbeat(response) => response.encode(buffer, version),
        Response::ConsumerGroupDescribe(response) => response.encode(buffer, version),
        Response::OffsetCommit(response) => response.encode(buffer, version),
        Response::OffsetFetch(response) => response.encode(buffer, version),
        Response::OffsetDelete(response) => response.encode(buffer, version),
        Response::DescribeGroups(response) => response.encode(buffer, version),
        Response::ListGroups(response) => response.encode(buffer, version),
        Response::DeleteGroups(response) => response.encode(buffer, version),
        Response::InitProducerId(response) => response.encode(buffer, version),
        Response::AddPartitionsToTxn(response) => response.encode(buffer, version),
        Response::AddOffsetsToTxn(response) => response.encode(buffer, version),
        Response::TxnOffsetCommit(response) => response.encode(buffer, version),
        Response::EndTxn(response) => response.encode(buffer, version),
        Response::ListTransactions(response) => response.encode(buffer, version),
        Response::DescribeTransactions(response) => response.encode(buffer, version),
        Response::Enlist(_) | Response::Resolve(_) => Ok(()),
    };
    assert!(result.is_ok(), "version {version} cannot hold {response:?}");
}
