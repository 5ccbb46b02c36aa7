//! Storage metrics, recorded per batch or cleaning pass and never per message.

use std::time::Duration;

use metrics::{counter, gauge, histogram};

use crate::engine::Durability;

pub(crate) fn write_finished(took: Duration, bytes: usize, durability: Durability) {
    let seconds = took.as_secs_f64();
    histogram!("levee_storage_write_seconds").record(seconds);
    counter!("levee_storage_written_bytes_total").increment(bytes as u64);
    match durability {
        Durability::Synced => {
            histogram!("levee_storage_fsync_seconds").record(seconds);
            counter!("levee_storage_syncs_total").increment(1);
        }
        Durability::Ordered => counter!("levee_storage_unsynced_writes_total").increment(1),
    }
}

pub(crate) fn sync_overlapped() {
    counter!("levee_storage_overlapped_syncs_total").increment(1);
}

pub(crate) fn stored_ahead(bytes: usize) {
    counter!("levee_storage_bulk_bytes_total").increment(bytes as u64);
}

pub(crate) fn divided(parts: usize) {
    if parts > 0 {
        counter!("levee_storage_divided_writes_total").increment(1);
        counter!("levee_storage_write_parts_total").increment(parts as u64);
    }
}

pub(crate) fn written_by_caller() {
    counter!("levee_storage_caller_writes_total").increment(1);
}

pub(crate) fn failed() {
    gauge!("levee_storage_failed").set(1.0);
}

pub(crate) fn salvaged() {
    counter!("levee_storage_salvages_total").increment(1);
}

pub(crate) fn set_aside(bytes: u64) {
    gauge!("levee_storage_set_aside_bytes").set(bytes as f64);
}

pub(crate) fn disk_full() {
    counter!("levee_storage_disk_full_refusals_total").increment(1);
}

pub(crate) fn cleaned(blocks: u64, records: u64) {
    counter!("levee_storage_cleaned_blocks_total").increment(blocks);
    counter!("levee_storage_kept_records_total").increment(records);
}

pub(crate) fn wiped() {
    counter!("levee_storage_wipes_total").increment(1);
}
