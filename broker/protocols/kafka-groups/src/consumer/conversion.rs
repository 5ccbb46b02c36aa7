//! Converts a live group: to the consumer protocol when the first such member joins, and back when the last has left. Members keep
//! their ids, generations and partitions, so each sees only a rebalance.

use std::collections::{BTreeMap, BTreeSet};

use kafka_protocol::ResponseError;

use super::{Consumer, Rejection};
use crate::Topics;
use crate::classic::payload;
use crate::context::Context;
use crate::limits::{CLASSIC_BYTES_MAX, MEMBERS_MAX, PARTITIONS_MAX};
use crate::messages::require;
use crate::records::{
    AssignedTopic, ClassicMember, ClassicRecord, ClassicSettings, ConsumerMember, ConsumerRecord, Phase,
    Protocol, Slot, UNASSIGNED,
};

impl Consumer {
    /// The group that takes over the members of a classic one, in a new epoch. The join that follows checks its size.
    pub(crate) fn from_classic(
        cx: &Context,
        classic: &ClassicRecord,
        topics: &dyn Topics,
    ) -> Result<Self, Rejection> {
        let foreign = || refusal("They are not plain consumers, or their assignor has data of its own.");
        if classic.protocol_type != payload::CONSUMER {
            return Err(foreign());
        }
        require(classic.members.len() <= MEMBERS_MAX, ResponseError::GroupMaxSizeReached)?;
        let mut record = ConsumerRecord { epoch: classic.generation, ..ConsumerRecord::default() };
        let mut owners = Owners { topics, by_name: BTreeMap::new() };
        let mut reported = Vec::new();
        for (slot, (id, member)) in (1..).zip(&classic.members) {
            let metadata = &member.protocols.first().ok_or_else(foreign)?.metadata;
            let (names, owned) = payload::subscription(metadata).ok_or_else(foreign)?;
            let assigned =
                payload::assigned(&member.assignment).filter(|(_, rest)| !payload::has_user_data(rest));
            owners.claim(slot, &assigned.ok_or_else(foreign)?.0)?;
            reported.push((slot, owned));
            for name in BTreeSet::from_iter(names) {
                record.subscriptions.entry(name.to_owned()).or_default().by_name.push(slot);
            }
            require(record.subscriptions.len() <= PARTITIONS_MAX, ResponseError::GroupMaxSizeReached)?;
            let converted = ConsumerMember {
                slot,
                epoch: classic.generation,
                instance_id: member.instance_id.clone(),
                client_id: member.client_id.clone(),
                client_host: member.client_host.clone(),
                rebalance_timeout_ms: member.rebalance_timeout_ms,
                classic: Some(ClassicSettings::of(member)),
                ..ConsumerMember::default()
            };
            record.members.insert(id.clone(), converted);
        }
        // A cooperative member may still be revoking a partition that is in no assignment.
        reported.iter().try_for_each(|(slot, owned)| owners.claim(*slot, owned))?;
        record.topics = owners.by_name.into_values().collect();
        record.assign();
        let mut consumer = Self { record, ..Self::default() };
        consumer.start(cx);
        Ok(consumer)
    }

    /// The classic group of these members, at the start of a rebalance. `None` unless all of them are classic. They must also have
    /// the same generation, because any other would be refused its last commit.
    pub(crate) fn to_classic(&self, cx: &Context) -> Option<ClassicRecord> {
        let record = &self.record;
        let generation = record.members.values().next()?.epoch;
        let mut protocols_max = 0;
        for member in record.members.values() {
            let settings = member.classic.as_ref().filter(|_| member.epoch == generation)?;
            protocols_max = protocols_max.max(settings.protocols.len());
        }
        // Each member gets its own list of topics for each assignor, and one in its assignment.
        let list_bytes: usize =
            record.subscriptions.iter().map(|(name, all)| (6 + name.len()) * all.by_name.len()).sum();
        let bytes = record.stored_bytes();
        if 2 * bytes + (protocols_max + 1) * list_bytes > cx.membership_bytes_max(bytes, CLASSIC_BYTES_MAX) {
            return None;
        }

        let mut names = BTreeMap::<Slot, Vec<&str>>::new();
        for (name, all) in &record.subscriptions {
            all.by_name.iter().for_each(|slot| names.entry(*slot).or_default().push(name));
        }
        let mut owned = record.partitions_by_owner(|owner| Some(owner.abs()));
        let members = record.members.iter().filter_map(|(id, member)| {
            let settings = member.classic.as_ref()?;
            let metadata = payload::encode_subscription(&names.remove(&member.slot).unwrap_or_default());
            let protocol = |name: &String| Protocol { name: name.clone(), metadata: metadata.clone() };
            let converted = ClassicMember {
                instance_id: member.instance_id.clone(),
                client_id: member.client_id.clone(),
                client_host: member.client_host.clone(),
                session_timeout_ms: settings.session_timeout_ms,
                rebalance_timeout_ms: member.rebalance_timeout_ms,
                protocols: settings.protocols.iter().map(protocol).collect(),
                assignment: payload::encode_assignment(&owned.remove(&member.slot).unwrap_or_default()),
            };
            Some((id.clone(), converted))
        });
        Some(ClassicRecord {
            phase: Phase::Joining.into(),
            generation,
            protocol_type: payload::CONSUMER.to_owned(),
            members: members.collect(),
            ..ClassicRecord::default()
        })
    }
}

/// The owners of partitions in a classic group.
struct Owners<'a> {
    topics: &'a dyn Topics,
    by_name: BTreeMap<String, AssignedTopic>,
}

impl Owners<'_> {
    /// Gives a member those of the partitions that exist and have no owner yet.
    fn claim(&mut self, slot: Slot, partitions: &[(&str, i32)]) -> Result<(), ResponseError> {
        for of_topic in partitions.chunk_by(|one, next| one.0 == next.0) {
            let name = of_topic[0].0;
            let Some(found) = self.topics.get(name) else {
                // Without the topic's id, its partitions would seem to be free.
                require(self.topics.is_known(name), ResponseError::CoordinatorLoadInProgress)?;
                continue;
            };
            let topic = self.by_name.entry(name.to_owned()).or_insert_with(|| AssignedTopic {
                name: name.to_owned(),
                id: found.id.as_bytes().to_vec(),
                targets: vec![UNASSIGNED; found.partitions as usize],
                owners: vec![UNASSIGNED; found.partitions as usize],
            });
            for index in of_topic.iter().filter_map(|(_, partition)| usize::try_from(*partition).ok()) {
                if topic.owners.get(index) == Some(&UNASSIGNED) {
                    (topic.owners[index], topic.targets[index]) = (slot, slot);
                }
            }
        }
        Ok(())
    }
}

/// Kafka's error for a classic group that cannot be converted.
fn refusal(reason: &str) -> Rejection {
    Rejection::new(
        ResponseError::GroupIdNotFound,
        format!("The group has members of the classic protocol, which must stop first. {reason}"),
    )
}
