//! Reads a range of one partition, with librdkafka's simple consumer.

#![allow(
    unsafe_code,
    reason = "the rdkafka crate hides the offset of a partition's end, and panics on some header names"
)]

use std::ffi::{CStr, CString};
use std::ops::{ControlFlow, Range};
use std::ptr::{null, null_mut};

use anyhow::{Context as _, bail};
use levee_kafka_wire::batch::{HeadersBuilder, Record};
use rdkafka::client::Client;
use rdkafka::error::RDKafkaErrorCode;
use rdkafka::{ClientContext, bindings as rd};

use super::native::{Owned, TIMEOUT_MS, bytes, check, text};

/// A partition that librdkafka is fetching.
struct Fetch {
    topic: Owned<rd::rd_kafka_topic_t>,
    partition: i32,
}

impl Drop for Fetch {
    fn drop(&mut self) {
        // SAFETY: the topic is valid, and the fetch was started.
        unsafe { rd::rd_kafka_consume_stop(self.topic.ptr(), self.partition) };
    }
}

/// Visits the records with these offsets, until the visitor breaks. The client has no group, and `enable.partition.eof`.
pub(super) fn scan<C: ClientContext>(
    client: &Client<C>,
    topic: &str,
    partition: i32,
    offsets: Range<u64>,
    mut visit: impl FnMut(u64, &Record<'_>) -> ControlFlow<()>,
) -> anyhow::Result<ControlFlow<()>> {
    let (name, mut headers, mut next) = (CString::new(topic)?, HeadersBuilder::default(), offsets.start);
    // SAFETY: the client outlives the topic and its messages. A message's pointers are read before it is freed.
    unsafe {
        let topic = rd::rd_kafka_topic_new(client.native_ptr(), name.as_ptr(), null_mut());
        let topic = Owned::new(topic, rd::rd_kafka_topic_destroy).context("librdkafka refuses the topic")?;
        if rd::rd_kafka_consume_start(topic.ptr(), partition, i64::try_from(next)?) != 0 {
            bail!(RDKafkaErrorCode::from(rd::rd_kafka_last_error()));
        }
        let fetch = Fetch { topic, partition };
        while next < offsets.end {
            let owned = rd::rd_kafka_consume(fetch.topic.ptr(), partition, 3 * TIMEOUT_MS);
            let owned = Owned::new(owned, rd::rd_kafka_message_destroy).context("Kafka sends no records")?;
            let message = &*owned.ptr();
            let offset = u64::try_from(message.offset).unwrap_or(0);
            match check(message.err) {
                // The last offsets may be those of markers, or of aborted or compacted records.
                Ok(()) | Err(RDKafkaErrorCode::PartitionEOF) if offset >= offsets.end => break,
                Ok(()) if offset >= next => next = offset + 1,
                Ok(()) | Err(RDKafkaErrorCode::PartitionEOF) => {
                    bail!("the partition has gone back to offset {offset}")
                }
                Err(_) => bail!(text(rd::rd_kafka_message_errstr(owned.ptr()))),
            }
            read_headers(owned.ptr(), &mut headers)?;
            let record = Record {
                timestamp: rd::rd_kafka_message_timestamp(owned.ptr(), null_mut()),
                key: bytes(message.key, message.key_len),
                value: bytes(message.payload, message.len),
                headers: headers.headers(),
            };
            if visit(offset, &record).is_break() {
                return Ok(ControlFlow::Break(()));
            }
        }
    }
    Ok(ControlFlow::Continue(()))
}

/// # Safety
///
/// librdkafka has made the message, and it is not freed.
unsafe fn read_headers(
    message: *const rd::rd_kafka_message_t,
    out: &mut HeadersBuilder,
) -> anyhow::Result<()> {
    out.clear();
    let (mut all, mut name, mut value, mut length) = (null_mut(), null(), null(), 0);
    // SAFETY: the headers belong to the message.
    unsafe {
        match check(rd::rd_kafka_message_headers(message, &raw mut all)) {
            Err(RDKafkaErrorCode::NoEnt) => return Ok(()),
            parsed => parsed.context("the headers of a record")?,
        }
        for index in 0..rd::rd_kafka_header_cnt(all) {
            check(rd::rd_kafka_header_get_all(all, index, &raw mut name, &raw mut value, &raw mut length))?;
            out.push(CStr::from_ptr(name).to_bytes(), bytes(value, length));
        }
    }
    Ok(())
}
