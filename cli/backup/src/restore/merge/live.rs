//! What a merge must know of the stream as it is now.

use std::collections::{HashMap, HashSet};

use levee_client::republish;
use levee_protocol::api::backup::{Base, BaseRange, CutHead};
use levee_protocol::api::erasure::Erasure;
use levee_protocol::api::removal_log::RemovalLog;
use levee_protocol::api::{ConsumerInfo, PublishIntent, Rollup, StreamConfig, call};
use levee_protocol::feed::{Runs, Sweep, gap};
use levee_protocol::record::RecordRef;
use levee_protocol::subject::Trie;
use levee_protocol::time::Timestamp;
use levee_protocol::topic::partition_name;

use super::message::Origin;
use crate::cluster::Api;
use crate::cut::{Beginning, Cut, for_each_message};
use crate::key::random;
use crate::restore::saved::Saved;
use crate::restore::{histories, readers};
use crate::{Error, Repository, format};

/// A stream or a partition, as of one commit.
pub(super) struct Live {
    pub(super) config: StreamConfig,
    /// By its leader's clock.
    pub(super) now: Timestamp,
    pub(super) head: CutHead,
    pub(super) log: RemovalLog,
    /// The log has them as purges.
    pub(super) erasures: Vec<Erasure>,
    /// The sequences of its messages.
    pub(super) seqs: Runs,
    /// The originals of the messages that earlier merges have added, or that came with a restored archive.
    pub(super) merged: HashSet<Origin>,
    /// Its subjects, if a message can replace another.
    pub(super) keys: HashMap<Box<[u8]>, Key>,
    /// Its rollups, by the subjects that they have replaced.
    pub(super) rollups: Trie<Origin>,
    /// As of a later moment.
    pub(super) consumers: Vec<ConsumerInfo>,
}

/// The messages of one subject.
#[derive(Clone, Copy, Default)]
pub(super) struct Key {
    pub(super) messages: u64,
    pub(super) last_seq: u64,
    /// Of the one that was first published last.
    pub(super) newest: Origin,
}

impl Live {
    /// Fails for a stream that cannot take the messages of `saved`.
    pub(super) async fn read(api: &Api, repository: &Repository, saved: &Saved) -> Result<Self, Error> {
        let Some(mut info) = api.find(call::stream_info(&saved.config.name)).await? else {
            return Err(Error::Refused("it does not exist; restore it without --merge".to_owned()));
        };
        // A stream that gets partitions continues as the first of them.
        if saved.config.partition().is_none() && info.config.is_partitioned() {
            info = api.call(call::stream_info(&partition_name(&saved.config.name, 0))).await?;
        }
        let mut retries = api.retries();
        let mut live = loop {
            match Self::read_cut(api, repository, saved, &info.config, info.ts).await {
                Err(error) => retries.pause(error).await?,
                Ok(live) => break live,
            }
        };
        live.consumers = readers::all(api, &live.config.name).await?;
        Ok(live)
    }

    /// Reads the messages that follow the backup, or all if they can replace each other.
    async fn read_cut(
        api: &Api,
        repository: &Repository,
        saved: &Saved,
        config: &StreamConfig,
        now: Timestamp,
    ) -> Result<Self, Error> {
        let replaces = republish::has_keys(config) || config.allow_rollup_hdrs;
        let (reader, base) = (repository.key.name_of("merge", b""), (!replaces).then(|| base_of(saved)));
        let (mut cut, Beginning { head, removals, erasures, mut page }) =
            Cut::begin(api, &config.name, reader, u64::from_le_bytes(random()), base).await?;
        let mut live = Self {
            config: config.clone(),
            now,
            head,
            log: removals.unwrap_or_default(),
            erasures: erasures.entries,
            seqs: Runs::default(),
            merged: HashSet::new(),
            keys: HashMap::new(),
            rollups: Trie::new(),
            consumers: Vec::new(),
        };
        live.check(saved).map_err(Error::Refused)?;
        let mut seqs = Vec::new();
        let copied_until =
            saved.segments().map(|segment| segment.newest).max().filter(|_| live.is_recreated(saved));
        loop {
            seqs.extend(page.shrunk.iter().flat_map(|range| range.live.iter()));
            if let Some(messages) = &page.messages {
                seqs.extend(messages.seqs.iter());
                for_each_message(messages, |seq, record| live.note(seq, record, replaces, copied_until))?;
            }
            if page.is_last {
                return Ok(Self { seqs: seqs.into_iter().collect(), ..live });
            }
            page = cut.next_page().await?;
        }
    }

    fn check(&self, saved: &Saved) -> Result<(), String> {
        let Self { config, head, .. } = self;
        if !head.origin_site.is_empty() {
            return Err(format!("it takes no writes here; merge it in site {}", head.origin_site));
        }
        if head.sweeps.iter().any(|sweep| sweep.rule == Sweep::PURGE) {
            return Err("a purge is still removing its messages; run this again".to_owned());
        }
        let reason = if config.mirror.is_some() {
            "it is a mirror"
        } else if config.sealed {
            "it is sealed"
        } else if !histories::is_of(&saved.cut.head, &head.lineage) && !self.is_recreated(saved) {
            "the backup is of a later stream of that name"
        } else if republish::has_keys(config) && config.partition_count() != saved.config.partition_count() {
            "its keys have moved to other partitions since the backup"
        } else if let Some(reason) = republish::obstacle(config) {
            reason
        } else {
            return Ok(());
        };
        Err(format!("its messages cannot be merged: {reason}; --as restores a copy beside it"))
    }

    fn note(&mut self, seq: u64, record: RecordRef<'_>, replaces: bool, copied_until: Option<i64>) {
        self.merged.extend(Origin::named_by(record));
        // An archive keeps the sequences and times.
        self.merged
            .extend(copied_until.filter(|time| record.timestamp.0 <= *time).map(|_| Origin::of(seq, record)));
        if !replaces {
            return;
        }
        let (origin, key) = (Origin::of(seq, record), self.keys.entry(record.subject.into()).or_default());
        *key = Key { messages: key.messages + 1, last_seq: seq, newest: key.newest.max(origin) };
        match PublishIntent::parse(record.header).ok().and_then(|intent| intent.rollup) {
            Some(Rollup::All) => self.rollups.insert(b">", origin),
            Some(Rollup::Subject) => self.rollups.insert(record.subject, origin),
            Some(Rollup::Invalid(_)) | None => {}
        }
    }

    /// Whether a message that had one of the sequences `after + 1..=through` is gone.
    pub(super) fn lacks_any(&self, after: u64, through: u64) -> bool {
        let skipped = gap::skipped(&self.head.lineage, self.head.last_seq, after, through);
        after < through && format::within(&self.seqs, after + 1, through).count() + skipped < through - after
    }

    /// Whether the stream of the backup was deleted, and this one has taken its name.
    pub(super) const fn is_recreated(&self, saved: &Saved) -> bool {
        self.head.lineage.born > saved.cut.head.lineage.born
    }
}

/// One range that counts as shrunk in any case, so that the cut lists its sequences and sends only the later messages.
fn base_of(saved: &Saved) -> Base {
    let through = saved.last_seq.min(saved.cut.head.last_seq);
    let within = saved.segments().filter(|segment| segment.last <= through);
    Base {
        lineage: saved.cut.head.lineage.clone(),
        through,
        newest: within.map(|segment| segment.newest).max().unwrap_or(0),
        ranges: vec![BaseRange { last: through, messages: u64::MAX }],
    }
}
