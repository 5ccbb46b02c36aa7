//! Hot path: encodes Fetch responses. `kafka-protocol` would copy all records into one frame.

use std::sync::Arc;

use bytes::BufMut as _;
use kafka_protocol::ResponseError;

use crate::request::Header;
use crate::varint;

/// Fetch names topics by id from this version on.
pub const TOPIC_IDS_SINCE: i16 = 13;
const FLEXIBLE_SINCE: i16 = 12;
/// Fewer records are copied, which is cheaper than another write to the socket.
const OWN_BUFFER_BYTES_MIN: usize = 64 << 10;
/// A partition's fields, without its records.
const PARTITION_BYTES_MAX: usize = 44;

/// A topic as the request's version names it.
#[derive(Clone, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub enum TopicKey {
    /// Below [`TOPIC_IDS_SINCE`].
    Name(Arc<str>),
    /// From that version on.
    Id(u128),
}

/// The offsets of a partition.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Bounds {
    /// The log start offset.
    pub start: i64,
    /// The last stable offset: where the oldest open transaction begins, or else `end`.
    pub stable: i64,
    /// The high watermark.
    pub end: i64,
}

/// One partition of a response.
#[derive(Clone, Debug)]
pub struct Fetched {
    /// Its topic.
    pub topic: TopicKey,
    /// Its index.
    pub partition: i32,
    /// Its offsets, or why it cannot be read.
    pub outcome: Result<Bounds, ResponseError>,
    /// Whole batches.
    pub records: Vec<u8>,
}

struct Encoder {
    version: i16,
    done: Vec<Vec<u8>>,
    out: Vec<u8>,
}

/// The frame of a response, as buffers to send in order. `session` is the session's id, or 0 for none.
///
/// # Panics
///
/// If the frame reaches 2 GiB.
#[must_use]
pub fn encode(
    header: &Header,
    session: Result<i32, ResponseError>,
    mut partitions: Vec<Fetched>,
) -> Vec<Vec<u8>> {
    // Sarama keeps only the last entry of a topic.
    partitions.sort_by(|a, b| a.topic.cmp(&b.topic));
    let copied = partitions.iter().map(|one| one.records.len()).filter(|bytes| *bytes < OWN_BUFFER_BYTES_MIN);
    let out = Vec::with_capacity((partitions.len() + 2) * PARTITION_BYTES_MAX + copied.sum::<usize>());
    let mut encoder = Encoder { version: header.version, done: Vec::new(), out };
    encoder.response(header.correlation_id, session, &mut partitions);

    let Encoder { done: mut buffers, out, .. } = encoder;
    buffers.push(out);
    let length = buffers.iter().map(Vec::len).sum::<usize>() - size_of::<i32>();
    let length = i32::try_from(length).expect("a Fetch response is smaller than 2 GiB");
    buffers[0][..size_of::<i32>()].copy_from_slice(&length.to_be_bytes());
    buffers
}

impl Encoder {
    fn response(
        &mut self,
        correlation_id: i32,
        session: Result<i32, ResponseError>,
        partitions: &mut [Fetched],
    ) {
        let (length, throttle_ms) = (0, 0);
        self.out.put_i32(length);
        self.out.put_i32(correlation_id);
        self.no_tagged_fields();
        self.out.put_i32(throttle_ms);
        if self.version >= 7 {
            self.out.put_i16(session.err().map_or(0, |error| error.code()));
            self.out.put_i32(session.unwrap_or(0));
        }
        self.length(partitions.chunk_by(|a, b| a.topic == b.topic).count());
        for topic in partitions.chunk_by_mut(|a, b| a.topic == b.topic) {
            self.topic(&topic[0].topic);
            self.length(topic.len());
            topic.iter_mut().for_each(|partition| self.partition(partition));
            self.no_tagged_fields();
        }
        self.no_tagged_fields();
    }

    fn topic(&mut self, topic: &TopicKey) {
        match topic {
            TopicKey::Id(id) => self.out.put_u128(*id),
            TopicKey::Name(name) => {
                if self.version < FLEXIBLE_SINCE {
                    self.out.put_i16(name.len() as i16);
                } else {
                    self.length(name.len());
                }
                self.out.extend_from_slice(name.as_bytes());
            }
        }
    }

    fn partition(&mut self, fetched: &mut Fetched) {
        // With a watermark, librdkafka may report the end of the partition instead of the error.
        let Bounds { start, stable, end } =
            fetched.outcome.unwrap_or(Bounds { start: -1, stable: -1, end: -1 });
        let (aborted_transactions, preferred_replica) = (0, -1);
        self.out.put_i32(fetched.partition);
        self.out.put_i16(fetched.outcome.err().map_or(0, |error| error.code()));
        self.out.put_i64(end);
        self.out.put_i64(stable);
        if self.version >= 5 {
            self.out.put_i64(start);
        }
        self.length(aborted_transactions);
        if self.version >= 11 {
            self.out.put_i32(preferred_replica);
        }
        self.length(fetched.records.len());
        if fetched.records.len() < OWN_BUFFER_BYTES_MIN {
            self.out.extend_from_slice(&fetched.records);
        } else {
            self.done.extend([std::mem::take(&mut self.out), std::mem::take(&mut fetched.records)]);
        }
        self.no_tagged_fields();
    }

    /// Of an array or of bytes.
    fn length(&mut self, length: usize) {
        if self.version < FLEXIBLE_SINCE {
            self.out.put_u32(length as u32);
        } else {
            varint::write_unsigned(length as u64 + 1, &mut self.out);
        }
    }

    fn no_tagged_fields(&mut self) {
        if self.version >= FLEXIBLE_SINCE {
            self.out.push(0);
        }
    }
}

#[cfg(test)]
mod tests {
    use kafka_protocol::messages::fetch_response::{FetchableTopicResponse, PartitionData};
    use kafka_protocol::messages::{ApiKey, FetchResponse, TopicName};

    use super::*;
    use crate::request::api_versions;

    #[test]
    fn every_version_agrees_with_the_reference_encoder_and_large_records_are_not_copied() {
        let api =
            api_versions().into_iter().find(|api| api.api_key == ApiKey::Fetch as i16).expect("supported");
        for version in api.min_version..=api.max_version {
            let header = Header { api_key: ApiKey::Fetch, version, correlation_id: 7, client_id: "".into() };
            let session = i32::from(version >= 7);
            let topic = if version < TOPIC_IDS_SINCE { TopicKey::Name("t".into()) } else { TopicKey::Id(0) };
            let (found, error) =
                (Ok(Bounds { start: 2, stable: 7, end: 9 }), ResponseError::OffsetOutOfRange);
            let parts = [(found, 3), (found, OWN_BUFFER_BYTES_MIN), (Err(error), 0)];
            let fetched: Vec<_> = (0..)
                .zip(parts)
                .map(|(partition, (outcome, bytes))| Fetched {
                    topic: topic.clone(),
                    partition,
                    outcome,
                    records: vec![1; bytes],
                })
                .collect();
            let expected = fetched.iter().map(|one| {
                let data = PartitionData::default()
                    .with_partition_index(one.partition)
                    .with_records(Some(one.records.clone().into()));
                match one.outcome {
                    Ok(_) => data.with_log_start_offset(2).with_high_watermark(9).with_last_stable_offset(7),
                    Err(_) => data.with_error_code(error.code()).with_high_watermark(-1),
                }
            });
            let expected = FetchableTopicResponse::default()
                .with_topic(TopicName("t".into()))
                .with_partitions(expected.collect());
            let expected = FetchResponse::default().with_session_id(session).with_responses(vec![expected]);
            let large = fetched[1].records.as_ptr();

            let buffers = encode(&header, Ok(session), fetched);

            assert_eq!(
                buffers.concat(),
                crate::response::encode(&header, &expected).expect("valid"),
                "{version}"
            );
            assert_eq!(buffers[1].as_ptr(), large);
        }
    }
}
