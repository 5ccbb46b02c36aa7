//! Admin requests. All of them block, and none returns a partial result.
//!
//! In each `unsafe` block, the client outlives the block and librdkafka copies the request's arguments. The pointers of a
//! response belong to its event, and are read before that is freed.

#![allow(unsafe_code, reason = "the rdkafka crate has no wrappers of most of these requests")]

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{CString, c_char};

use anyhow::{Context as _, ensure};
use rdkafka::bindings::rd_kafka_admin_op_t as Operation;
use rdkafka::client::Client;
use rdkafka::{ClientContext, Offset, TopicPartitionList, bindings as rd};

use super::native::{Owned, TIMEOUT_MS, bytes, check, text};

const REFUSED: &str = "librdkafka refuses the request";

/// By topic and partition.
pub(super) type ByPartition<T> = BTreeMap<(String, i32), T>;

/// An end of a partition.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Bound {
    Start,
    /// The first offset of an open transaction, or else the end.
    Stable,
    End,
}

/// Sends a request with the handle, options and queue that `send` gets, and waits for its event.
fn request<C: ClientContext>(
    client: &Client<C>,
    operation: Operation,
    send: impl FnOnce(*mut rd::rd_kafka_t, *mut rd::rd_kafka_AdminOptions_t, *mut rd::rd_kafka_queue_t),
) -> anyhow::Result<Owned<rd::rd_kafka_event_t>> {
    let (handle, mut message) = (client.native_ptr(), [0; 128]);
    // SAFETY: see the module's comment.
    unsafe {
        let queue =
            Owned::new(rd::rd_kafka_queue_new(handle), rd::rd_kafka_queue_destroy).context(REFUSED)?;
        let options = rd::rd_kafka_AdminOptions_new(handle, operation);
        let options = Owned::new(options, rd::rd_kafka_AdminOptions_destroy).context(REFUSED)?;
        check(rd::rd_kafka_AdminOptions_set_request_timeout(
            options.ptr(),
            TIMEOUT_MS,
            message.as_mut_ptr(),
            message.len(),
        ))?;
        send(handle, options.ptr(), queue.ptr());
        let event = rd::rd_kafka_queue_poll(queue.ptr(), 2 * TIMEOUT_MS);
        let event = Owned::new(event, rd::rd_kafka_event_destroy).context("Kafka did not respond")?;
        check(rd::rd_kafka_event_error(event.ptr()))?;
        Ok(event)
    }
}

/// The elements of a list in a response.
///
/// # Safety
///
/// `owner` is valid, and `get` is one of librdkafka's accessors for it.
unsafe fn list<O, T>(
    owner: *const O,
    get: unsafe extern "C" fn(*const O, *mut usize) -> *mut *const T,
) -> anyhow::Result<Vec<*const T>> {
    let mut count = 0;
    // SAFETY: the accessor returns an array of `count` elements.
    let all: Vec<*const T> = unsafe {
        let first = get(owner, &raw mut count);
        (0..count).map(|index| *first.add(index)).collect()
    };
    ensure!(all.iter().all(|one| !one.is_null()), "Kafka returned an incomplete list");
    Ok(all)
}

/// The id of each topic that has one; before Kafka 2.8, none has. It changes when a topic is deleted and created again.
pub(super) fn topic_ids<C: ClientContext>(
    client: &Client<C>,
    topics: &[String],
) -> anyhow::Result<BTreeMap<String, String>> {
    // librdkafka refuses a list that repeats a name.
    let topics: BTreeSet<&str> = topics.iter().map(String::as_str).collect();
    let names = topics.iter().map(|topic| CString::new(*topic)).collect::<Result<Vec<_>, _>>()?;
    let mut pointers: Vec<*const c_char> = names.iter().map(|name| name.as_ptr()).collect();
    let mut ids = BTreeMap::new();
    // SAFETY: see the module's comment.
    unsafe {
        let asked = rd::rd_kafka_TopicCollection_of_topic_names(pointers.as_mut_ptr(), pointers.len());
        let asked = Owned::new(asked, rd::rd_kafka_TopicCollection_destroy).context(REFUSED)?;
        let send =
            |handle, options: *mut _, queue| rd::rd_kafka_DescribeTopics(handle, asked.ptr(), options, queue);
        let event = request(client, Operation::RD_KAFKA_ADMIN_OP_DESCRIBETOPICS, send)
            .context("describe the Kafka topics")?;
        for description in list(event.ptr(), rd::rd_kafka_DescribeTopics_result_topics)? {
            let topic = text(rd::rd_kafka_TopicDescription_name(description));
            check(rd::rd_kafka_error_code(rd::rd_kafka_TopicDescription_error(description)))
                .map_err(|error| anyhow::anyhow!("Kafka topic {topic}: {error}"))?;
            let id = rd::rd_kafka_TopicDescription_topic_id(description);
            let (high, low) =
                (rd::rd_kafka_Uuid_most_significant_bits(id), rd::rd_kafka_Uuid_least_significant_bits(id));
            if (high, low) != (0, 0) {
                ids.insert(topic, format!("{high:016x}{low:016x}"));
            }
        }
    }
    Ok(ids)
}

/// By topic, the effective value of each config.
pub(super) fn topic_configs<C: ClientContext>(
    client: &Client<C>,
    topics: &[String],
) -> anyhow::Result<BTreeMap<String, BTreeMap<String, String>>> {
    let (mut asked, mut configs) = (Vec::new(), BTreeMap::new());
    // SAFETY: see the module's comment.
    unsafe {
        for topic in topics {
            let (kind, name) =
                (rd::rd_kafka_ResourceType_t::RD_KAFKA_RESOURCE_TOPIC, CString::new(topic.as_str())?);
            let resource = rd::rd_kafka_ConfigResource_new(kind, name.as_ptr());
            asked.push(Owned::new(resource, rd::rd_kafka_ConfigResource_destroy).context(REFUSED)?);
        }
        let mut pointers: Vec<_> = asked.iter().map(Owned::ptr).collect();
        let event =
            request(client, Operation::RD_KAFKA_ADMIN_OP_DESCRIBECONFIGS, |handle, options, queue| {
                rd::rd_kafka_DescribeConfigs(handle, pointers.as_mut_ptr(), pointers.len(), options, queue);
            })?;
        for resource in list(event.ptr(), rd::rd_kafka_DescribeConfigs_result_resources)? {
            let topic = text(rd::rd_kafka_ConfigResource_name(resource));
            check(rd::rd_kafka_ConfigResource_error(resource)).with_context(|| format!("topic {topic}"))?;
            let entries = list(resource, rd::rd_kafka_ConfigResource_configs)?.into_iter().map(|entry| {
                (text(rd::rd_kafka_ConfigEntry_name(entry)), text(rd::rd_kafka_ConfigEntry_value(entry)))
            });
            configs.insert(topic, entries.collect());
        }
    }
    Ok(configs)
}

/// One bound of each partition.
pub(super) fn offsets<C: ClientContext>(
    client: &Client<C>,
    partitions: &[(String, i32)],
    bound: Bound,
) -> anyhow::Result<ByPartition<u64>> {
    let (mut asked, mut offsets) = (TopicPartitionList::new(), BTreeMap::new());
    for (topic, partition) in partitions {
        asked.add_partition(topic, *partition);
    }
    asked.set_all_offsets(if bound == Bound::Start { Offset::Beginning } else { Offset::End })?;
    let isolation = match bound {
        Bound::Stable => rd::rd_kafka_IsolationLevel_t::RD_KAFKA_ISOLATION_LEVEL_READ_COMMITTED,
        Bound::Start | Bound::End => rd::rd_kafka_IsolationLevel_t::RD_KAFKA_ISOLATION_LEVEL_READ_UNCOMMITTED,
    };
    // SAFETY: see the module's comment.
    unsafe {
        let event = request(client, Operation::RD_KAFKA_ADMIN_OP_LISTOFFSETS, |handle, options, queue| {
            let error = rd::rd_kafka_AdminOptions_set_isolation_level(options, isolation);
            assert!(error.is_null(), "ListOffsets has an isolation level");
            rd::rd_kafka_ListOffsets(handle, asked.ptr(), options, queue);
        })?;
        for info in list(event.ptr(), rd::rd_kafka_ListOffsets_result_infos)? {
            let found = &*rd::rd_kafka_ListOffsetsResultInfo_topic_partition(info);
            let (topic, partition) = (text(found.topic), found.partition);
            check(found.err).with_context(|| format!("partition {partition} of {topic}"))?;
            offsets.extend(u64::try_from(found.offset).ok().map(|offset| ((topic, partition), offset)));
        }
    }
    ensure!(partitions.iter().all(|one| offsets.contains_key(one)), "a partition has no leader");
    Ok(offsets)
}

/// The consumer groups, and whether each is known to have members.
pub(super) fn groups<C: ClientContext>(client: &Client<C>) -> anyhow::Result<BTreeMap<String, bool>> {
    use rd::rd_kafka_consumer_group_state_t as State;
    // SAFETY: see the module's comment.
    unsafe {
        let event =
            request(client, Operation::RD_KAFKA_ADMIN_OP_LISTCONSUMERGROUPS, |handle, options, queue| {
                rd::rd_kafka_ListConsumerGroups(handle, options, queue);
            })?;
        for error in list(event.ptr(), rd::rd_kafka_ListConsumerGroups_result_errors)? {
            check(rd::rd_kafka_error_code(error))?;
        }
        let groups =
            list(event.ptr(), rd::rd_kafka_ListConsumerGroups_result_valid)?.into_iter().map(|group| {
                let has_members = matches!(
                    rd::rd_kafka_ConsumerGroupListing_state(group),
                    State::RD_KAFKA_CONSUMER_GROUP_STATE_STABLE
                        | State::RD_KAFKA_CONSUMER_GROUP_STATE_PREPARING_REBALANCE
                        | State::RD_KAFKA_CONSUMER_GROUP_STATE_COMPLETING_REBALANCE
                );
                (text(rd::rd_kafka_ConsumerGroupListing_group_id(group)), has_members)
            });
        Ok(groups.collect())
    }
}

/// A group's offsets, with their metadata.
pub(super) fn commits<C: ClientContext>(
    client: &Client<C>,
    group: &str,
) -> anyhow::Result<ByPartition<(u64, String)>> {
    let (name, mut commits) = (CString::new(group)?, BTreeMap::new());
    // SAFETY: see the module's comment.
    unsafe {
        let asked = rd::rd_kafka_ListConsumerGroupOffsets_new(name.as_ptr(), std::ptr::null());
        let asked = Owned::new(asked, rd::rd_kafka_ListConsumerGroupOffsets_destroy).context(REFUSED)?;
        let event = request(
            client,
            Operation::RD_KAFKA_ADMIN_OP_LISTCONSUMERGROUPOFFSETS,
            |handle, options, queue| {
                rd::rd_kafka_ListConsumerGroupOffsets(handle, [asked.ptr()].as_mut_ptr(), 1, options, queue);
            },
        )?;
        for result in list(event.ptr(), rd::rd_kafka_ListConsumerGroupOffsets_result_groups)? {
            check(rd::rd_kafka_error_code(rd::rd_kafka_group_result_error(result)))?;
            let Some(partitions) = rd::rd_kafka_group_result_partitions(result).as_ref() else { continue };
            for found in (0..usize::try_from(partitions.cnt)?).map(|index| &*partitions.elems.add(index)) {
                check(found.err)?;
                let Ok(offset) = u64::try_from(found.offset) else { continue };
                let metadata =
                    String::from_utf8_lossy(bytes(found.metadata, found.metadata_size).unwrap_or_default());
                commits.insert((text(found.topic), found.partition), (offset, metadata.into_owned()));
            }
        }
    }
    Ok(commits)
}
