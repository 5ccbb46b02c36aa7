//! A view whose messages have only their subjects and times. They are cheap to read, and local even in a tiered stream.

use std::ops::ControlFlow;

use bytes::Bytes;
use levee_protocol::ids::Seq;
use levee_protocol::record::summary::RecordSummary;
use levee_protocol::record::{Record, RecordRef};

use crate::stream::{MessageView, ReadFailed, SubjectSpans, WantedTally};

/// Its records must never reach a client.
pub(crate) struct Outlines<'a>(pub(crate) &'a dyn MessageView);

impl MessageView for Outlines<'_> {
    fn record(&self, seq: Seq) -> Result<Option<Record>, ReadFailed> {
        let mut record = None;
        self.0.outlines(seq, &mut |found, outline| {
            record = (found == seq).then(|| Record {
                seq,
                timestamp: outline.timestamp,
                subject: Bytes::copy_from_slice(outline.subject),
                header: Bytes::new(),
                payload: Bytes::new(),
            });
            ControlFlow::Break(())
        })?;
        Ok(record)
    }

    fn scan(
        &self,
        from: Seq,
        visit: &mut dyn FnMut(Seq, RecordRef<'_>) -> ControlFlow<()>,
    ) -> Result<(), ReadFailed> {
        self.0.outlines(from, &mut |seq, outline| {
            visit(
                seq,
                RecordRef {
                    timestamp: outline.timestamp,
                    subject: outline.subject,
                    header: b"",
                    payload: b"",
                },
            )
        })
    }

    fn outlines(
        &self,
        from: Seq,
        visit: &mut dyn FnMut(Seq, RecordSummary<'_>) -> ControlFlow<()>,
    ) -> Result<(), ReadFailed> {
        self.0.outlines(from, visit)
    }

    fn subject_spans(&self) -> Option<&dyn SubjectSpans> {
        self.0.subject_spans()
    }

    fn spend_scan_budget(&self, outlines: u64, next: Seq) -> Result<(), ReadFailed> {
        self.0.spend_scan_budget(outlines, next)
    }

    fn raise_scan_budget(&self, messages: u64) {
        self.0.raise_scan_budget(messages);
    }

    fn scan_budget(&self) -> u64 {
        self.0.scan_budget()
    }

    fn miss_tally(&self, wanted: WantedTally) -> Result<(), ReadFailed> {
        self.0.miss_tally(wanted)
    }

    fn first_bounds(&self) -> Option<(Seq, Seq)> {
        self.0.first_bounds()
    }
}
