//! The consumer protocol of KIP-848: the coordinator computes a target assignment, and each heartbeat moves one
//! member toward it.
//!
//! Changes of topics are noticed by the next heartbeat, which is also the first chance to report them.

mod assignors;
mod classic_members;
mod conversion;
mod ownership;
mod subscription;

use std::collections::{BTreeMap, BTreeSet};

use kafka_protocol::ResponseError;
use kafka_protocol::messages::{
    ConsumerGroupHeartbeatRequest as Heartbeat, ConsumerGroupHeartbeatResponse as HeartbeatResponse,
};

use self::ownership::{Partitions, Progress};
use self::subscription::Sender;
use crate::context::Context;
use crate::limits::{
    CONSUMER_BYTES_MAX, CONSUMER_SESSION_TIMEOUT_MS, HEARTBEAT_INTERVAL_MS, NAME_BYTES_MAX,
    RECONCILING_INTERVAL_MS,
};
use crate::messages::{require, text};
use crate::records::{ConsumerMember, ConsumerRecord};
use crate::{Caller, Topics};

#[derive(Default)]
pub(crate) struct Consumer {
    pub(crate) record: ConsumerRecord,
    sessions: BTreeMap<String, Session>,
    /// The revision of the topics for which the target was last checked.
    revision: Option<u64>,
}

impl Consumer {
    pub(crate) fn start(&mut self, cx: &Context) {
        for (id, member) in &self.record.members {
            self.sessions.insert(id.clone(), Session::new(cx, member));
        }
    }

    pub(crate) fn heartbeat(
        &mut self,
        cx: &mut Context,
        caller: &Caller,
        request: &Heartbeat,
        topics: &dyn Topics,
    ) -> Result<HeartbeatResponse, Rejection> {
        validate(caller, request)?;
        let id = match request.member_id.as_str() {
            "" => cx.member_id(caller.client_id),
            id => id.to_owned(),
        };
        let old_id = self.identify(cx, &id, request)?;
        let response = if request.member_epoch < JOIN {
            self.leave(cx, &id, request.member_epoch, topics);
            HeartbeatResponse::default().with_member_epoch(request.member_epoch)
        } else {
            let owned = ownership::reported(request);
            if request.member_epoch != JOIN {
                self.check_epoch(&self.record.members[&id], request.member_epoch, owned.as_ref())?;
            }
            let sender = Sender { id: &id, old_id: old_id.as_deref(), classic: None };
            self.subscribe(cx, caller, request, sender, topics)?;
            self.reconcile(cx, &id, request, owned.as_ref())
        };
        Ok(response.with_member_id(Some(id.into())))
    }

    /// Checks the sender of an OffsetCommit or OffsetFetch.
    pub(crate) fn check_member(&self, id: &str, epoch: i32) -> Result<(), ResponseError> {
        let member = self.record.members.get(id).ok_or(ResponseError::UnknownMemberId)?;
        let stale = if member.classic.is_some() {
            ResponseError::IllegalGeneration
        } else {
            ResponseError::StaleMemberEpoch
        };
        require(member.epoch == epoch, stale)
    }

    pub(crate) fn expire(&mut self, cx: &mut Context, topics: &dyn Topics) {
        let expired = self.sessions.iter().filter(|(_, session)| session.deadline_ms() <= cx.now_ms);
        let expired: Vec<_> = expired.map(|(id, _)| id.clone()).collect();
        if !expired.is_empty() {
            self.remove(cx, &expired, topics);
        }
    }

    pub(crate) fn remove_all(&mut self, cx: &mut Context, topics: &dyn Topics) {
        let ids: Vec<_> = self.record.members.keys().cloned().collect();
        self.remove(cx, &ids, topics);
    }

    pub(crate) fn deadlines(&self) -> impl Iterator<Item = i64> {
        self.sessions.values().map(Session::deadline_ms)
    }

    fn bytes_max(&self, cx: &Context) -> usize {
        cx.membership_bytes_max(self.record.stored_bytes(), CONSUMER_BYTES_MAX)
    }

    /// Returns the id under which the client is a member, or `None` if it is admitted as a new one. Only a join
    /// gives anything but `id`.
    fn identify(&self, cx: &Context, id: &str, request: &Heartbeat) -> Result<Option<String>, ResponseError> {
        let members = &self.record.members;
        let instance = request.instance_id.as_deref();
        let is_instance =
            |member: &ConsumerMember| instance.is_some() && member.instance_id.as_deref() == instance;
        if let Some(member) = members.get(id) {
            require(instance.is_none() || is_instance(member), ResponseError::FencedInstanceId)?;
            return Ok(Some(id.to_owned()));
        }
        match (request.member_epoch, members.iter().find(|(_, member)| is_instance(member))) {
            (JOIN, None) => cx.admit_member(members.len()).map(|()| None),
            // A static member of the classic protocol stops without leaving.
            (JOIN, Some((old_id, old))) if old.epoch == STATIC_LEAVE || old.classic.is_some() => {
                Ok(Some(old_id.clone()))
            }
            (JOIN, Some(_)) => Err(ResponseError::UnreleasedInstanceId),
            (_, Some(_)) => Err(ResponseError::FencedInstanceId),
            (_, None) => Err(ResponseError::UnknownMemberId),
        }
    }

    /// Accepts the previous epoch too, since a response can be lost, unless the member claims foreign partitions.
    fn check_epoch(
        &self,
        member: &ConsumerMember,
        epoch: i32,
        owned: Option<&Partitions>,
    ) -> Result<(), ResponseError> {
        let held = || self.record.partitions(|owner| owner.abs() == member.slot);
        let is_valid = epoch == member.epoch
            || (epoch == member.previous_epoch && owned.is_some_and(|owned| owned.is_subset(&held())));
        require(is_valid, ResponseError::FencedMemberEpoch)
    }

    fn leave(&mut self, cx: &mut Context, id: &str, epoch: i32, topics: &dyn Topics) {
        if epoch != STATIC_LEAVE {
            return self.remove(cx, &[id.to_owned()], topics);
        }
        let member = self.record.members.get_mut(id).expect("the member was identified");
        (member.epoch, member.previous_epoch) = (STATIC_LEAVE, STATIC_LEAVE);
        let slot = member.slot;
        self.sessions.insert(id.to_owned(), Session::new(cx, member));
        self.record.release(|owner| owner == -slot);
        cx.must_store = true;
    }

    fn remove(&mut self, cx: &mut Context, ids: &[String], topics: &dyn Topics) {
        let mut slots = BTreeSet::new();
        for id in ids {
            self.sessions.remove(id);
            slots.extend(self.record.members.remove(id).map(|member| member.slot));
        }
        self.record.unsubscribe(&slots);
        self.record.release(|owner| slots.contains(&owner.abs()));
        // A removal cannot be refused. If the topics have outgrown the limits, the next heartbeat reports it.
        let mut refreshed = self.record.clone();
        if refreshed.refresh_topics(topics, self.bytes_max(cx)).is_ok() {
            self.record = refreshed;
        }
        self.revision = None;
        self.record.assign();
        cx.must_store = true;
    }

    fn reconcile(
        &mut self,
        cx: &mut Context,
        id: &str,
        request: &Heartbeat,
        owned: Option<&Partitions>,
    ) -> HeartbeatResponse {
        let record = &mut self.record;
        let session = self.sessions.get_mut(id).expect("every member has a session");
        session.end_ms = cx.after(record.members[id].session_timeout_ms());
        let response = HeartbeatResponse::default().with_heartbeat_interval_ms(HEARTBEAT_INTERVAL_MS);
        if session.progress == Some(Progress::Complete)
            && request.member_epoch == record.epoch
            && owned.is_none()
        {
            return response.with_member_epoch(record.epoch);
        }

        let slot = record.members[id].slot;
        let before = record.partitions(|owner| owner == slot);
        let progress = record.advance(cx, slot, owned);
        let assigned = record.partitions(|owner| owner == slot);
        let member = record.members.get_mut(id).expect("the member was identified");
        if progress != Progress::Revoking {
            session.revoke_by_ms = None;
            if member.epoch != record.epoch {
                (member.epoch, member.previous_epoch) = (record.epoch, request.member_epoch);
                cx.must_store = true;
            }
        } else if session.revoke_by_ms.is_none() || assigned != before {
            session.revoke_by_ms = Some(cx.after(member.rebalance_timeout_ms));
            cx.must_reindex = true;
        }

        // A client sends all fields when it joins and after an error, when it may have missed an assignment.
        let is_full = request.rebalance_timeout_ms >= 0 && owned.is_some();
        let is_first = session.progress.replace(progress).is_none();
        let must_send =
            is_full || is_first || assigned != before || owned.is_some_and(|owned| *owned != assigned);
        let interval_ms =
            if progress == Progress::Complete { HEARTBEAT_INTERVAL_MS } else { RECONCILING_INTERVAL_MS };
        response
            .with_member_epoch(member.epoch)
            .with_heartbeat_interval_ms(interval_ms)
            .with_assignment(must_send.then(|| ownership::assignment(&assigned)))
    }
}

impl ConsumerMember {
    fn session_timeout_ms(&self) -> i64 {
        self.classic.as_ref().map_or(CONSUMER_SESSION_TIMEOUT_MS, |classic| classic.session_timeout_ms.into())
    }
}

/// The part of a member that is not stored.
struct Session {
    end_ms: i64,
    /// For a classic member, also the time by which it must join again.
    revoke_by_ms: Option<i64>,
    /// The revision of the topics against which its regular expression was last matched.
    revision: Option<u64>,
    /// The result of its last heartbeat on this coordinator.
    progress: Option<Progress>,
}

impl Session {
    fn new(cx: &Context, member: &ConsumerMember) -> Self {
        Self {
            end_ms: cx.after(member.session_timeout_ms()),
            revoke_by_ms: None,
            revision: None,
            progress: None,
        }
    }

    fn deadline_ms(&self) -> i64 {
        self.end_ms.min(self.revoke_by_ms.unwrap_or(i64::MAX))
    }
}

/// The error of a heartbeat, with a reason where the code does not say enough.
pub(crate) struct Rejection {
    error: ResponseError,
    reason: Option<String>,
}

impl Rejection {
    pub(crate) fn new(error: ResponseError, reason: impl Into<String>) -> Self {
        Self { error, reason: Some(reason.into()) }
    }

    pub(crate) fn into_response(self) -> HeartbeatResponse {
        HeartbeatResponse::default()
            .with_error_code(self.error.code())
            .with_error_message(self.reason.as_deref().map(text))
    }
}

impl From<ResponseError> for Rejection {
    fn from(error: ResponseError) -> Self {
        Self { error, reason: None }
    }
}

fn validate(caller: &Caller, request: &Heartbeat) -> Result<(), Rejection> {
    let epoch = request.member_epoch;
    let topics = || request.subscribed_topic_names.iter().flatten().map(|name| &name.0);
    let mut names = topics().chain([&request.member_id]).chain(&request.instance_id).chain(&request.rack_id);
    let subscribes = request.subscribed_topic_names.is_some() || request.subscribed_topic_regex.is_some();
    let reason = if names.any(|name| name.len() > NAME_BYTES_MAX) {
        "An id or a topic name is too long."
    } else if request.member_id.is_empty() && (caller.version >= 1 || epoch != JOIN) {
        "The member id is missing."
    } else if request.instance_id.as_deref().map_or(epoch == STATIC_LEAVE, str::is_empty) {
        "The instance id is missing."
    } else if epoch < STATIC_LEAVE {
        "The member epoch is below -2."
    } else if epoch == JOIN && (request.rebalance_timeout_ms < 0 || !subscribes) {
        "A joining member must send a rebalance timeout and a subscription."
    } else if epoch == JOIN && !request.topic_partitions.as_ref().is_some_and(Vec::is_empty) {
        "A joining member must send an empty list of partitions."
    } else {
        return Ok(topics().try_for_each(|name| caller.check_consuming(name))?);
    };
    Err(Rejection::new(ResponseError::InvalidRequest, reason))
}

/// The member epoch of a join. Lower epochs leave.
pub(crate) const JOIN: i32 = 0;
/// The member epoch of a static member that has stopped and keeps its partitions for one session timeout.
const STATIC_LEAVE: i32 = -2;
