//! Hot path: the records of publishes that are stored as they came, apart from a request for a sync.
//!
//! MQTT's queue gets the original of each QoS 1 and 2 message, also of one that a bus has masked. Apply discards a message that no
//! session wants, but the log would have it by then. So where buses have rules, the leader logs a blank record in its place.
//! That still has to commit, which proves that no later leader has acknowledged a subscription that this one does not know.

use levee_protocol::api::site::resources::unwanted_subject;
use levee_protocol::api::{fsync, stored_header};
use levee_protocol::record::BlockBuilder;

use super::Ingest;
use super::queue::Arrived;
use crate::stream::{Replica, StreamHost};

impl Ingest {
    /// Adds one record for each message. Returns whether one of them has asked for a sync.
    #[inline]
    #[must_use]
    pub(super) fn push_plain(
        &self,
        host: &StreamHost,
        replica: &Replica,
        batches: &[Arrived],
        block: &mut BlockBuilder,
    ) -> bool {
        // The subject matches no consumer, not even one whose creation is in the log ahead of the record.
        if let Some(blank) = unwanted_subject(&self.stream.name)
            && host.nodes.meta().ruled_streams(|ruled| !ruled.is_empty())
        {
            replica.read(|machine, _| {
                push(batches, block, |subject| (!machine.has_interest(subject)).then_some(blank))
            })
        } else {
            push(batches, block, |_| None)
        }
    }
}

#[inline]
fn push(
    batches: &[Arrived],
    block: &mut BlockBuilder,
    blank_for: impl Fn(&[u8]) -> Option<&'static [u8]>,
) -> bool {
    let mut needs_sync = false;
    for Arrived { batch, .. } in batches {
        for item in &batch.items {
            let subject = batch.subject(item);
            if let Some(blank) = blank_for(subject) {
                block.push(blank, b"", b"");
            } else {
                let mut header = stored_header(batch.header(item));
                needs_sync |= fsync::take_request(&mut header);
                block.push(subject, &header, batch.payload(item));
            }
        }
    }
    needs_sync
}
