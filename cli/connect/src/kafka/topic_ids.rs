//! The ids of topics, which change when a topic is deleted and created again.

#![allow(unsafe_code, reason = "the rdkafka crate has no safe wrapper of DescribeTopics")]

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{CStr, CString, c_char, c_int};

use anyhow::{bail, ensure};
use rdkafka::client::Client;
use rdkafka::error::RDKafkaErrorCode;
use rdkafka::{ClientContext, bindings as rd};

use super::REQUEST_TIMEOUT;

/// An object of librdkafka, and the function that frees it.
struct Owned<T>(*mut T, unsafe extern "C" fn(*mut T));

impl<T> Drop for Owned<T> {
    fn drop(&mut self) {
        if !self.0.is_null() {
            // SAFETY: this is the only owner, and the function is the one for the object's type.
            unsafe { (self.1)(self.0) }
        }
    }
}

/// The id of each topic that has one; before Kafka 2.8, none has. Blocks.
pub(super) fn fetch<C: ClientContext>(
    client: &Client<C>,
    topics: &[String],
) -> anyhow::Result<BTreeMap<String, String>> {
    // librdkafka refuses a list that repeats a name.
    let topics: BTreeSet<&str> = topics.iter().map(String::as_str).collect();
    let names = topics.iter().map(|topic| CString::new(*topic)).collect::<Result<Vec<_>, _>>()?;
    let mut pointers: Vec<*const c_char> = names.iter().map(|name| name.as_ptr()).collect();
    let timeout_ms = c_int::try_from(REQUEST_TIMEOUT.as_millis())?;
    let (handle, mut message) = (client.native_ptr(), [0; 128]);
    // SAFETY: the client outlives this block. librdkafka copies the names and the options. Each pointer that is read from the
    // event belongs to it, and is used before the event is freed.
    unsafe {
        let queue = Owned(rd::rd_kafka_queue_new(handle), rd::rd_kafka_queue_destroy);
        let collection = Owned(
            rd::rd_kafka_TopicCollection_of_topic_names(pointers.as_mut_ptr(), pointers.len()),
            rd::rd_kafka_TopicCollection_destroy,
        );
        let options = Owned(
            rd::rd_kafka_AdminOptions_new(handle, rd::rd_kafka_admin_op_t::RD_KAFKA_ADMIN_OP_DESCRIBETOPICS),
            rd::rd_kafka_AdminOptions_destroy,
        );
        ensure!(!options.0.is_null(), "librdkafka can not describe topics");
        check(rd::rd_kafka_AdminOptions_set_request_timeout(
            options.0,
            timeout_ms,
            message.as_mut_ptr(),
            message.len(),
        ))?;
        rd::rd_kafka_DescribeTopics(handle, collection.0, options.0, queue.0);
        let event = Owned(rd::rd_kafka_queue_poll(queue.0, 2 * timeout_ms), rd::rd_kafka_event_destroy);
        ensure!(!event.0.is_null(), "Kafka returned no topic descriptions");
        check(rd::rd_kafka_event_error(event.0))?;
        let result = rd::rd_kafka_event_DescribeTopics_result(event.0);
        ensure!(!result.is_null(), "Kafka returned no topic descriptions");
        let (mut count, mut ids) = (0, BTreeMap::new());
        let descriptions = rd::rd_kafka_DescribeTopics_result_topics(result, &raw mut count);
        for index in 0..count {
            let description = *descriptions.add(index);
            ensure!(!description.is_null(), "Kafka returned an incomplete list of topic descriptions");
            let topic = CStr::from_ptr(rd::rd_kafka_TopicDescription_name(description)).to_string_lossy();
            let error = rd::rd_kafka_TopicDescription_error(description);
            if !error.is_null() {
                bail!("Kafka topic {topic}: {}", RDKafkaErrorCode::from(rd::rd_kafka_error_code(error)));
            }
            let id = rd::rd_kafka_TopicDescription_topic_id(description);
            let (high, low) =
                (rd::rd_kafka_Uuid_most_significant_bits(id), rd::rd_kafka_Uuid_least_significant_bits(id));
            if (high, low) != (0, 0) {
                ids.insert(topic.into_owned(), format!("{high:016x}{low:016x}"));
            }
        }
        Ok(ids)
    }
}

fn check(code: rd::rd_kafka_resp_err_t) -> anyhow::Result<()> {
    match RDKafkaErrorCode::from(code) {
        RDKafkaErrorCode::NoError => Ok(()),
        error => bail!("describe the Kafka topics: {error}"),
    }
}
