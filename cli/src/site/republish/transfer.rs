//! Moves the diverged messages of one stream. Like a redrive, it publishes one, waits for the PubAck, deletes it, and only then
//! continues.

use std::collections::HashMap;

use anyhow::{Context as _, Result, bail, ensure};
use futures::FutureExt as _;
use levee_client::republish::has_met_newer_value;
use levee_protocol::api::erasure::Erasure;
use levee_protocol::api::site::rejoin::PUBLISH;
use levee_protocol::api::{MessageDeleteRequest, MessageSelector, StreamInfo, call, code};
use levee_protocol::record::Record;
use tokio::signal::unix::Signal;

use super::{Diverged, Plan, Republish, rules};
use crate::migrate::reader::Reader;
use crate::migrate::side::Side;
use crate::redrive::interrupted;
use crate::redrive::publisher::Publisher;
use crate::site::api::Snapshot;
use crate::{api_error, table};

const NEWER_VALUE: &str = "its key has been written since the failover";
const OTHER_PARTITION: &str = "its key belongs to another partition or stream now";

/// How the messages reach the site with their stream.
#[derive(Clone, Copy, Eq, PartialEq)]
pub(super) enum Route {
    /// The command is connected to it.
    Direct,
    /// Through the site that has rejoined it.
    Link,
}

pub(super) struct Transfer<'a> {
    command: &'a Republish,
    here: &'a Snapshot,
    side: &'a Side,
    plan: &'a Plan<'a>,
    route: Route,
    publisher: Publisher,
    /// The ids of the diverged messages, each with whether the stream has it.
    ids: HashMap<Vec<u8>, bool>,
    /// The same for their [digests](rules::digest).
    digests: HashMap<[u8; 32], bool>,
    /// Those of the stream, or of all its partitions.
    erasures: Vec<Erasure>,
    /// Whether the current diverged stream [displaces newer messages](rules::displaces_newer).
    lacks_room: bool,
    published: u64,
    present: u64,
    pub(super) kept: u64,
    /// How many of those were erased.
    erased: u64,
    pub(super) is_interrupted: bool,
}

enum Fate {
    Published,
    Present,
    /// It stays in the diverged stream, unless it is forced.
    InDoubt(&'static str),
    /// It stays there in any case.
    Kept(&'static str),
}

impl<'a> Transfer<'a> {
    pub(super) fn new(
        command: &'a Republish,
        here: &'a Snapshot,
        side: &'a Side,
        plan: &'a Plan<'a>,
        route: Route,
    ) -> Self {
        let publisher = Publisher::new(side.client.clone(), (*command.options.connection).clone());
        Self {
            command,
            here,
            side,
            plan,
            route,
            publisher,
            ids: HashMap::new(),
            digests: HashMap::new(),
            erasures: Vec::new(),
            lacks_room: false,
            published: 0,
            present: 0,
            kept: 0,
            erased: 0,
            is_interrupted: false,
        }
    }

    pub(super) async fn run(&mut self, signals: &mut [Signal; 2]) -> Result<()> {
        self.is_interrupted = tokio::select! {
            found = self.find_ids() => found.map(|()| false)?,
            () = interrupted(signals) => true,
        };
        ensure!(!self.is_interrupted, "interrupted");
        for source in &self.plan.sources {
            self.empty(source, signals).await?;
        }
        Ok(())
    }

    pub(super) fn summary(&self) -> String {
        let verb = if self.command.options.dry_run { "would be published" } else { "published" };
        let text = format!("{} {verb}, {} already there, {} kept", self.published, self.present, self.kept);
        if self.erased == 0 {
            return text;
        }
        format!("{text}, of which {} were erased; run `levee erase` on the diverged stream too", self.erased)
    }

    /// Reads the stream, because its duplicate window has long forgotten the retries. Also reads its erasures.
    async fn find_ids(&mut self) -> Result<()> {
        for source in &self.plan.sources {
            let mut pages = Pages::new(source.side, &source.info);
            while let Some(page) = pages.read().await? {
                for message in &page {
                    let id = rules::id(source.former, message);
                    self.digests.insert(rules::digest(&id, message), false);
                    self.ids.insert(id, false);
                }
            }
        }
        let target = self.here.api.call(call::stream_info(&self.plan.target.config.name)).await?;
        let parts = if target.config.is_partitioned() {
            self.side.client.partitions(&target.config).await?
        } else {
            vec![target]
        };
        let unread = |part: &StreamInfo| {
            part.state
                .messages
                .min(part.state.last_seq.0.saturating_sub(self.shared_through(&part.config.name)))
        };
        let total = parts.iter().map(unread).sum();
        let progress = self.command.options.progress("Looking for ids", "messages", total);
        for part in &parts {
            let is_blocked = part.stable_seq.is_some_and(|stable| stable < part.state.last_seq);
            ensure!(!is_blocked, "an open transaction hides messages of {}", part.config.name);
            let erasures = self.here.api.call(call::erasures(&part.config.name)).await;
            self.erasures.extend(erasures.context("list the stream's erasures")?.entries);
            let mut pages =
                Pages { through: self.shared_through(&part.config.name), ..Pages::new(self.side, part) };
            while let Some(page) = pages.read().await? {
                for message in &page {
                    self.note_stored(&rules::id(&part.config.name, message), message);
                }
                progress.advance(page.len() as u64);
            }
        }
        progress.finish();
        Ok(())
    }

    /// The sequence of a stream or partition up to which no id is read over a link. The rejoined site had those messages when it
    /// accepted the diverged ones, so these are no retries of them. 0 unless all diverged messages are known to follow the fork.
    fn shared_through(&self, part: &str) -> u64 {
        let epoch_of = |name: &str| self.here.streams.get(name).map(|stream| stream.epoch);
        let shared = |source: &Diverged<'_>| {
            // A retry may be in another partition, whose epochs may have other numbers.
            let is_known = source.info.state.first_seq.0 > self.fork(source)
                && epoch_of(source.former) == epoch_of(part);
            if is_known && self.route == Route::Link { self.fork_of(part, source.epoch) } else { 0 }
        };
        self.plan.sources.iter().map(shared).min().unwrap_or(0)
    }

    fn note_stored(&mut self, id: &[u8], message: &Record) {
        if let Some(has_id) = self.ids.get_mut(id) {
            *has_id = true;
            self.digests.entry(rules::digest(id, message)).and_modify(|has| *has = true);
        }
    }

    /// Handles the messages of a diverged stream, and deletes it if none stays.
    async fn empty(&mut self, source: &Diverged<'_>, signals: &mut [Signal; 2]) -> Result<()> {
        let (name, options) = (source.info.config.name.as_str(), &self.command.options);
        let target = self.side.client.find(call::stream_info(source.former)).await?;
        self.lacks_room = rules::displaces_newer(
            target.as_ref().unwrap_or(&self.plan.target),
            &source.info,
            self.fork(source),
        );
        let progress = options.progress("Publishing", "messages", source.info.state.messages);
        let mut pages = Pages::new(source.side, &source.info);
        while let Some(page) = pages.read().await? {
            for message in page {
                if interrupted(signals).now_or_never().is_some() {
                    self.is_interrupted = true;
                    bail!("interrupted");
                }
                self.handle(source, &message)
                    .await
                    .with_context(|| format!("message {} of {name}", message.seq.0))?;
                progress.advance(1);
            }
        }
        progress.finish();
        if !options.dry_run && source.site.api.call(call::stream_info(name)).await?.state.messages == 0 {
            source
                .site
                .api
                .call(call::stream_delete(name))
                .await
                .with_context(|| format!("delete {name}"))?;
        }
        Ok(())
    }

    async fn handle(&mut self, source: &Diverged<'_>, message: &Record) -> Result<()> {
        let (name, seq, id) = (&source.info.config.name, message.seq.0, rules::id(source.former, message));
        let fate = if self.digests.get(&rules::digest(&id, message)) == Some(&true) {
            Fate::Present
        } else {
            self.publish(source, message, &id).await?
        };
        match fate {
            Fate::Published => self.published += 1,
            Fate::Present => self.present += 1,
            Fate::InDoubt(reason) | Fate::Kept(reason) => {
                let subject = table::printable(&String::from_utf8_lossy(&message.subject));
                let advice = if matches!(fate, Fate::InDoubt(_)) { "; --force publishes it" } else { "" };
                // A rejoin only counts them, because it has no --force.
                if self.route == Route::Direct {
                    eprintln!(
                        "{seq} of {name} in {}, on {subject}: kept: {reason}{advice}",
                        source.site.name()
                    );
                }
                self.kept += 1;
                return Ok(());
            }
        }
        self.note_stored(&id, message);
        if !self.command.options.dry_run {
            let request = MessageDeleteRequest { seq, no_erase: true };
            if let Err(error) = source.site.api.call(call::message_delete(name, &request)).await {
                // An earlier request may have done it.
                let get = call::message_get(name, &MessageSelector::Seq(message.seq).into());
                ensure!(matches!(source.side.client.find(get).await, Ok(None)), "delete it: {error:#}");
            }
        }
        Ok(())
    }

    async fn publish(&mut self, source: &Diverged<'_>, message: &Record, id: &[u8]) -> Result<Fate> {
        let (config, fork) = (&self.plan.target.config, self.fork(source));
        if rules::is_erased(&self.erasures, message) {
            self.erased += 1;
            return Ok(Fate::Kept("the stream has erased such messages since it was stored"));
        }
        if let Some(reason) = rules::obstacle(config, message) {
            return Ok(Fate::Kept(reason));
        }
        let (mut stream, mut last_of_key) = (config.name.as_str(), None);
        let is_id_taken = self.ids.get(id) == Some(&true);
        if !self.command.force {
            if is_id_taken {
                return Ok(Fate::InDoubt("the stream has its id with another subject or payload"));
            }
            if let Some(reason) = rules::doubt(config, message, fork, self.plan.target.ts) {
                return Ok(Fate::InDoubt(reason));
            }
            if self.lacks_room {
                return Ok(Fate::InDoubt("the stream's limits would remove newer messages for it"));
            }
            if rules::has_key(config, message) {
                if !self.here.streams.contains_key(source.former) {
                    return Ok(Fate::InDoubt(OTHER_PARTITION));
                }
                let request = MessageSelector::Last(&String::from_utf8_lossy(&message.subject)).into();
                let last = self.side.client.find(call::message_get(source.former, &request)).await?;
                if last.as_ref().is_some_and(|last| !rules::precedes(last, message, fork)) {
                    return Ok(Fate::InDoubt(NEWER_VALUE));
                }
                (stream, last_of_key) = (source.former, Some(last.map_or(0, |last| last.seq.0)));
            }
        }
        let header = rules::header(message, id, stream, last_of_key);
        if header.len() + message.payload.len() > self.side.client.nats().max_payload() {
            return Ok(Fate::Kept("with the added headers, it exceeds max_payload"));
        }
        if self.command.options.dry_run {
            return Ok(Fate::Published);
        }
        let subject = match self.route {
            Route::Direct => message.subject.to_vec(),
            Route::Link if str::from_utf8(&message.subject).is_err() => {
                return Ok(Fate::Kept("only subjects in UTF-8 cross a link"));
            }
            Route::Link => {
                [self.side.client.prefix().as_bytes(), PUBLISH.as_bytes(), &message.subject[..]].concat()
            }
        };
        match self.publisher.publish(&subject, header, message.payload.clone()).await {
            Ok(None) => Ok(Fate::Published),
            Ok(Some(_)) if is_id_taken => {
                Ok(Fate::Kept("another message has its id until the duplicate window ends"))
            }
            // That message was not read, and a site that returned empty never had it.
            Ok(Some((part, seq))) if seq <= self.shared_through(&part) => {
                Ok(Fate::Kept("a message from before the promotion has its id"))
            }
            Ok(Some(_)) => Ok(Fate::Present),
            Err(error) if api_error::of(&error).is_some_and(has_met_newer_value) => {
                Ok(Fate::InDoubt(NEWER_VALUE))
            }
            Err(error) => match api_error::of(&error).map(|error| error.err_code) {
                Some(code::STREAM_NOT_MATCH) => Ok(Fate::Kept(OTHER_PARTITION)),
                Some(code::MESSAGE_EXCEEDS_MAXIMUM) => {
                    Ok(Fate::Kept("with the added headers, it exceeds the stream's max_msg_size"))
                }
                _ => Err(error),
            },
        }
    }

    /// The last sequence that the stream has inherited from the epoch of these messages. 0 if that is unknown.
    fn fork(&self, source: &Diverged<'_>) -> u64 {
        self.fork_of(source.former, source.epoch)
    }

    fn fork_of(&self, stream: &str, epoch: u64) -> u64 {
        let lineage = self.here.streams.get(stream).and_then(|stream| stream.lineage.as_ref());
        let forks = lineage.into_iter().flat_map(|lineage| &lineage.promotions);
        forks.filter(|fork| fork.epoch > epoch).map(|fork| fork.after_seq).min().unwrap_or(0)
    }
}

/// The messages that a stream had at the time of its info.
struct Pages<'a> {
    reader: Reader<'a>,
    info: &'a StreamInfo,
    through: u64,
}

impl<'a> Pages<'a> {
    fn new(side: &'a Side, info: &'a StreamInfo) -> Self {
        Self { reader: Reader::new(side, &info.config.name), info, through: 0 }
    }

    async fn read(&mut self) -> Result<Option<Vec<Record>>> {
        let last = self.info.state.last_seq.0;
        if self.through >= last {
            self.reader.close().await;
            return Ok(None);
        }
        // A consumer of a diverged stream would expire while a page is published.
        let batch = if self.info.config.subjects.is_empty() {
            self.reader.read_by_gets(self.through + 1, last).await?
        } else {
            self.reader.read(self.info, self.through + 1..=last).await?
        };
        self.through = batch.through;
        Ok(Some(batch.messages))
    }
}
