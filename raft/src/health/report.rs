//! What a node reports about itself in its response to each node heartbeat.
//!
//! ```text
//! head    := empty | shortage unreadable-group*
//! payload := delay-ms slow-delay-ms is-outlier reached-nodes broken-links read-delay-ms has-slow-reads saturated-links
//! ```

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::{BufMut as _, Bytes, BytesMut};
use levee_protocol::ids::{GroupId, NodeId};
use levee_storage::{SpaceClass, Storage};

use crate::election::heartbeat_frame;
use crate::replication::codec::{Malformed, Reader, Writer as _};
use crate::replication::messages::Kind;
use crate::transport::Frame;

/// The disk shortage of a node that proposes no messages. The levels are on the wire: never change.
pub(crate) const PROPOSES_NONE: u8 = 1;
/// The node also rejects messages that other nodes proposed.
pub(crate) const ACCEPTS_NONE: u8 = 2;
/// The node proposes no entries of any kind.
const WRITES_NONE: u8 = 3;
/// Maximum number of unreadable groups that a node reports.
pub(super) const UNREADABLE_MAX: usize = 4096;
/// A longer delay is read as this one, because timeouts are computed from it.
const DELAY_MAX: Duration = Duration::from_secs(3600);

/// What a node has measured of its disk and its links.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct NodeHealth {
    /// The longest time that a write has waited in the last few seconds.
    pub(super) disk_delay: Duration,
    /// The delay of its late writes, while the disk counts as slow.
    pub slow_disk: Option<Duration>,
    /// Whether the disk is also much slower than those of most peers.
    pub is_disk_outlier: bool,
    /// The peers that respond to it.
    pub(super) reached: BTreeSet<NodeId>,
    /// The peers that do not, although a third node reaches them.
    pub broken_links: BTreeSet<NodeId>,
    /// The delay of its late reads, while they count as slow.
    pub read_delay: Option<Duration>,
    /// Whether its reads have lately been much slower than its peers' disks.
    pub(super) has_slow_reads: bool,
    /// The peers to which its link has lately been saturated, other than by its own entries.
    pub(super) saturated_links: BTreeSet<NodeId>,
}

impl NodeHealth {
    fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        for delay in [self.disk_delay, self.slow_disk.unwrap_or_default()] {
            out.put_number(u64::try_from(delay.as_millis()).unwrap_or(u64::MAX));
        }
        out.put_flag(self.is_disk_outlier);
        out.put_nodes(self.reached.iter().copied());
        out.put_nodes(self.broken_links.iter().copied());
        out.put_number(u64::try_from(self.read_delay.unwrap_or_default().as_millis()).unwrap_or(u64::MAX));
        out.put_flag(self.has_slow_reads);
        out.put_nodes(self.saturated_links.iter().copied());
        out.freeze()
    }

    /// Ignores trailing bytes, so that a later release can add fields.
    fn decode(bytes: &[u8]) -> Result<Self, Malformed> {
        let mut reader = Reader::new(bytes);
        let delay = |millis| Duration::from_millis(millis).min(DELAY_MAX);
        Ok(Self {
            disk_delay: delay(reader.number()?),
            slow_disk: Some(delay(reader.number()?)).filter(|delay| !delay.is_zero()),
            is_disk_outlier: reader.flag()?,
            reached: reader.nodes()?,
            broken_links: reader.nodes()?,
            read_delay: Some(delay(reader.number()?)).filter(|delay| !delay.is_zero()),
            has_slow_reads: reader.flag()?,
            saturated_links: reader.nodes()?,
        })
    }
}

/// One response.
#[derive(Debug, Default, Eq, PartialEq)]
pub(super) struct Report {
    /// 0 for none.
    pub(super) shortage: u8,
    pub(super) unreadable: BTreeSet<GroupId>,
    /// `None` if it is missing or malformed.
    pub(super) measured: Option<Arc<NodeHealth>>,
}

impl Report {
    pub(super) fn encode(&self) -> Frame {
        let mut head = BytesMut::new();
        if self.shortage > 0 || !self.unreadable.is_empty() {
            head.put_u8(self.shortage);
            self.unreadable.iter().for_each(|group| head.put_number(group.0));
        }
        let payloads = self.measured.iter().map(|measured| measured.encode()).collect();
        Frame { payloads, ..heartbeat_frame(head.freeze()) }
    }

    pub(super) fn decode(frame: &Frame) -> Self {
        if frame.kind != Kind::NodeHeartbeat as u8 {
            return Self::default();
        }
        let mut reader = Reader::new(&frame.head);
        Self {
            shortage: reader.byte().unwrap_or(0),
            unreadable: std::iter::from_fn(|| reader.number().ok().map(GroupId))
                .take(UNREADABLE_MAX)
                .collect(),
            measured: frame.payloads.first().and_then(|bytes| NodeHealth::decode(bytes).ok()).map(Arc::new),
        }
    }
}

/// The shortage level of this node.
pub(super) fn shortage(storage: &Storage) -> u8 {
    [
        (SpaceClass::Messages, 0),
        (SpaceClass::ProposedMessages, PROPOSES_NONE),
        (SpaceClass::SmallEntries, ACCEPTS_NONE),
    ]
    .into_iter()
    .find(|(class, _)| storage.has_space(*class))
    .map_or(WRITES_NONE, |(_, shortage)| shortage)
}

#[cfg(test)]
mod tests {
    use levee_storage::MemoryDisk;

    use super::*;

    #[test]
    fn a_report_round_trips_and_keeps_its_head() {
        let disk = MemoryDisk::new();
        disk.set_free(Some(0));
        let measured = NodeHealth {
            disk_delay: Duration::from_millis(700),
            slow_disk: Some(Duration::from_secs(3)),
            is_disk_outlier: true,
            reached: [NodeId(1), NodeId(2)].into(),
            broken_links: [NodeId(u64::MAX)].into(),
            read_delay: Some(Duration::from_secs(2)),
            has_slow_reads: true,
            saturated_links: [NodeId(2)].into(),
        };
        let report = Report {
            shortage: shortage(&Storage::in_memory(disk)),
            unreadable: [GroupId(7)].into(),
            measured: Some(Arc::new(measured)),
        };

        let frame = report.encode();

        assert_eq!(Report::decode(&frame), report);
        assert_eq!(frame.head[..], [WRITES_NONE, 7]);
        assert_eq!(Report::decode(&heartbeat_frame(frame.head)), Report { measured: None, ..report });
        assert_eq!(Report::default().encode(), heartbeat_frame(Bytes::new()));
    }
}
