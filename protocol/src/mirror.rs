//! The fetch protocol between the leader of a stream that mirrors or sources another and the origin's leader.
//!
//! Each request gets one response: the reader names the next sequence, and the origin responds with messages,
//! or with none after a wait. The reader thus controls how much is in flight, and the origin keeps no state
//! between requests. Neither message names a node or a transport.
//!
//! Tags go over the wire between nodes of different releases: never renumber, never reuse.

use bytes::Bytes;
use prost::Message;

use crate::api::ApiError;
use crate::command::Undecodable;
use crate::feed::{Home, Lineage};
use crate::history::History;
use crate::record::{Block, DamagedBlock, compressed};

/// A reader's request to an origin.
#[derive(Clone, PartialEq, Message)]
pub struct FetchRequest {
    /// The account of both streams.
    #[prost(string, tag = "1")]
    pub account: String,
    /// The origin's name.
    #[prost(string, tag = "2")]
    pub stream: String,
    /// The first sequence to fetch; 0 uses the configured start, or else the origin's first sequence.
    #[prost(uint64, tag = "3")]
    pub from: u64,
    /// Nanoseconds since the epoch: begin with the first message of this time or later when nothing else
    /// says.
    #[prost(sint64, optional, tag = "4")]
    pub start_time: Option<i64>,
    /// Subject filters; none means all messages.
    #[prost(string, repeated, tag = "5")]
    pub filters: Vec<String>,
    /// The response is closed when it holds this many bytes.
    #[prost(uint64, tag = "6")]
    pub bytes_max: u64,
    /// Milliseconds to wait for a message if there is none.
    #[prost(uint64, tag = "7")]
    pub wait_ms: u64,
    /// Whether to count the messages behind those in the response.
    #[prost(bool, tag = "8")]
    pub count: bool,
    /// The reader, for origins that keep messages until their consumers have acked them.
    #[prost(message, optional, tag = "9")]
    pub reader: Option<Reader>,
    /// The origin incarnation that `from` refers to; empty is any. If the origin's differs, all its messages
    /// are requested.
    #[prost(string, tag = "10")]
    pub identity: String,
    /// The first sequence to fetch when `from` is 0; 0 is not set.
    #[prost(uint64, tag = "11")]
    pub start_seq: u64,
    /// Instead of fetching, resets this consumer of the origin to its ack floor so that it delivers the
    /// messages; empty is none.
    #[prost(string, tag = "12")]
    pub consumer: String,
    /// The last sequence that is wanted; 0 is no bound. From feature level 5 on, the highest value asks for the origin's terms
    /// instead of messages.
    #[prost(uint64, tag = "13")]
    pub until: u64,
    /// The reader follows the origin's promotions, and wants [`FetchAnswer::lineage`].
    #[prost(bool, tag = "14")]
    pub follows_epochs: bool,
    /// The reader of a feed calls [`FetchAnswer::decompress`], so the origin may compress its blocks.
    #[prost(bool, tag = "15")]
    pub accepts_compression: bool,
    /// When the origin stored the newest message that the reader has; 0 is not set. An origin that has later messages
    /// before `from` starts with those. A standby sends the time at which the term of its last sequence began instead.
    #[prost(sint64, tag = "16")]
    pub witness: i64,
}

/// The stream that fetches, as a consumer of an origin that has work-queue or interest retention.
#[derive(Clone, PartialEq, Message)]
pub struct Reader {
    /// Name of the stream.
    #[prost(string, tag = "1")]
    pub stream: String,
    /// Name of the consumer.
    #[prost(string, tag = "2")]
    pub consumer: String,
    /// Whether it mirrors; otherwise it sources.
    #[prost(bool, tag = "3")]
    pub mirrors: bool,
    /// Everything up to this sequence is stored durably.
    #[prost(uint64, tag = "4")]
    pub stored: u64,
    /// The reader has stopped, so the consumer is no longer needed.
    #[prost(bool, tag = "5")]
    pub leaves: bool,
    /// The incarnation of the origin that `stored` is about. A reader that has been told a lineage appends `/` and the last
    /// fork of `history`, for origins of the third release.
    #[prost(string, tag = "6")]
    pub identity: String,
    /// The number of the stream's group, which distinguishes it from one that had its name before.
    #[prost(uint64, tag = "7")]
    pub group: u64,
    /// The site of the stream, if it is another one than the origin's. The origin sets it from the link's
    /// certificate.
    #[prost(string, tag = "8")]
    pub site: String,
    /// The history that `stored` refers to, without the identity.
    #[prost(message, optional, tag = "9")]
    pub history: Option<History>,
    /// The home of a stream that has taken over from another site. Absent if its origin moves along with it.
    #[prost(message, optional, tag = "14")]
    pub home: Option<Home>,
    /// A consumer that the origin may have made for this reader under another name, and deletes. Empty is none.
    #[prost(string, tag = "15")]
    pub replaces: String,
    /// The [epoch](Lineage::promoted_epoch) of the stream's last change of sites. Of two copies that share a consumer, the
    /// one with the later epoch owns it.
    #[prost(uint64, tag = "16")]
    pub epoch: u64,
    /// When the stream was created in its home, in nanoseconds. It tells the stream from a later one of its name.
    #[prost(sint64, tag = "17")]
    pub created: i64,
}

/// An origin's response.
#[derive(Clone, PartialEq, Message)]
pub struct FetchAnswer {
    /// The stream's incarnation.
    #[prost(string, tag = "1")]
    pub identity: String,
    /// The origin's first sequence.
    #[prost(uint64, tag = "2")]
    pub first_seq: u64,
    /// The origin's last sequence.
    #[prost(uint64, tag = "3")]
    pub last_seq: u64,
    /// The first sequence covered: the requested one, or the resolved start.
    #[prost(uint64, tag = "4")]
    pub from: u64,
    /// Everything from `from` up to this sequence that is wanted is in the response.
    #[prost(uint64, tag = "5")]
    pub through: u64,
    /// Sequences of the messages, ascending.
    #[prost(uint64, repeated, tag = "6")]
    pub seqs: Vec<u64>,
    /// The messages, as a block whose records have their own times; empty if there are none.
    #[prost(bytes = "bytes", tag = "7")]
    pub block: Bytes,
    /// Wanted messages behind those in the response, if that was asked for.
    #[prost(uint64, optional, tag = "8")]
    pub pending: Option<u64>,
    /// The error, as JSON; empty on success.
    #[prost(string, tag = "9")]
    pub error: String,
    /// When this incarnation was created, in nanoseconds since the epoch.
    #[prost(sint64, tag = "11")]
    pub born: i64,
    /// Up to this sequence this incarnation was restored from an archive; 0 if it was not.
    #[prost(uint64, tag = "12")]
    pub restored_to: u64,
    /// The consumer that was named is reset, and delivers what follows `through`.
    #[prost(bool, tag = "13")]
    pub attached: bool,
    /// The stream exists and is led by another node, or by none.
    #[prost(bool, tag = "10")]
    pub elsewhere: bool,
    /// The origin's promotions, if they were asked for.
    #[prost(message, optional, tag = "14")]
    pub lineage: Option<Lineage>,
    /// The sequence at which the origin was told to begin, or 0.
    #[prost(uint64, tag = "15")]
    pub began_at: u64,
}

impl FetchAnswer {
    /// An error response.
    #[must_use]
    pub fn refused(error: &ApiError) -> Self {
        Self { error: serde_json::to_string(error).unwrap_or_default(), ..Self::default() }
    }

    /// The error, if the request failed.
    #[must_use]
    pub fn refusal(&self) -> Option<ApiError> {
        if self.error.is_empty() {
            return None;
        }
        Some(serde_json::from_str(&self.error).unwrap_or_else(|_| ApiError::not_available()))
    }

    /// Replaces a compressed block by the plain one, and returns whether it did.
    pub fn decompress(&mut self) -> Result<bool, DamagedBlock> {
        let is_compressed = compressed::is_compressed(&self.block);
        if is_compressed {
            self.block = compressed::decompress(&self.block)?;
        }
        Ok(is_compressed)
    }

    /// The messages. A response that comes from elsewhere is checked here, once.
    pub fn messages(&self) -> Result<Option<Block>, Undecodable> {
        let damaged =
            |what: &str| Err(Undecodable(format!("response from a mirrored or sourced stream: {what}")));
        let is_ascending = self.seqs.is_sorted_by(|one, other| one < other);
        let within = |seq: &u64| *seq >= self.from && *seq <= self.through;
        if !is_ascending || !self.seqs.iter().all(within) {
            return damaged("its sequences are not in order");
        }
        if self.block.is_empty() {
            return if self.seqs.is_empty() { Ok(None) } else { damaged("it has no messages") };
        }
        // A client that imports messages would otherwise get around the limit on the size of a request.
        if compressed::is_compressed(&self.block) {
            return damaged("its messages are compressed");
        }
        let block = Block::parse(self.block.clone()).map_err(|error| Undecodable(error.to_string()))?;
        if block.count() as usize != self.seqs.len() || !block.is_timed() {
            return damaged("its messages are not those of its sequences");
        }
        Ok(Some(block))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::{BlockBuilder, RecordFlags, RecordRef};
    use crate::time::Timestamp;

    #[test]
    fn an_inconsistent_response_is_rejected() {
        let mut builder = BlockBuilder::timed(0);
        let record = RecordRef { timestamp: Timestamp(3), subject: b"a", header: b"", payload: b"x" };
        builder.push_timed(RecordFlags::COPIED, &record);
        let block = builder.finish(Timestamp(4)).as_bytes().clone();
        let answer = FetchAnswer { from: 5, through: 9, seqs: vec![7], block, ..FetchAnswer::default() };
        let decoded = FetchAnswer::decode(&answer.encode_to_vec()[..]).unwrap();

        assert_eq!(decoded.messages().unwrap().map(|block| block.record(0) == record), Some(true));
        assert_eq!(FetchAnswer::default().messages(), Ok(None));
        for wrong in [vec![], vec![4], vec![10], vec![7, 8], vec![8, 7]] {
            assert!(FetchAnswer { seqs: wrong, ..answer.clone() }.messages().is_err());
        }
        assert!(FetchAnswer { block: Bytes::from_static(b"no block"), ..answer }.messages().is_err());
    }

    #[test]
    fn an_error_response_round_trips() {
        assert_eq!(
            FetchAnswer::refused(&ApiError::stream_not_found()).refusal(),
            Some(ApiError::stream_not_found())
        );
        assert_eq!(FetchAnswer::default().refusal(), None);
        let garbled = FetchAnswer { error: "{".into(), ..FetchAnswer::default() };
        assert_eq!(garbled.refusal(), Some(ApiError::not_available()));
    }
}
