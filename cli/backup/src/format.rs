//! What a repository stores. Never renumber or reuse a tag, and raise [`FORMAT`] for a change that an
//! earlier release would restore wrongly.
//!
//! | path | content | written |
//! |---|---|---|
//! | `levee-backup.json` | [`Marker`], as plain JSON | first, and again by each backup |
//! | `backups/<id>` | [`Manifest`] | last, which commits the backup |
//! | `parts/<xx>/<name>` | [`StreamIndex`], [`SegmentData`], [`Runs`] or [`List`] | before anything refers to it |
//! | `progress/<name>` | [`Checkpoint`] | while a stream is read |
//! | `locks/<name>` | [`Holder`] | while a command writes |
//! | `damaged/<name>` | [`Finding`] | when a verification or a backup finds the part of that name damaged or withheld |
//! | `erasures` | [`Erasures`] | by each backup while there are any, and when a prune has made one needless |
//! | `verified` | [`LastVerified`] | when a backup is verified as it is made, and when damage is found |
//!
//! All but the marker are protobuf messages, encrypted as [`key`](crate::key) describes. A part never changes. Segments
//! have random names. Other parts are named after their content, so an unchanged one is not stored again. The last
//! digits of a name are a signature of the others, except in the parts of releases up to 0.7.0.
//!
//! A checkpoint, a lock or a finding without content counts as deleted. Objects with other names than these are not the repository's.
//!
//! Each manifest refers to everything that its backup needs, and to no other manifest.

use std::collections::{BTreeMap, BTreeSet};

use levee_protocol::api::StreamConfig;
use levee_protocol::api::backup::{BackedUpResource, CutHead, Messages};
use levee_protocol::api::erasure::{Erasure, ErasureList};
use levee_protocol::api::removal_log::RemovalLog;
use levee_protocol::feed::{ConsumerState, RemovedId, Runs};
use levee_protocol::time::Timestamp;
use levee_protocol::topic::PartitionName;
use prost::Message;
use serde::{Deserialize, Serialize};

use crate::Error;
use crate::verify::Verified;

/// The format of a repository that has [`Erasures`], and the newest.
pub(crate) const FORMAT: u32 = 2;
/// That of any other, which releases up to 0.7.0 read too.
pub(crate) const PLAIN: u32 = 1;
pub(crate) const MARKER: &str = "levee-backup.json";
pub(crate) const BACKUPS: &str = "backups";
pub(crate) const PARTS: &str = "parts";
pub(crate) const PROGRESS: &str = "progress";
pub(crate) const LOCKS: &str = "locks";
pub(crate) const DAMAGED: &str = "damaged";
pub(crate) const ERASURES: &str = "erasures";
pub(crate) const VERIFIED: &str = "verified";
/// How the reason of an [`Omission`] begins that is about an account's resources, and not about the whole account.
pub(crate) const OF_RESOURCES: &str = "its gateway resources";

/// Tells a wrong key and a later format from damage.
#[derive(Deserialize, Serialize)]
pub(crate) struct Marker {
    pub(crate) format: u32,
    #[serde(default)]
    pub(crate) key_id: String,
}

/// One backup.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Manifest {
    /// In nanoseconds since the epoch, as all times.
    #[prost(sint64, tag = "1")]
    pub(crate) started: i64,
    #[prost(sint64, tag = "2")]
    pub(crate) finished: i64,
    /// The uid of the cluster.
    #[prost(string, tag = "3")]
    pub(crate) cluster: String,
    /// The only account that its user reached. Empty for all accounts.
    #[prost(string, tag = "4")]
    pub(crate) scope: String,
    #[prost(message, repeated, tag = "5")]
    pub(crate) accounts: Vec<AccountEntry>,
    /// What could not be read. The entry of the backup before stands in for it, if there was one.
    #[prost(message, repeated, tag = "6")]
    pub(crate) left_out: Vec<Omission>,
    /// The bytes that its last run uploaded.
    #[prost(uint64, tag = "7")]
    pub(crate) uploaded: u64,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct AccountEntry {
    #[prost(string, tag = "1")]
    pub(crate) name: String,
    #[prost(message, repeated, tag = "2")]
    pub(crate) streams: Vec<StreamEntry>,
    /// A [`List`] of its resources.
    #[prost(message, optional, tag = "3")]
    pub(crate) resources: Option<Part>,
    /// In operator mode, where its name is a public key: the name in its JWT.
    #[prost(string, tag = "4")]
    pub(crate) name_tag: String,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct StreamEntry {
    #[prost(string, tag = "1")]
    pub(crate) name: String,
    /// Its [`StreamIndex`].
    #[prost(message, required, tag = "2")]
    pub(crate) index: Part,
    #[prost(uint64, tag = "3")]
    pub(crate) messages: u64,
    #[prost(uint64, tag = "4")]
    pub(crate) bytes: u64,
}

/// Something that a backup or a restore has left out.
#[derive(Clone, Eq, PartialEq, Message, Serialize)]
pub struct Omission {
    /// Its account.
    #[prost(string, tag = "1")]
    pub account: String,
    /// The stream. Empty if it is the account as a whole, or a resource.
    #[prost(string, tag = "2")]
    pub stream: String,
    /// Why.
    #[prost(string, tag = "3")]
    pub reason: String,
}

/// In operator mode: the names in the JWTs of accounts, by their public keys.
pub type NameTags = BTreeMap<String, String>;

/// A reference to an object below `parts`.
#[derive(Clone, Eq, Hash, PartialEq, Message)]
pub(crate) struct Part {
    #[prost(string, tag = "1")]
    pub(crate) name: String,
    /// The object's size.
    #[prost(uint64, tag = "2")]
    pub(crate) bytes: u64,
}

/// A stream as of one cut.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct StreamIndex {
    #[prost(message, required, tag = "1")]
    pub(crate) head: CutHead,
    /// The segments have every message up to this sequence. Only in a checkpoint is it below the head's last one.
    #[prost(uint64, tag = "2")]
    pub(crate) through: u64,
    /// By ascending sequence. Each has at least one live message.
    #[prost(message, repeated, tag = "3")]
    pub(crate) segments: Vec<Segment>,
    /// [`List`]s of its consumers.
    #[prost(message, repeated, tag = "4")]
    pub(crate) consumers: Vec<Part>,
    /// [`List`]s of the ids of removed messages, by ascending sequence.
    #[prost(message, repeated, tag = "5")]
    pub(crate) removed_ids: Vec<Part>,
    /// The dead-letter subjects of its consumers.
    #[prost(string, repeated, tag = "6")]
    pub(crate) dead_letters: Vec<String>,
    /// Backups up to release 0.7.0 have the head here if the stream has open transactions, and a placeholder in `head`.
    #[prost(message, optional, boxed, tag = "7")]
    pub(crate) guarded_head: Option<Box<CutHead>>,
    /// Absent for a standby, and in a backup that was made below feature level 7.
    #[prost(message, optional, tag = "8")]
    pub(crate) removals: Option<RemovalLog>,
    /// Absent if the stream has had none.
    #[prost(message, optional, tag = "9")]
    pub(crate) erasures: Option<ErasureList>,
    /// The ids of those whose messages may still be in the segments' data.
    #[prost(fixed64, repeated, tag = "10")]
    pub(crate) unscrubbed: Vec<u64>,
}

/// Messages that were stored together, and which of them are left.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Segment {
    /// Its [`SegmentData`].
    #[prost(message, required, tag = "1")]
    pub(crate) data: Part,
    /// The first and last sequence in the data.
    #[prost(uint64, tag = "2")]
    pub(crate) first: u64,
    #[prost(uint64, tag = "3")]
    pub(crate) last: u64,
    /// The messages in the data.
    #[prost(uint64, tag = "4")]
    pub(crate) stored: u64,
    /// The latest time of any of them.
    #[prost(sint64, tag = "5")]
    pub(crate) newest: i64,
    /// How many of them the stream still has.
    #[prost(uint64, tag = "6")]
    pub(crate) messages: u64,
    /// Their sequences, unless those are in `live_part`.
    #[prost(message, required, tag = "7")]
    pub(crate) live: Runs,
    #[prost(message, optional, tag = "8")]
    pub(crate) live_part: Option<Part>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct SegmentData {
    #[prost(message, repeated, tag = "1")]
    pub(crate) batches: Vec<Messages>,
}

/// Items of one kind.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct List {
    #[prost(message, repeated, tag = "1")]
    pub(crate) consumers: Vec<ConsumerState>,
    #[prost(message, repeated, tag = "2")]
    pub(crate) removed_ids: Vec<RemovedId>,
    #[prost(message, repeated, tag = "3")]
    pub(crate) resources: Vec<BackedUpResource>,
}

/// What an unfinished backup has of a stream. The next run takes it as its base.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Checkpoint {
    #[prost(message, required, tag = "1")]
    pub(crate) index: StreamIndex,
    /// It shares no segment with an earlier backup, because of `--full`.
    #[prost(bool, tag = "2")]
    pub(crate) is_full: bool,
}

/// The command that holds a lock.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Holder {
    /// For the operator.
    #[prost(string, tag = "1")]
    pub(crate) description: String,
    /// The boot and the namespace in which `pid` is valid. Empty if unknown.
    #[prost(string, tag = "2")]
    pub(crate) machine: String,
    #[prost(uint32, tag = "3")]
    pub(crate) pid: u32,
}

/// A part that no new backup may use.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Finding {
    /// What is wrong with it.
    #[prost(string, tag = "1")]
    pub(crate) reason: String,
}

/// The erasures whose messages some backup may have.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Erasures {
    #[prost(message, repeated, tag = "1")]
    pub(crate) entries: Vec<KnownErasure>,
}

/// An erasure in one stream or partition.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct KnownErasure {
    #[prost(string, tag = "1")]
    pub(crate) account: String,
    #[prost(string, tag = "2")]
    pub(crate) stream: String,
    #[prost(message, required, tag = "3")]
    pub(crate) erasure: Erasure,
    /// No backup from this id on has the bytes of its messages.
    #[prost(string, tag = "4")]
    pub(crate) clean_from: String,
}

/// When a new backup was last found intact.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct LastVerified {
    /// When that backup began, or 0 if damage was found since.
    #[prost(sint64, tag = "1")]
    pub(crate) started: i64,
}

/// A backup as the commands show it.
#[derive(Clone, Debug, Serialize)]
pub struct Summary {
    /// Its id.
    pub id: String,
    /// When it began.
    pub started: Timestamp,
    /// When it ended. The cut of each stream lies between the two.
    pub finished: Timestamp,
    /// Its accounts.
    pub accounts: usize,
    /// Their streams.
    pub streams: usize,
    /// The messages of those.
    pub messages: u64,
    /// Their size in the cluster.
    pub bytes: u64,
    /// The bytes that it added to the repository.
    pub uploaded_bytes: u64,
    /// What it lacks, or has only as of an earlier backup.
    pub left_out: Vec<Omission>,
    /// Whether it may hold the bytes of messages that were erased since. No restore brings those back.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub holds_erased: bool,
    /// In a list: a part that it needs, and that is archived or was found damaged.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unreadable: Option<String>,
    /// For a new backup: when the Object Lock of its oldest or its newest object ends, whichever is first.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub locked_until: Option<Timestamp>,
    /// For a new backup: what the operator should know of the store and the earlier backups.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// What its accounts are called.
    #[serde(skip_serializing_if = "NameTags::is_empty")]
    pub name_tags: NameTags,
    /// The result, if the command that made it has also verified it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub verified: Option<Verified>,
}

impl Manifest {
    pub(crate) fn id(&self) -> String {
        id_at(self.started)
    }

    pub(crate) fn account(&self, name: &str) -> Option<&AccountEntry> {
        self.accounts.iter().find(|account| account.name == name)
    }

    /// Whether it could not read this stream, so that its entry may be that of an earlier backup.
    pub(crate) fn has_missed(&self, account: &str, stream: &str) -> bool {
        let is_meant = |one: &Omission| {
            one.stream == stream || (one.stream.is_empty() && !one.reason.starts_with(OF_RESOURCES))
        };
        self.left_out.iter().any(|one| one.account == account && is_meant(one))
    }

    pub(crate) fn streams(&self) -> impl Iterator<Item = &StreamEntry> {
        self.accounts.iter().flat_map(|account| &account.streams)
    }

    pub(crate) fn name_tags(&self) -> NameTags {
        let tagged = self.accounts.iter().filter(|account| !account.name_tag.is_empty());
        tagged.map(|account| (account.name.clone(), account.name_tag.clone())).collect()
    }

    pub(crate) fn summary(&self) -> Summary {
        Summary {
            id: self.id(),
            started: Timestamp(self.started),
            finished: Timestamp(self.finished),
            accounts: self.accounts.len(),
            streams: self.accounts.iter().map(AccountEntry::count_streams).sum(),
            messages: self.streams().map(|stream| stream.messages).sum(),
            bytes: self.streams().map(|stream| stream.bytes).sum(),
            uploaded_bytes: self.uploaded,
            left_out: self.left_out.clone(),
            name_tags: self.name_tags(),
            holds_erased: false,
            unreadable: None,
            locked_until: None,
            warnings: Vec::new(),
            verified: None,
        }
    }
}

impl AccountEntry {
    /// The streams are sorted by name.
    pub(crate) fn stream(&self, name: &str) -> Option<&StreamEntry> {
        self.streams
            .binary_search_by(|stream| stream.name.as_str().cmp(name))
            .ok()
            .map(|at| &self.streams[at])
    }

    /// The stream of this name, and those that are named like its partitions.
    pub(crate) fn family<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a StreamEntry> {
        let later = &self.streams[self.streams.partition_point(|stream| stream.name.as_str() < name)..];
        let with_prefix = later.iter().take_while(move |stream| stream.name.starts_with(name));
        with_prefix.filter(move |stream| family_name(&stream.name) == name)
    }

    /// The name of the stream of which this one is a partition, as far as names tell. Otherwise its own.
    pub(crate) fn whole_name<'a>(&self, name: &'a str) -> &'a str {
        Some(family_name(name)).filter(|whole| self.stream(whole).is_none()).unwrap_or(name)
    }

    fn count_streams(&self) -> usize {
        self.streams.iter().map(|stream| self.whole_name(&stream.name)).collect::<BTreeSet<_>>().len()
    }
}

impl Omission {
    pub(crate) fn new(account: &str, stream: &str, reason: impl ToString) -> Self {
        Self { account: account.to_owned(), stream: stream.to_owned(), reason: reason.to_string() }
    }
}

impl Part {
    pub(crate) fn path(&self) -> String {
        format!("{PARTS}/{}/{}", self.name.get(..2).unwrap_or_default(), self.name)
    }
}

impl StreamIndex {
    /// The parts that it refers to.
    pub(crate) fn parts(&self) -> impl Iterator<Item = &Part> {
        self.segments.iter().flat_map(Segment::parts).chain(&self.consumers).chain(&self.removed_ids)
    }

    pub(crate) fn messages(&self) -> u64 {
        self.segments.iter().map(|segment| segment.messages).sum()
    }

    pub(crate) fn config(&self) -> Result<StreamConfig, Error> {
        serde_json::from_slice(&self.head.config)
            .map_err(|error| Error::Refused(format!("this release can not read its configuration: {error}")))
    }
}

impl Segment {
    pub(crate) fn parts(&self) -> impl Iterator<Item = &Part> {
        std::iter::once(&self.data).chain(&self.live_part)
    }
}

/// A stream's name without the suffix of a partition. Only its configuration says whether it is one.
pub(crate) fn family_name(stream: &str) -> &str {
    PartitionName::stream_of(stream)
}

/// The id of a backup that began at this time. Ids sort by time.
pub(crate) fn id_at(nanos: i64) -> String {
    let at = time::OffsetDateTime::UNIX_EPOCH + time::Duration::nanoseconds(nanos);
    let (date, (hour, minute, second, milli)) = (at.date(), at.to_hms_milli());
    let (year, month, day) = (date.year(), u8::from(date.month()), date.day());
    format!("{year:04}{month:02}{day:02}T{hour:02}{minute:02}{second:02}.{milli:03}Z")
}

/// Whether a repository can have an object with this path, or below it if it ends with a slash.
pub(crate) fn is_own(path: &str) -> bool {
    let is_hex = |name: &str, digits: usize| {
        name.len() == digits && name.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
    };
    match path.split('/').collect::<Vec<_>>()[..] {
        [BACKUPS, id] => id
            .bytes()
            .map(|byte| if byte.is_ascii_digit() { b'0' } else { byte })
            .eq(*b"00000000T000000.000Z"),
        [PROGRESS | LOCKS | DAMAGED, name] => is_hex(name, 32),
        [PARTS, group, name] => {
            is_hex(group, 2) && (name.is_empty() || is_hex(name, 32) && name.starts_with(group))
        }
        _ => false,
    }
}

/// The part of `runs` within `first..=last`.
pub(crate) fn within(runs: &Runs, first: u64, last: u64) -> Runs {
    runs.iter().map(|(from, to)| (from.max(first), to.min(last))).collect()
}

pub(crate) fn sequences(runs: &Runs) -> impl Iterator<Item = u64> + '_ {
    runs.iter().flat_map(|(first, last)| first..=last)
}
