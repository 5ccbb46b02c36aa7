//! What the store keeps of a stream's tiered messages: where they end, and their summaries (broker/design/tiering.md).
//! These are rows of `block_index`, so they are written with the checkpoint that frees the messages' blocks, and a
//! snapshot carries them.
//!
//! ```text
//! block_index := 0 3        -> end u64 | crc32c u32      every message below this sequence is tiered
//!              | 5 last_seq -> SummaryPage | crc32c u32
//! ```

use std::collections::BTreeMap;
use std::ops::{ControlFlow, Range};

use levee_protocol::ids::Seq;
use levee_protocol::reader::ByteReader;
use levee_protocol::record::summary::page::SummaryPage;
use parking_lot::Mutex;
use prost::Message as _;

use crate::blocks::block_index::{TAG_META, TAG_SUMMARY, suffix};
use crate::blocks::messages::MessageStore;
use crate::blocks::scan::SummaryVisitor;
use crate::checksummed::{append_checksum, strip_checksum};
use crate::engine::keys::{KeyRange, Keyspace, Table};
use crate::engine::{Scan, View};
use crate::error::Error;
use crate::failpoints::{self, Failpoint};
use crate::write::batch::Batch;

const END: u64 = 3;
/// The generation of a page that no checkpoint has taken yet.
const UNWRITTEN: u64 = u64::MAX;

#[derive(Default)]
pub(crate) struct Tiered {
    /// Every message below this sequence is tiered. 0 if none ever was.
    pub(crate) end: u64,
    is_end_dirty: bool,
    /// The pages that may not be in the table yet, by their last sequence, with the generation of their checkpoint.
    pending: BTreeMap<u64, (u64, SummaryPage)>,
    /// The ranges whose pages the next checkpoint deletes. Until then they are harmless, because they only add removed messages.
    dropped: Vec<Range<u64>>,
    /// The page that was last read from the table. A stream at its limit needs it for every publish.
    cached: Mutex<Option<SummaryPage>>,
}

impl Tiered {
    pub(crate) fn load(view: &dyn View, space: Keyspace) -> Result<Self, Error> {
        let Some(value) = view.read(Table::BlockIndex, &space.tagged(TAG_META, END))? else {
            return Ok(Self::default());
        };
        let end = strip_checksum(&value).and_then(|value| ByteReader::new(value).u64_le());
        Ok(Self {
            end: end.ok_or_else(|| corrupt(space, "the end of the tiered messages"))?,
            ..Self::default()
        })
    }

    /// Fails if the message with this sequence, if there is one, is tiered.
    pub(crate) fn require_local(&self, seq: u64) -> Result<(), Error> {
        if seq < self.end { Err(Error::Tiered(Seq(seq))) } else { Ok(()) }
    }

    fn replace(&mut self, range: Range<u64>, summary: Vec<SummaryPage>) {
        if range.start < self.end {
            self.pending.retain(|last, _| !range.contains(last));
            self.dropped.push(range.clone());
        }
        self.is_end_dirty |= range.end > self.end;
        self.end = self.end.max(range.end);
        self.pending.extend(summary.into_iter().map(|page| (page.last, (UNWRITTEN, page))));
    }

    /// The first page that ends at `seq` or later.
    fn page_from(&self, view: &dyn View, space: Keyspace, seq: u64) -> Result<Option<SummaryPage>, Error> {
        let pending = self.pending.range(seq..).next().map(|(_, (_, page))| page.clone());
        let covers = |page: &SummaryPage| (page.first..=page.last).contains(&seq);
        if let Some(page) =
            pending.clone().filter(covers).or_else(|| self.cached.lock().clone().filter(covers))
        {
            return Ok(Some(page));
        }
        let until = pending.as_ref().map_or(self.end, |page| page.last);
        if seq >= until {
            return Ok(pending);
        }
        let range = KeyRange { from: space.tagged(TAG_SUMMARY, seq), to: space.tagged(TAG_SUMMARY, until) };
        let mut rows = view.scan(Table::BlockIndex, &range, Scan::Forward);
        let Some((_, value)) = rows.next()? else { return Ok(pending) };
        let page = strip_checksum(value).and_then(|value| SummaryPage::decode(value).ok());
        let page = page.filter(|page| page.last >= seq).ok_or_else(|| corrupt(space, SUMMARY))?;
        *self.cached.lock() = Some(page.clone());
        Ok(Some(page))
    }

    pub(crate) fn checkpoint(&mut self, batch: &mut Batch, space: Keyspace, generation: u64) {
        let (group, table) = (space.group, Table::BlockIndex);
        for range in self.dropped.drain(..) {
            batch.delete_range(
                group,
                table,
                &suffix(TAG_SUMMARY, range.start),
                &suffix(TAG_SUMMARY, range.end),
            );
        }
        for (last, (of, page)) in self.pending.iter_mut().filter(|(_, (of, _))| *of == UNWRITTEN) {
            *of = generation;
            batch.put(group, table, &suffix(TAG_SUMMARY, *last), &append_checksum(page.encode_to_vec()));
        }
        if std::mem::take(&mut self.is_end_dirty) {
            batch.put(
                group,
                table,
                &suffix(TAG_META, END),
                &append_checksum(self.end.to_le_bytes().to_vec()),
            );
            batch.on_written(|| failpoints::reached(Failpoint::TierCheckpointed));
        }
    }

    /// Completes the checkpoints up to `generation`.
    pub(crate) fn checkpoint_written(&mut self, generation: u64) {
        self.pending.retain(|_, (of, _)| *of > generation);
    }
}

const SUMMARY: &str = "a summary of tiered messages";

fn corrupt(space: Keyspace, what: &str) -> Error {
    Error::corruption(space.group, Table::BlockIndex, what, "it does not decode")
}

impl MessageStore {
    /// Records that the messages in `first..=last` are tiered, and replaces their summaries. Their blocks die as if the messages
    /// were removed, and reading their contents fails with [`Error::Tiered`]. All earlier messages must be tiered or removed.
    pub fn tiered(&self, first: Seq, last: Seq, summary: Vec<SummaryPage>) -> Result<(), Error> {
        let mut index = self.index.write();
        let local = index.tiered.end.max(1);
        let frees = local <= last.0;
        if frees {
            let removed = index.removed(self.storage.engine(), local, last.0);
            removed.inspect_err(|error| self.storage.report(error))?;
        }
        index.tiered.replace(first.0..last.0 + 1, summary);
        if frees {
            failpoints::reached(Failpoint::TierApplied);
        }
        Ok(())
    }

    /// Messages up to this sequence are tiered. `Seq::NONE` if none ever was.
    #[must_use]
    pub fn last_tiered(&self) -> Seq {
        Seq(self.index.read().tiered.end.saturating_sub(1))
    }

    /// Visits the summaries of the tiered messages from a sequence on. Continues with the first sequence that may be local.
    pub(super) fn tiered_summaries(
        &self,
        mut from: Seq,
        visit: &mut SummaryVisitor<'_>,
    ) -> Result<ControlFlow<(), Seq>, Error> {
        loop {
            let (page, space, end) = {
                let index = self.index.read();
                let page = index.tiered.page_from(self.storage.engine(), index.space, from.0)?;
                (page, index.space, index.tiered.end)
            };
            let Some(page) = page else { return Ok(ControlFlow::Continue(from.max(Seq(end)))) };
            if page.visit(from, visit).map_err(|_| corrupt(space, SUMMARY))?.is_break() {
                return Ok(ControlFlow::Break(()));
            }
            from = Seq(page.last + 1);
        }
    }
}
