//! Classic members in a group of the consumer protocol, as KIP-848 describes them.
//!
//! The coordinator assigns their partitions, so none of them is a leader. A join counts as a heartbeat that reports the member's
//! partitions, its generation is its member epoch, and a sync returns what it owns. A heartbeat asks it to join again whenever that
//! would bring it closer to its target.

use kafka_protocol::ResponseError;
use kafka_protocol::messages::{
    HeartbeatRequest, HeartbeatResponse, JoinGroupRequest, JoinGroupResponse, LeaveGroupRequest,
    SyncGroupRequest, SyncGroupResponse,
};

use super::ownership::Partitions;
use super::subscription::Sender;
use super::{Consumer, Heartbeat, JOIN};
use crate::classic::{self, Classic, payload};
use crate::context::Context;
use crate::messages::{require, text};
use crate::records::{ClassicMember, ClassicSettings, ConsumerMember, ConsumerRecord, UNASSIGNED};
use crate::{Caller, Response, Topics};

impl Consumer {
    /// `classic` has no members, and keeps the ids that were issued.
    pub(crate) fn classic_join(
        &mut self,
        cx: &mut Context,
        caller: &Caller,
        request: &JoinGroupRequest,
        classic: &mut Classic,
        topics: &dyn Topics,
    ) -> Result<(), ResponseError> {
        let inconsistent = ResponseError::InconsistentGroupProtocol;
        require(request.protocol_type.as_str() == payload::CONSUMER, inconsistent)?;
        let member = classic::parse(caller, request)?;
        let protocol = member.protocols.first().ok_or(inconsistent)?;
        let (names, owned) = payload::subscription(&protocol.metadata).ok_or(inconsistent)?;
        let (count, instance) = (self.record.members.len(), request.group_instance_id.as_deref());
        let old_id = match request.member_id.as_str() {
            "" => match self.record.static_member(instance) {
                Some(old_id) => Some(old_id.to_owned()),
                None => cx.admit_member(count + classic.issued_ids.len()).map(|()| None)?,
            },
            id if instance.is_none() && classic.issued_ids.contains_key(id) => {
                cx.admit_member(count).map(|()| None)?
            }
            id => self.record.classic_member(id, instance).map(|_| Some(id.to_owned()))?,
        };
        let id = match request.member_id.as_str() {
            "" => cx.member_id(instance.unwrap_or(caller.client_id)),
            id => id.to_owned(),
        };
        require(self.record.shares_protocol(&member, old_id.as_ref()), inconsistent)?;
        cx.must_reindex = true;
        if classic.issue_id(cx, caller, request, &id) {
            return Ok(());
        }

        let heartbeat = Heartbeat::default()
            .with_member_epoch(JOIN)
            .with_instance_id(request.group_instance_id.clone())
            .with_rebalance_timeout_ms(member.rebalance_timeout_ms)
            .with_subscribed_topic_names(Some(names.into_iter().map(|name| text(name).into()).collect()));
        let sender =
            Sender { id: &id, old_id: old_id.as_deref(), classic: Some(ClassicSettings::of(&member)) };
        self.subscribe(cx, caller, &heartbeat, sender, topics).map_err(|rejection| rejection.error)?;
        classic.issued_ids.remove(&id);
        let owned = self.record.with_ids(owned);
        let response = JoinGroupResponse::default()
            .with_generation_id(self.reconcile(cx, &id, &heartbeat, Some(&owned)).member_epoch)
            .with_protocol_type(Some(payload::CONSUMER.into()))
            .with_protocol_name(Some(text(&protocol.name)))
            .with_member_id(id.into());
        cx.respond(Response::JoinGroup(response));
        Ok(())
    }

    pub(crate) fn classic_sync(
        &mut self,
        cx: &mut Context,
        request: &SyncGroupRequest,
    ) -> Result<(), ResponseError> {
        let id = request.member_id.as_str();
        self.keep_alive(cx, id, request.group_instance_id.as_deref(), request.generation_id)?;
        let slot = self.record.members[id].slot;
        let mut owned = self.record.partitions_by_owner(|owner| (owner == slot).then_some(slot));
        let response = SyncGroupResponse::default()
            .with_protocol_type(Some(payload::CONSUMER.into()))
            .with_protocol_name(request.protocol_name.clone())
            .with_assignment(payload::encode_assignment(&owned.remove(&slot).unwrap_or_default()));
        cx.respond(Response::SyncGroup(response));
        Ok(())
    }

    pub(crate) fn classic_heartbeat(
        &mut self,
        cx: &mut Context,
        request: &HeartbeatRequest,
    ) -> Result<Response, ResponseError> {
        let id = request.member_id.as_str();
        self.keep_alive(cx, id, request.group_instance_id.as_deref(), request.generation_id)?;
        let member = &self.record.members[id];
        if !self.record.must_join(member) {
            return Ok(Response::Heartbeat(HeartbeatResponse::default()));
        }
        let session = self.sessions.get_mut(id).expect("every member has a session");
        if session.revoke_by_ms.is_none() {
            session.revoke_by_ms = Some(cx.after(member.rebalance_timeout_ms));
            cx.must_reindex = true;
        }
        Err(ResponseError::RebalanceInProgress)
    }

    /// Admin clients also remove members of the consumer protocol this way.
    pub(crate) fn classic_leave(
        &mut self,
        cx: &mut Context,
        version: i16,
        request: &LeaveGroupRequest,
        topics: &dyn Topics,
    ) -> Result<Response, ResponseError> {
        let mut ids = Vec::new();
        let response = classic::leave_response(version, request, |id, instance| {
            let id = self.record.static_member(instance).filter(|_| id.is_empty()).unwrap_or(id);
            self.record.member(id, instance).map(|_| ids.push(id.to_owned()))
        });
        if !ids.is_empty() {
            self.remove(cx, &ids, topics);
        }
        response
    }

    fn keep_alive(
        &mut self,
        cx: &Context,
        id: &str,
        instance: Option<&str>,
        generation: i32,
    ) -> Result<(), ResponseError> {
        let member = self.record.classic_member(id, instance)?;
        require(generation == member.epoch, ResponseError::IllegalGeneration)?;
        let session = self.sessions.get_mut(id).expect("every member has a session");
        session.end_ms = cx.after(member.session_timeout_ms());
        Ok(())
    }
}

impl ConsumerRecord {
    fn member(&self, id: &str, instance: Option<&str>) -> Result<&ConsumerMember, ResponseError> {
        match self.members.get(id) {
            Some(member) if instance.is_none() || member.instance_id.as_deref() == instance => Ok(member),
            _ if self.static_member(instance).is_some() => Err(ResponseError::FencedInstanceId),
            _ => Err(ResponseError::UnknownMemberId),
        }
    }

    fn classic_member(&self, id: &str, instance: Option<&str>) -> Result<&ConsumerMember, ResponseError> {
        let member = self.member(id, instance)?;
        require(member.classic.is_some(), ResponseError::UnknownMemberId).map(|()| member)
    }

    fn static_member(&self, instance: Option<&str>) -> Option<&str> {
        instance?;
        let mut members = self.members.iter();
        members.find(|(_, member)| member.instance_id.as_deref() == instance).map(|(id, _)| id.as_str())
    }

    /// The classic members need an assignor in common for the time when only they remain.
    fn shares_protocol(&self, member: &ClassicMember, old_id: Option<&String>) -> bool {
        member.protocols.iter().any(|protocol| {
            let others = self.members.iter().filter(|(id, _)| Some(*id) != old_id);
            others
                .filter_map(|(_, other)| other.classic.as_ref())
                .all(|other| other.protocols.contains(&protocol.name))
        })
    }

    /// A name also stands for a deleted topic whose partitions are not revoked yet.
    fn with_ids(&self, mut named: payload::NamedPartitions<'_>) -> Partitions {
        named.sort_unstable();
        let of_topics = self.topics.iter().flat_map(|topic| {
            let first = named.partition_point(|(name, _)| *name < topic.name.as_str());
            let own = named[first..].iter().take_while(move |(name, _)| *name == topic.name);
            own.map(move |(_, partition)| (topic.uuid(), *partition))
        });
        of_topics.collect()
    }

    /// Whether a member has a new target, or can now take the rest of its target. Each join pauses an eager consumer, so it waits
    /// until all of those partitions are free.
    fn must_join(&self, member: &ConsumerMember) -> bool {
        let partitions = self.topics.iter().flat_map(|topic| topic.targets.iter().zip(&topic.owners));
        let mut missing =
            partitions.filter(|(target, owner)| **target == member.slot && target != owner).peekable();
        member.epoch != self.epoch
            || (missing.peek().is_some() && missing.all(|(_, owner)| *owner == UNASSIGNED))
    }
}

impl ClassicSettings {
    pub(super) fn of(member: &ClassicMember) -> Self {
        Self {
            session_timeout_ms: member.session_timeout_ms,
            protocols: member.protocols.iter().map(|protocol| protocol.name.clone()).collect(),
        }
    }
}
