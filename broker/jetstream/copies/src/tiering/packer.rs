//! Packs live messages into the blocks of one object, and builds their summary.
//!
//! Each block holds consecutive sequences, and its id in the object is the last of them. So an object does not depend on how
//! any replica has laid its messages out.

use levee_broker_core::stream::StreamMachine;
use levee_broker_core::stream::tier::OBJECT_BYTES;
use levee_broker_core::threshold::Threshold;
use levee_protocol::api::StorageType;
use levee_protocol::command::tier::TierObject;
use levee_protocol::ids::Seq;
use levee_protocol::record::compressed::Codec;
use levee_protocol::record::summary::page::{SummaryPage, SummaryPages};
use levee_protocol::record::{Block, BlockBuilder, RecordFlags, RecordRef};
use levee_protocol::time::Timestamp;
use levee_tier::{Error, Object, ObjectBuilder, ObjectLayout, Tier};

const BLOCK_BYTES: usize = 256 << 10;
/// These two bound the log entry that commits an object, and the time to apply it.
const MESSAGES_MAX: Threshold<u32> = Threshold::new("tier.messages", 128 << 10, 8);
const SUMMARY_BYTES_MAX: usize = 512 << 10;

/// All messages of a downloaded object, including those that were removed since.
pub struct Unpacked(Vec<(u64, Block)>);

impl Unpacked {
    /// Downloads an object, past the cache.
    pub async fn read(tier: &Tier, name: String, object: &TierObject) -> Result<Self, Error> {
        tier.read_all(&open(name, object)?).await.map(Self)
    }

    /// Downloads only the frames that hold these sequences, one for each. Another frame may be corrupt.
    pub(super) async fn read_frames(
        tier: &Tier,
        name: String,
        object: &TierObject,
        seqs: &[Seq],
    ) -> Result<Self, Error> {
        let (object, mut blocks) = (open(name, object)?, Vec::new());
        for seq in seqs {
            blocks.extend(tier.read_frame(&object, seq.0).await?);
        }
        Ok(Self(blocks))
    }

    /// The messages in order.
    pub fn messages(&self) -> impl Iterator<Item = (Seq, RecordRef<'_>)> {
        self.0.iter().flat_map(|(last, block)| {
            let first = (last + 1).saturating_sub(u64::from(block.count()));
            (0..block.count()).map(move |at| (Seq(first + u64::from(at)), block.record(at)))
        })
    }
}

fn open(name: String, object: &TierObject) -> Result<Object, Error> {
    match ObjectLayout::decode(&object.layout) {
        Some(layout) => Ok(Object::new(name, layout)),
        None => Err(Error::Corrupt { name, reason: "its layout in the manifest does not decode".to_owned() }),
    }
}

/// Collects the messages that were live at one position in the log.
pub(super) struct Packer {
    /// The runs of live sequences that are still to come, last first.
    live: Vec<(u64, u64)>,
    erasures: u64,
    object: ObjectBuilder,
    block: BlockBuilder,
    block_time: Timestamp,
    codec: Option<Codec>,
    summary: SummaryPages,
    first: Seq,
    last: Seq,
    messages: u32,
    stored_bytes: u64,
}

/// The contents of an object that is ready for upload.
pub(super) struct Packed {
    pub(super) object: ObjectBuilder,
    pub(super) summary: Vec<SummaryPage>,
    pub(super) first: Seq,
    pub(super) last: Seq,
    pub(super) messages: u32,
    pub(super) stored_bytes: u64,
    /// The stream's count of secure deletes when the live messages were noted.
    pub(super) erasures: u64,
}

impl Packer {
    /// Notes which messages of an inclusive range are live. They are then read without the stream's lock.
    pub(super) fn new(machine: &StreamMachine, first: Seq, last: Seq) -> Self {
        let mut count = 0;
        let runs = machine.stored().runs(first.0, last.0).take_while(|(first, last)| {
            let has_room = count < u64::from(MESSAGES_MAX.get());
            count += last - first + 1;
            has_room
        });
        let mut live: Vec<_> = runs.collect();
        live.reverse();
        Self {
            live,
            erasures: machine.tier().erasures(),
            object: ObjectBuilder::new(),
            block: BlockBuilder::timed(0),
            block_time: Timestamp::ZERO,
            codec: machine.codec(),
            summary: SummaryPages::default(),
            first: Seq::NONE,
            last: Seq::NONE,
            messages: 0,
            stored_bytes: 0,
        }
    }

    /// The first live sequence that is still to come.
    pub(super) fn next_live(&self) -> Option<Seq> {
        self.live.last().map(|(first, _)| Seq(*first))
    }

    /// Whether the object is full, or holds this many stored bytes.
    pub(super) fn has_reached(&self, bytes: u64) -> bool {
        self.stored_bytes >= bytes.min(OBJECT_BYTES)
            || self.messages >= MESSAGES_MAX.get()
            || self.summary.bytes() >= SUMMARY_BYTES_MAX
    }

    /// Adds a message if it was live. Sequences must ascend.
    pub(super) fn offer(&mut self, seq: Seq, record: &RecordRef<'_>) {
        while self.live.pop_if(|(_, last)| *last < seq.0).is_some() {}
        if self.next_live().is_none_or(|first| seq < first) {
            return;
        }
        debug_assert!(seq > self.last, "an object has each message once, in order");
        self.live.pop_if(|(_, last)| *last == seq.0);
        if seq != self.last.next() {
            self.end_block(0);
        } else if self.block.bytes() + record.framed_bytes() > BLOCK_BYTES {
            self.end_block(BLOCK_BYTES);
        }
        if self.messages == 0 {
            self.first = seq;
        }
        self.block.push_timed(RecordFlags::PUBLISHED, record);
        self.summary.push(seq, record);
        (self.last, self.block_time) = (seq, record.timestamp);
        self.messages += 1;
        self.stored_bytes += record.stored_bytes(StorageType::File);
    }

    /// `None` if no message was added.
    pub(super) fn finish(mut self) -> Option<Packed> {
        self.end_block(0);
        let Self { object, summary, first, last, messages, stored_bytes, erasures, .. } = self;
        (messages > 0).then(|| Packed {
            object,
            summary: summary.finish(),
            first,
            last,
            messages,
            stored_bytes,
            erasures,
        })
    }

    /// `next_bytes` is the capacity of the next block. After a gap it is 0, because runs may be short.
    fn end_block(&mut self, next_bytes: usize) {
        if !self.block.is_empty() {
            let block = std::mem::replace(&mut self.block, BlockBuilder::timed(next_bytes));
            self.object.push(self.last.0, block.finish(self.block_time).compressed(self.codec));
        }
    }
}
