//! The manifest: which object holds which sequences. It has one checkpoint row per object.

use std::collections::{BTreeMap, BTreeSet};

use levee_protocol::command::Undecodable;
use levee_protocol::command::tier::{ObjectBody, ObjectId, TierObject};
use levee_protocol::ids::Seq;
use prost::Message;

use crate::rows::{RowKind, StateRow};

/// A stream's tiered messages. They are always its oldest: every live message up to [`last`](Self::last) is in an object.
#[derive(Debug, Default)]
pub struct Manifest {
    pub(in crate::stream) state: TierState,
    /// By the last sequence of their range. Each has a live message.
    objects: BTreeMap<u64, TierObject>,
    /// The keys of the objects that should be rewritten without their removed messages.
    stale: BTreeSet<u64>,
    object_bytes: u64,
    dirty: BTreeSet<u64>,
}

/// The one row of kind `Tier`. Tags are persisted.
#[derive(Clone, PartialEq, Message)]
pub(in crate::stream) struct TierState {
    #[prost(string, tag = "1")]
    pub(super) directory: String,
    /// 0 if the stream has never begun to upload.
    #[prost(uint64, tag = "2")]
    pub(super) epoch: u64,
    #[prost(uint64, tag = "3")]
    pub(in crate::stream) last: u64,
    /// The stored bytes of the live messages up to `last`.
    #[prost(uint64, tag = "4")]
    pub(in crate::stream) message_bytes: u64,
    /// The number of secure deletes since the first epoch.
    #[prost(uint64, tag = "5")]
    pub(super) erasures: u64,
}

/// A row of kind `TierObject`. Tags are persisted.
#[derive(Clone, PartialEq, Message)]
struct ObjectValue {
    #[prost(message, required, tag = "1")]
    object: ObjectBody,
    #[prost(bool, tag = "2")]
    is_stale: bool,
}

impl Manifest {
    /// Messages up to this sequence are tiered. `Seq::NONE` if none ever was.
    #[must_use]
    pub fn last(&self) -> Seq {
        Seq(self.state.last)
    }

    /// The epoch whose objects may be committed. 0 if the stream has never begun to upload.
    #[must_use]
    pub fn epoch(&self) -> u64 {
        self.state.epoch
    }

    /// The number of secure deletes, which an upload notes before it reads messages.
    #[must_use]
    pub fn erasures(&self) -> u64 {
        self.state.erasures
    }

    /// The stored bytes of the live messages in the tier.
    #[must_use]
    pub(crate) fn message_bytes(&self) -> u64 {
        self.state.message_bytes
    }

    /// All objects, by the last sequence of their range.
    #[must_use]
    pub fn objects(&self) -> &BTreeMap<u64, TierObject> {
        &self.objects
    }

    /// The objects whose range ends at this sequence or later, in order.
    pub fn objects_from(&self, seq: Seq) -> impl Iterator<Item = &TierObject> {
        self.objects.range(seq.0..).map(|(_, object)| object)
    }

    /// The objects that should be rewritten without their removed messages, from a sequence on.
    pub fn stale_from(&self, seq: Seq) -> impl Iterator<Item = &TierObject> {
        self.stale.range(seq.0..).filter_map(|last| self.objects.get(last))
    }

    /// How many objects should be rewritten.
    #[must_use]
    pub fn stale_objects(&self) -> usize {
        self.stale.len()
    }

    /// The directory of the stream's objects, relative to the tier's URL.
    #[must_use]
    pub fn directory(&self) -> &str {
        &self.state.directory
    }

    /// The name of an object in the tier.
    #[must_use]
    pub fn path(&self, object: &TierObject) -> String {
        object_path(self.directory(), object.id)
    }

    /// The number of objects, their bytes, and the number of stale ones.
    pub(super) fn totals(&self) -> (usize, u64, usize) {
        (self.objects.len(), self.object_bytes, self.stale.len())
    }

    pub(in crate::stream) fn insert(&mut self, object: TierObject) {
        self.dirty.insert(object.last.0);
        self.object_bytes += object.bytes;
        self.objects.insert(object.last.0, object);
    }

    pub(super) fn remove(&mut self, last: Seq) -> Option<TierObject> {
        let object = self.objects.remove(&last.0)?;
        self.dirty.insert(last.0);
        self.stale.remove(&last.0);
        self.object_bytes -= object.bytes;
        Some(object)
    }

    pub(super) fn mark_stale(&mut self, last: Seq) {
        if self.stale.insert(last.0) {
            self.dirty.insert(last.0);
        }
    }

    /// None for a stream that was never tiered, so that its rows stay those of feature level 1.
    pub(in crate::stream) fn state_row(&self) -> Option<StateRow> {
        (self.state.epoch > 0).then(|| StateRow::put(RowKind::Tier, &[], self.state.encode_to_vec()))
    }

    /// Adds the changed objects. The state row is written with the stream's.
    pub(in crate::stream) fn dirty_rows(&mut self, rows: &mut Vec<StateRow>) {
        let dirty = std::mem::take(&mut self.dirty);
        rows.extend(dirty.into_iter().map(|last| self.object_row(last)));
    }

    pub(in crate::stream) fn all_rows(&self, rows: &mut Vec<StateRow>) {
        rows.extend(self.state_row());
        rows.extend(self.objects.keys().map(|last| self.object_row(*last)));
    }

    fn object_row(&self, last: u64) -> StateRow {
        let is_stale = self.stale.contains(&last);
        let value = self.objects.get(&last).map(|object| ObjectValue { object: object.into(), is_stale });
        let value = value.map(|value| value.encode_to_vec());
        StateRow { kind: RowKind::TierObject, key: last.to_be_bytes().to_vec(), value }
    }

    pub(in crate::stream) fn load_state(&mut self, value: &[u8]) -> Result<(), Undecodable> {
        self.state = TierState::decode(value).map_err(|error| Undecodable(format!("Tier row: {error}")))?;
        Ok(())
    }

    pub(in crate::stream) fn load_object(&mut self, value: &[u8]) -> Result<(), Undecodable> {
        let value = ObjectValue::decode(value);
        let value = value.map_err(|error| Undecodable(format!("TierObject row: {error}")))?;
        let object = TierObject::from(value.object);
        if value.is_stale {
            self.stale.insert(object.last.0);
        }
        self.object_bytes += object.bytes;
        self.objects.insert(object.last.0, object);
        Ok(())
    }
}

/// The name in the tier of an object in a stream's directory.
#[must_use]
pub fn object_path(directory: &str, id: ObjectId) -> String {
    format!("{directory}/{id}")
}
