//! The classic protocol: all members join, their leader computes an assignment, and each member fetches its part.
//!
//! This file has the sessions; `join` and `sync` have the two phases of a rebalance, and `payload` has the
//! formats in which consumers exchange subscriptions and assignments.

mod join;
pub(crate) mod payload;
mod sync;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kafka_protocol::ResponseError;
use kafka_protocol::messages::leave_group_response::MemberResponse;
use kafka_protocol::messages::{
    HeartbeatRequest, HeartbeatResponse, JoinGroupResponse, LeaveGroupRequest, LeaveGroupResponse,
    OffsetCommitRequest, SyncGroupResponse,
};
use prost::Message;

pub(crate) use self::join::parse;
use crate::Response;
use crate::context::{Context, Ticket};
use crate::limits::{MEMBERS_MAX, PARTITIONS_MAX};
use crate::messages::{error_code, require, text};
use crate::records::{ClassicMember, ClassicRecord, Phase};

#[derive(Default)]
pub(crate) struct Classic {
    pub(crate) record: ClassicRecord,
    /// Ids sent with MEMBER_ID_REQUIRED, and when they expire.
    pub(crate) issued_ids: BTreeMap<String, i64>,
    /// The end of each member's session. A member with a waiting request cannot send heartbeats and has no entry.
    sessions: BTreeMap<String, i64>,
    /// The waiting JoinGroup or SyncGroup requests, depending on the phase.
    waiting: BTreeMap<String, Ticket>,
    /// Members that have not sent SyncGroup in this generation.
    unsynced: BTreeSet<String>,
    /// The time by which members must join or sync.
    deadline_ms: Option<i64>,
    /// The end of the initial rebalance delay.
    delay_until_ms: Option<i64>,
}

impl Classic {
    pub(crate) fn start(&mut self, cx: &Context) {
        for (id, member) in &self.record.members {
            self.sessions.insert(id.clone(), cx.after(member.session_timeout_ms));
        }
        if let phase @ (Phase::Joining | Phase::Syncing) = self.record.phase() {
            self.enter(cx, phase);
        }
    }

    pub(crate) fn heartbeat(
        &mut self,
        cx: &Context,
        request: &HeartbeatRequest,
    ) -> Result<Response, ResponseError> {
        self.keep_alive(cx, &request.member_id, request.group_instance_id.as_deref(), request.generation_id)?;
        require(self.record.phase() != Phase::Joining, ResponseError::RebalanceInProgress)?;
        Ok(Response::Heartbeat(HeartbeatResponse::default()))
    }

    /// Members may commit while the group is joining, since they still own their partitions then.
    pub(crate) fn check_commit(
        &mut self,
        cx: &Context,
        request: &OffsetCommitRequest,
    ) -> Result<(), ResponseError> {
        let generation = request.generation_id_or_member_epoch;
        self.keep_alive(cx, &request.member_id, request.group_instance_id.as_deref(), generation)?;
        require(self.record.phase() != Phase::Syncing, ResponseError::RebalanceInProgress)
    }

    pub(crate) fn leave(
        &mut self,
        cx: &mut Context,
        version: i16,
        request: &LeaveGroupRequest,
    ) -> Result<Response, ResponseError> {
        let response = leave_response(version, request, |id, instance| self.leave_one(cx, id, instance))?;
        self.complete_join_if_ready(cx);
        Ok(response)
    }

    /// Drops the members, which now belong to a group of the consumer protocol. Those that wait are told to join again.
    pub(crate) fn dissolve(&mut self, cx: &mut Context) {
        self.refuse_all_waiting(cx);
        *self = Self { issued_ids: std::mem::take(&mut self.issued_ids), ..Self::default() };
    }

    pub(crate) fn expire(&mut self, cx: &mut Context) {
        let now_ms = cx.now_ms;
        self.issued_ids.retain(|_, end_ms| *end_ms > now_ms);
        self.delay_until_ms.take_if(|end_ms| *end_ms <= now_ms);
        let is_overdue = self.deadline_ms.take_if(|end_ms| *end_ms <= now_ms).is_some();
        let join_is_overdue = is_overdue && self.record.phase() == Phase::Joining;

        // A static member that misses a rebalance stays until its session ends (KIP-345).
        let expired = self.sessions.iter().filter(|(id, end_ms)| {
            **end_ms <= now_ms
                || (is_overdue && self.unsynced.contains(*id))
                || (join_is_overdue && self.record.members[*id].instance_id.is_none())
        });
        let expired: Vec<_> = expired.map(|(id, _)| id.clone()).collect();
        for id in &expired {
            self.remove(cx, id);
        }
        if join_is_overdue {
            self.complete_join(cx);
        } else {
            self.complete_join_if_ready(cx);
        }
    }

    pub(crate) fn remove_all(&mut self, cx: &mut Context) {
        while let Some(id) = self.record.members.keys().next().cloned() {
            self.evict(cx, &id, ResponseError::UnknownMemberId);
        }
        self.complete_join(cx);
    }

    pub(crate) fn deadlines(&self) -> impl Iterator<Item = i64> {
        let members = self.sessions.values().chain(self.issued_ids.values()).copied();
        members.chain(self.deadline_ms).chain(self.delay_until_ms)
    }

    pub(crate) fn stored_bytes(&self) -> usize {
        self.record.members.iter().map(|(id, member)| member.stored_bytes(id)).sum()
    }

    /// The topics in consumers' metadata. Returns `None` if some metadata has another form, or there are too many.
    pub(crate) fn subscribed_topics(&self) -> Option<BTreeSet<String>> {
        let (mut topics, mut last_list) = (BTreeSet::new(), None);
        for protocol in self.record.members.values().flat_map(|member| &member.protocols) {
            // Most members have the same list, and comparing it is much faster than reading it.
            if last_list.is_some_and(|list: &[u8]| protocol.metadata.starts_with(list)) {
                continue;
            }
            let (names, rest) = payload::topics(&protocol.metadata)?;
            last_list = Some(&protocol.metadata[..protocol.metadata.len() - rest.len()]);
            topics.extend(names);
            if topics.len() > PARTITIONS_MAX {
                return None;
            }
        }
        Some(topics.into_iter().map(str::to_owned).collect())
    }

    fn leave_one(&mut self, cx: &mut Context, id: &str, instance: Option<&str>) -> Result<(), ResponseError> {
        if self.issued_ids.remove(id).is_some() {
            cx.must_reindex = true;
            return Ok(());
        }
        // Admin clients name a static member by its instance id alone.
        let id = self.static_member(instance).filter(|_| id.is_empty()).unwrap_or(id).to_owned();
        self.check_member(&id, instance)?;
        self.remove(cx, &id);
        Ok(())
    }

    pub(crate) fn keep_alive(
        &mut self,
        cx: &Context,
        id: &str,
        instance: Option<&str>,
        generation: i32,
    ) -> Result<(), ResponseError> {
        self.check_member(id, instance)?;
        require(generation == self.record.generation, ResponseError::IllegalGeneration)?;
        self.restart_session(cx, id);
        Ok(())
    }

    fn check_member(&self, id: &str, instance: Option<&str>) -> Result<(), ResponseError> {
        match self.record.members.get(id) {
            Some(member) if instance.is_none() || member.instance_id.as_deref() == instance => Ok(()),
            _ if self.static_member(instance).is_some() => Err(ResponseError::FencedInstanceId),
            _ => Err(ResponseError::UnknownMemberId),
        }
    }

    fn static_member(&self, instance: Option<&str>) -> Option<&str> {
        instance?;
        let mut members = self.record.members.iter();
        members.find(|(_, member)| member.instance_id.as_deref() == instance).map(|(id, _)| id.as_str())
    }

    fn restart_session(&mut self, cx: &Context, id: &str) {
        if !self.waiting.contains_key(id) {
            self.sessions.insert(id.to_owned(), cx.after(self.record.members[id].session_timeout_ms));
        }
    }

    /// Holds the current request until the phase ends. It supersedes the member's earlier request.
    fn wait(&mut self, cx: &mut Context, id: &str) {
        self.refuse_waiting(cx, id, ResponseError::RebalanceInProgress);
        self.sessions.remove(id);
        self.waiting.insert(id.to_owned(), cx.ticket);
    }

    fn refuse_waiting(&mut self, cx: &mut Context, id: &str, error: ResponseError) {
        let Some(ticket) = self.waiting.remove(id) else { return };
        let response = if self.record.phase() == Phase::Joining {
            Response::JoinGroup(
                JoinGroupResponse::default().with_error_code(error.code()).with_member_id(text(id)),
            )
        } else {
            Response::SyncGroup(SyncGroupResponse::default().with_error_code(error.code()))
        };
        cx.responses.push((ticket, response));
        self.restart_session(cx, id);
    }

    fn refuse_all_waiting(&mut self, cx: &mut Context) {
        while let Some(id) = self.waiting.keys().next().cloned() {
            self.refuse_waiting(cx, &id, ResponseError::RebalanceInProgress);
        }
    }

    fn remove(&mut self, cx: &mut Context, id: &str) {
        self.evict(cx, id, ResponseError::UnknownMemberId);
        self.rebalance(cx);
    }

    /// Removes a member without starting a rebalance.
    fn evict(&mut self, cx: &mut Context, id: &str, error: ResponseError) {
        self.refuse_waiting(cx, id, error);
        self.record.members.remove(id);
        self.sessions.remove(id);
        self.unsynced.remove(id);
        cx.must_store = true;
    }

    fn rebalance(&mut self, cx: &mut Context) {
        if self.record.phase() != Phase::Joining {
            self.refuse_all_waiting(cx);
            self.enter(cx, Phase::Joining);
            cx.must_store = true;
        }
    }

    /// Sets the phase and gives the members their longest rebalance timeout to complete it.
    fn enter(&mut self, cx: &Context, phase: Phase) {
        self.record.set_phase(phase);
        let members = &self.record.members;
        self.deadline_ms = members.values().map(|member| cx.after(member.rebalance_timeout_ms.max(1))).max();
        self.unsynced =
            if phase == Phase::Syncing { members.keys().cloned().collect() } else { BTreeSet::new() };
    }
}

/// Calls `leave` with the id and the instance id of each member that the request names.
pub(crate) fn leave_response(
    version: i16,
    request: &LeaveGroupRequest,
    mut leave: impl FnMut(&str, Option<&str>) -> Result<(), ResponseError>,
) -> Result<Response, ResponseError> {
    let mut response = LeaveGroupResponse::default();
    if version < 3 {
        leave(&request.member_id, None)?;
    } else {
        require(request.members.len() <= MEMBERS_MAX, ResponseError::InvalidRequest)?;
        response.members.extend(request.members.iter().map(|member| {
            let result = leave(&member.member_id, member.group_instance_id.as_deref());
            MemberResponse::default()
                .with_member_id(member.member_id.clone())
                .with_group_instance_id(member.group_instance_id.clone())
                .with_error_code(error_code(result))
        }));
    }
    Ok(Response::LeaveGroup(response))
}

impl ClassicMember {
    pub(crate) fn metadata(&self, name: &str) -> Option<&Bytes> {
        self.protocols.iter().find(|protocol| protocol.name == name).map(|protocol| &protocol.metadata)
    }

    /// An upper bound, with the tags and lengths of the map entry and of an assignment.
    fn stored_bytes(&self, id: &str) -> usize {
        id.len() + self.encoded_len() + 16
    }
}
