//! The digest of a range of one replica's messages, and the RPC that requests it.
//!
//! A digest lists the messages that were live at one exact position in the log. The disk is read first, without the
//! stream's lock. Messages never change and removals are final, so whatever is live afterwards was there to be read.
//! Tiered messages count as removed: all replicas share their one copy.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use levee_broker_core::threshold::Threshold;
use levee_cluster::calls::Call;
use levee_cluster::rpc::{Proto, Rpc};
use levee_protocol::ids::{GroupId, Seq};
use levee_protocol::record::RecordRef;
use levee_replica::stream::{Replica, StreamHost};
use levee_runtime::blocking::run_blocking;
use prost::Message;
use sha2::{Digest as _, Sha256};

use super::{STEP_BYTES, pacer};
use crate::scrub::Scrubber;

/// The most messages in one digest. It bounds the response and the time under the stream's lock.
const MESSAGES_MAX: Threshold<usize> = Threshold::new("scrub.digest", 4096, 8);
/// How long a replica may take to apply the log up to the requested position.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3);
/// The timeout of the RPC, with time for a slow disk.
pub(super) const TIMEOUT: Duration = pacer::WAIT_MAX.saturating_add(Duration::from_secs(20));
/// The hash of a live message that the store does not have.
const MISSING: u64 = 0;

/// Requests a digest from a server that holds a replica.
pub(super) struct DigestRpc;

impl Rpc for DigestRpc {
    const CALL: Call = Call::Digest;
    type Request = Proto<DigestRequest>;
    type Response = Proto<DigestResponse>;
}

#[derive(Clone, Copy, Message)]
pub(super) struct DigestRequest {
    #[prost(uint64, tag = "1")]
    pub(super) group: u64,
    /// The first sequence of the range.
    #[prost(uint64, tag = "2")]
    pub(super) first: u64,
    /// Its last sequence, which the stream had assigned at `applied_next`.
    #[prost(uint64, tag = "3")]
    pub(super) last: u64,
    /// The replica first applies the log up to this index, exclusive.
    #[prost(uint64, tag = "4")]
    pub(super) applied_next: u64,
    /// Whether to list the messages.
    #[prost(bool, tag = "5")]
    pub(super) is_detailed: bool,
}

/// Empty if the server is stopping.
#[derive(Message)]
pub(super) struct DigestResponse {
    #[prost(message, optional, tag = "1")]
    pub(super) digest: Option<Digest>,
    /// Why there is no digest.
    #[prost(string, tag = "2")]
    pub(super) error: String,
}

#[derive(Clone, Message)]
pub(super) struct Digest {
    /// The position in the log that the digest describes.
    #[prost(uint64, tag = "1")]
    pub(super) applied_next: u64,
    /// The stream's last sequence at that position.
    #[prost(uint64, tag = "2")]
    pub(super) last_seq: u64,
    /// The last sequence that the digest covers. Less than requested if the range is too large for one digest.
    #[prost(uint64, tag = "3")]
    pub(super) covered: u64,
    /// The hash of `messages`.
    #[prost(fixed64, tag = "4")]
    pub(super) hash: u64,
    /// The bytes that were read.
    #[prost(uint64, tag = "5")]
    pub(super) bytes: u64,
    /// The live messages in ascending order, if details were requested.
    #[prost(message, repeated, tag = "6")]
    pub(super) messages: Vec<MessageHash>,
}

#[derive(Clone, Copy, Message)]
pub(super) struct MessageHash {
    #[prost(uint64, tag = "1")]
    pub(super) seq: u64,
    #[prost(fixed64, tag = "2")]
    pub(super) hash: u64,
}

pub(super) fn register_rpcs(scrubber: &Arc<Scrubber>) {
    scrubber.host.nodes.peers().serve(DigestRpc, scrubber, respond);
}

async fn respond(scrubber: Arc<Scrubber>, Proto(request): Proto<DigestRequest>) -> Proto<DigestResponse> {
    let digest = match caught_up_replica(&scrubber.host, &request).await {
        Ok(replica) => run_blocking(|| compute(&replica, &request)),
        Err(error) => Err(error),
    };
    Proto(match digest {
        Ok(digest) => {
            scrubber.pace(digest.bytes).await;
            DigestResponse { digest: Some(digest), error: String::new() }
        }
        Err(error) => DigestResponse { digest: None, error: error.to_owned() },
    })
}

async fn caught_up_replica(host: &StreamHost, request: &DigestRequest) -> Result<Arc<Replica>, &'static str> {
    const NOT_OPEN: &str = "its replica is not open";
    let replica = host.replica(GroupId(request.group)).ok_or(NOT_OPEN)?;
    // The removal of a replica also clears its leader state, which wakes the wait.
    let is_open = || host.replica(replica.group_id()).is_some_and(|open| Arc::ptr_eq(&open, &replica));
    let has_applied = || replica.applied_next().is_some_and(|next| next >= request.applied_next);
    let waited =
        tokio::time::timeout(CATCH_UP_TIMEOUT, replica.wait_until(|| has_applied() || !is_open())).await;
    waited.map_err(|_| "its replica is behind")?;
    if is_open() { Ok(replica) } else { Err(NOT_OPEN) }
}

fn compute(replica: &Replica, request: &DigestRequest) -> Result<Digest, &'static str> {
    let (mut digest, stored) =
        read_range(replica, request).map_err(|_| "its replica has unreadable messages")?;
    let applied_next = replica.read(|machine, _| {
        let mut next = machine.stored().first_from(Seq(request.first).max(machine.tier().last().next()));
        while let Some(Seq(seq)) = next.filter(|seq| seq.0 <= digest.covered) {
            let found = stored.binary_search_by_key(&seq, |message| message.seq);
            digest.messages.push(MessageHash { seq, hash: found.map_or(MISSING, |at| stored[at].hash) });
            if digest.messages.len() == MESSAGES_MAX.get() {
                digest.covered = seq;
            }
            next = machine.stored().first_from(Seq(seq + 1));
        }
        digest.last_seq = machine.last_seq().0;
        replica.applied_next()
    });
    digest.applied_next = applied_next.ok_or("its replica is installing a snapshot")?;
    let mut hasher = Sha256::new();
    for message in &digest.messages {
        hasher.update(message.seq.to_le_bytes());
        hasher.update(message.hash.to_le_bytes());
    }
    digest.hash = truncated(hasher);
    if !request.is_detailed {
        digest.messages.clear();
    }
    Ok(digest)
}

/// Hashes the stored messages from the start of the range on, up to the size of a step. Some may have been removed.
fn read_range(
    replica: &Replica,
    request: &DigestRequest,
) -> Result<(Digest, Vec<MessageHash>), levee_storage::Error> {
    let mut digest = Digest { covered: request.last, ..Digest::default() };
    let mut stored = Vec::new();
    if request.first > request.last {
        return Ok((digest, stored));
    }
    let mut visit = |Seq(seq), record: RecordRef<'_>| {
        if seq > request.last {
            return ControlFlow::Break(());
        }
        stored.push(MessageHash { seq, hash: hash(&record) });
        digest.bytes += (record.subject.len() + record.header.len() + record.payload.len()) as u64;
        if stored.len() < MESSAGES_MAX.get() && digest.bytes < STEP_BYTES {
            return ControlFlow::Continue(());
        }
        digest.covered = seq;
        ControlFlow::Break(())
    };
    let (messages, mut from) = (replica.stored_messages(), Seq(request.first));
    loop {
        match messages.scan_uncached(from, &mut visit) {
            Err(levee_storage::Error::Tiered(seq)) => from = seq.max(messages.last_tiered()).next(),
            scanned => break scanned?,
        }
    }
    Ok((digest, stored))
}

/// Part of the wire protocol. Independent of the CRCs on disk, and of how a replica has laid the message out.
fn hash(record: &RecordRef<'_>) -> u64 {
    let mut hasher = Sha256::new();
    hasher.update(record.timestamp.0.to_le_bytes());
    for part in [record.subject, record.header, record.payload] {
        hasher.update((part.len() as u64).to_le_bytes());
        hasher.update(part);
    }
    truncated(hasher)
}

fn truncated(hasher: Sha256) -> u64 {
    u64::from_le_bytes(*hasher.finalize().first_chunk().expect("SHA-256 has 32 bytes"))
}

#[cfg(test)]
mod tests {
    use levee_protocol::time::Timestamp;

    use super::*;

    #[test]
    fn the_hash_of_a_message_is_pinned() {
        let record = RecordRef { timestamp: Timestamp(7), subject: b"a", header: b"", payload: b"bc" };

        assert_eq!(hash(&record), 0x1f69_c91b_5312_9db3);
    }
}
