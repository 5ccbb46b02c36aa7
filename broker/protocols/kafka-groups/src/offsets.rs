//! OffsetCommit, OffsetFetch and OffsetDelete.

use std::collections::{BTreeMap, BTreeSet};

use kafka_protocol::ResponseError;
use kafka_protocol::messages::offset_commit_request::OffsetCommitRequestPartition;
use kafka_protocol::messages::offset_commit_response::{
    OffsetCommitResponsePartition, OffsetCommitResponseTopic,
};
use kafka_protocol::messages::offset_delete_response::{
    OffsetDeleteResponsePartition, OffsetDeleteResponseTopic,
};
use kafka_protocol::messages::offset_fetch_request::{OffsetFetchRequestGroup, OffsetFetchRequestTopics};
use kafka_protocol::messages::offset_fetch_response::{
    OffsetFetchResponseGroup, OffsetFetchResponsePartition, OffsetFetchResponsePartitions,
    OffsetFetchResponseTopic, OffsetFetchResponseTopics,
};
use kafka_protocol::messages::{
    OffsetCommitRequest, OffsetCommitResponse, OffsetDeleteRequest, OffsetDeleteResponse, OffsetFetchRequest,
    OffsetFetchResponse,
};

use crate::context::Context;
use crate::epochs::Epochs;
use crate::group::Group;
use crate::limits::{
    ADMISSION_BYTES_MAX, MEMORY_BYTES_MAX, NAME_BYTES_MAX, OFFSET_METADATA_BYTES_MAX, OFFSETS_MAX,
};
use crate::messages::{error_code, require, text};
use crate::records::{Offset, OffsetRecord};
use crate::{Caller, Epoch, ReadIn, Response, Topic, Topics};

pub(crate) fn commit(
    group: &mut Group,
    cx: &mut Context,
    caller: &Caller,
    request: &OffsetCommitRequest,
    topics: &dyn Topics,
) -> Result<Response, ResponseError> {
    match request.generation_id_or_member_epoch {
        // Admin clients and consumers that assign their own partitions are not members.
        ..0 if group.member_count() == 0 => {}
        epoch if group.is_consumer => group.consumer.check_member(&request.member_id, epoch)?,
        _ => group.classic.check_commit(cx, request)?,
    }
    Ok(commit_response(request, |name, commit| {
        let offset = checked(Some(&*group), cx, caller, topics, name, commit)?;
        let (topic, partition) = (name.to_owned(), commit.partition_index);
        let record = OffsetRecord { group: group.id.clone(), topic, partition, offset };
        group.store_offset(cx, record);
        Ok(())
    }))
}

/// Checks the commit for one partition, and adds the history that it refers to.
pub(crate) fn checked(
    group: Option<&Group>,
    cx: &Context,
    caller: &Caller,
    topics: &dyn Topics,
    name: &str,
    commit: &OffsetCommitRequestPartition,
) -> Result<Offset, ResponseError> {
    let partition = commit.partition_index;
    let topic = find_partition(caller, topics, name, partition)?;
    let metadata = commit.committed_metadata.as_deref().unwrap_or_default();
    require(metadata.len() <= OFFSET_METADATA_BYTES_MAX, ResponseError::OffsetMetadataTooLarge)?;
    let old = group.and_then(|group| group.offsets.get(&(name.to_owned(), partition)));
    let fits = match old {
        Some(old) => metadata.len() <= old.metadata.len() || cx.memory_bytes < MEMORY_BYTES_MAX,
        None => cx.offset_count < OFFSETS_MAX && cx.memory_bytes < ADMISSION_BYTES_MAX,
    };
    require(fits, ResponseError::InvalidCommitOffsetSize)?;

    // A consumer that survives a promotion may commit what it has read before it, and names that epoch.
    let named = Some(commit.committed_leader_epoch).filter(|number| *number >= 0);
    let known = match topics.log(name, partition) {
        Some(log) => Some(ReadIn::of(log.lineage, named)),
        None => topics.epoch(name, partition, named.unwrap_or(i32::MAX)).map(ReadIn::ending_in),
    };
    let ReadIn { last_fork, history, born } = known.unwrap_or_else(|| {
        // A history that is too early repeats the records since its end, and never skips any.
        let old = old.filter(|old| old.belongs_to(topic));
        let old = old.map(Offset::read_in).unwrap_or_default();
        let born = old.born;
        let other = named.filter(|number| *number != old.last_fork.number);
        other.map_or(old, |number| ReadIn { born, ..ReadIn::ending_in(Epoch { number, ..Epoch::default() }) })
    });
    Ok(Offset {
        offset: commit.committed_offset,
        leader_epoch: commit.committed_leader_epoch,
        metadata: metadata.to_owned(),
        topic_id: topic.id.as_bytes().to_vec(),
        last_fork,
        history,
        born,
        committed_at_ms: cx.now_ms,
    })
}

pub(crate) fn commit_response(
    request: &OffsetCommitRequest,
    mut commit: impl FnMut(&str, &OffsetCommitRequestPartition) -> Result<(), ResponseError>,
) -> Response {
    let topics = request.topics.iter().map(|topic| {
        let partitions = topic.partitions.iter().map(|partition| {
            OffsetCommitResponsePartition::default()
                .with_partition_index(partition.partition_index)
                .with_error_code(error_code(commit(&topic.name, partition)))
        });
        OffsetCommitResponseTopic::default()
            .with_name(topic.name.clone())
            .with_partitions(partitions.collect())
    });
    Response::OffsetCommit(OffsetCommitResponse::default().with_topics(topics.collect()))
}

type Fetched = Result<Vec<OffsetFetchResponseTopics>, ResponseError>;

/// The client must ask again for the partitions in `unstable`, which is given if it requires stable offsets.
pub(crate) fn fetch(
    group: Option<&Group>,
    unstable: Option<&BTreeSet<(&str, i32)>>,
    epochs: &Epochs,
    caller: &Caller,
    request: &OffsetFetchRequestGroup,
    topics: &dyn Topics,
) -> Fetched {
    if let Some(group) = group.filter(|group| group.is_consumer && request.member_epoch >= 0) {
        group
            .consumer
            .check_member(request.member_id.as_deref().unwrap_or_default(), request.member_epoch)?;
    }
    // Sets drop repeats, which would let a small request multiply the stored metadata.
    let mut wanted: BTreeMap<&str, BTreeSet<i32>> = BTreeMap::new();
    if let Some(requested) = &request.topics {
        for topic in requested {
            require(topic.name.len() <= NAME_BYTES_MAX, ResponseError::InvalidRequest)?;
            wanted.entry(&topic.name).or_default().extend(&topic.partition_indexes);
        }
    } else if let Some(group) = group {
        for ((name, partition), offset) in &group.offsets {
            if !topics.is_known(name) || topics.get(name).is_some_and(|topic| offset.belongs_to(topic)) {
                wanted.entry(name).or_default().insert(*partition);
            }
        }
        wanted.retain(|name, _| caller.access.may_read_topic(name));
    }
    // Other clients take an error of one partition for fatal.
    let takes_partition_errors = unstable.is_some() || request.topics.is_none();

    let fetched = wanted.into_iter().map(|(name, partitions)| {
        // Admin clients list all offsets, and consumers name their topics.
        let access = if request.topics.is_some() { caller.check_consuming(name) } else { Ok(()) };
        let (topic, is_known) = (topics.get(name), topics.is_known(name));
        let partitions = partitions.into_iter().map(|partition| {
            let withheld = || no_offset(partition, ResponseError::UnstableOffsetCommit.code());
            if access.is_ok() && unstable.is_some_and(|unstable| unstable.contains(&(name, partition))) {
                return Ok(withheld());
            }
            // A topic can be missing briefly. Withholding its offset then would reset the consumer's position.
            let offset = group.and_then(|group| group.offsets.get(&(name.to_owned(), partition)));
            let offset =
                offset.filter(|offset| access.is_ok() && topic.is_none_or(|topic| offset.belongs_to(topic)));
            let Some(offset) = offset else { return Ok(no_offset(partition, error_code(access))) };
            // An offset that is not checked against its history could make a consumer skip records.
            let log = topics.log(name, partition);
            if is_known || log.is_some_and(|log| topic.is_some() || log.lineage.born == offset.born) {
                return Ok(offset.serve(topics, name, partition));
            }
            // A consumer reads nothing until it has all its offsets. If this partition returns with another history, the members
            // are removed, and ask again. Other consumers learn of it by the leader epoch, as if they had been running.
            let created = topics.creation_of_offline(name, partition);
            // A lineage that came from a backup or another site is older than its stream.
            let is_of_this_stream = created.is_some_and(|created| {
                created == offset.born || created < offset.committed_at_ms.saturating_mul(1_000_000)
            });
            if is_of_this_stream && offset.last_fork == epochs.last_seen(name, partition) {
                return Ok(offset.serve(topics, name, partition));
            }
            (created.is_some() && takes_partition_errors)
                .then(withheld)
                .ok_or(ResponseError::CoordinatorLoadInProgress)
        });
        let partitions: Result<Vec<_>, ResponseError> = partitions.collect();
        partitions
            .map(|all| OffsetFetchResponseTopics::default().with_name(text(name).into()).with_partitions(all))
    });
    fetched.collect()
}

/// Runs `fetch` for each group. Versions before 8 have one group, in other structs.
pub(crate) fn fetch_response(
    request: &OffsetFetchRequest,
    version: i16,
    fetch: impl Fn(&OffsetFetchRequestGroup) -> Fetched,
) -> Response {
    let mut response = OffsetFetchResponse::default();
    if version >= 8 {
        let mut seen = BTreeSet::new();
        for group in request.groups.iter().filter(|group| seen.insert(group.group_id.as_str())) {
            let entry = OffsetFetchResponseGroup::default().with_group_id(group.group_id.clone());
            response.groups.push(match fetch(group) {
                Ok(topics) => entry.with_topics(topics),
                Err(error) => entry.with_error_code(error.code()),
            });
        }
        return Response::OffsetFetch(response);
    }

    let requested = request.topics.iter().flatten().map(|topic| {
        OffsetFetchRequestTopics::default()
            .with_name(topic.name.clone())
            .with_partition_indexes(topic.partition_indexes.clone())
    });
    let group = OffsetFetchRequestGroup::default()
        .with_group_id(request.group_id.clone())
        .with_topics(request.topics.is_some().then(|| requested.collect()));
    let topics = fetch(&group).unwrap_or_else(|error| {
        response.error_code = error.code();
        // Version 1 has error codes only for partitions.
        let topics = group.topics.iter().flatten().filter(|_| version < 2).map(|topic| {
            let partitions =
                topic.partition_indexes.iter().map(|partition| no_offset(*partition, error.code()));
            OffsetFetchResponseTopics::default()
                .with_name(topic.name.clone())
                .with_partitions(partitions.collect())
        });
        topics.collect()
    });
    Response::OffsetFetch(response.with_topics(topics.into_iter().map(before_version_8).collect()))
}

fn before_version_8(topic: OffsetFetchResponseTopics) -> OffsetFetchResponseTopic {
    let partitions = topic.partitions.into_iter().map(|partition| {
        OffsetFetchResponsePartition::default()
            .with_partition_index(partition.partition_index)
            .with_committed_offset(partition.committed_offset)
            .with_committed_leader_epoch(partition.committed_leader_epoch)
            .with_metadata(partition.metadata)
            .with_error_code(partition.error_code)
    });
    OffsetFetchResponseTopic::default().with_name(topic.name).with_partitions(partitions.collect())
}

fn no_offset(partition: i32, code: i16) -> OffsetFetchResponsePartitions {
    OffsetFetchResponsePartitions::default()
        .with_partition_index(partition)
        .with_committed_offset(-1)
        .with_error_code(code)
}

pub(crate) fn delete(
    group: &mut Group,
    cx: &mut Context,
    caller: &Caller,
    request: &OffsetDeleteRequest,
    topics: &dyn Topics,
) -> Result<Response, ResponseError> {
    let classic = &group.classic.record;
    require(classic.members.is_empty() || classic.protocol_type == "consumer", ResponseError::NonEmptyGroup)?;
    let classic_topics = group.classic.subscribed_topics();
    let mut delete = |name: &str, partition| {
        require(name.len() <= NAME_BYTES_MAX, ResponseError::InvalidRequest)?;
        let key = (name.to_owned(), partition);
        // The offsets of a deleted topic count toward the limits, so they can be deleted too.
        if group.offsets.contains_key(&key) {
            caller.check_topic(name)?;
        } else {
            find_partition(caller, topics, name, partition)?;
        }
        let is_subscribed = classic_topics.as_ref().is_none_or(|names| names.contains(name))
            || group.consumer.record.subscriptions.contains_key(name);
        require(!is_subscribed, ResponseError::GroupSubscribedToTopic)?;
        group.delete_offset(cx, &key);
        Ok(())
    };
    let results = request.topics.iter().map(|topic| {
        let partitions = topic.partitions.iter().map(|partition| {
            OffsetDeleteResponsePartition::default()
                .with_partition_index(partition.partition_index)
                .with_error_code(error_code(delete(&topic.name, partition.partition_index)))
        });
        OffsetDeleteResponseTopic::default()
            .with_name(topic.name.clone())
            .with_partitions(partitions.collect())
    });
    Ok(Response::OffsetDelete(OffsetDeleteResponse::default().with_topics(results.collect())))
}

fn find_partition(
    caller: &Caller,
    topics: &dyn Topics,
    name: &str,
    partition: i32,
) -> Result<Topic, ResponseError> {
    require(name.len() <= NAME_BYTES_MAX, ResponseError::InvalidRequest)?;
    caller.check_consuming(name)?;
    let topic = topics.get(name).filter(|topic| (0..topic.partitions).contains(&partition));
    topic.ok_or(ResponseError::UnknownTopicOrPartition)
}

impl Offset {
    fn belongs_to(&self, topic: Topic) -> bool {
        self.topic_id == topic.id.as_bytes()
    }

    fn serve(&self, topics: &dyn Topics, name: &str, partition: i32) -> OffsetFetchResponsePartitions {
        let end = match topics.log(name, partition) {
            Some(log) => Some(self.read_in().resume_at(self.offset, log)),
            None => topics.end_of_epoch(name, partition, self.last_fork),
        };
        let offset = end.map_or(self.offset, |end| end.min(self.offset));
        let leader_epoch = if offset == self.offset { self.leader_epoch } else { -1 };
        OffsetFetchResponsePartitions::default()
            .with_partition_index(partition)
            .with_committed_offset(offset)
            .with_committed_leader_epoch(leader_epoch)
            .with_metadata(Some(text(&self.metadata)))
    }
}
