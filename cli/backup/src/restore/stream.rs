//! Restores one stream: as a standby that no client can read or write, until it is whole and gets promoted.

use std::collections::BTreeMap;

use levee_protocol::api::backup::RESTORING_KEY;
use levee_protocol::api::erasure::ErasureList;
use levee_protocol::api::site::{IMPORT_SITE, InfoRequest, PromoteRequest, Replication, standby_config};
use levee_protocol::api::{Placement, StreamConfig, call, leader_tags};
use levee_protocol::feed::{Changes, ConsumerState, OriginState, SourcePosition, gap};
use levee_protocol::history::Fork;
use levee_protocol::ids::GroupId;

use super::import::Import;
use super::plan::Step;
use super::{Account, Run};
use crate::Error;
use crate::cluster::Api;

/// What [`Run::fill`] has found out.
pub(super) struct Filled {
    /// The position in each source, by its key.
    positions: BTreeMap<String, u64>,
    /// The consumers that a copy does not get.
    pub(super) left_out: Vec<String>,
}

impl Run<'_> {
    /// Gives the standby all messages and consumers, and then its gap. `readers` are those of a stream that it has replaced already.
    pub(super) async fn fill(
        &self,
        api: &Api,
        step: &Step,
        readers: &[ConsumerState],
    ) -> Result<Filled, Error> {
        let (saved, hidden) = (&step.saved, hidden(step));
        if !step.is_begun {
            api.call(call::stream_create(&self.standby(&hidden, &step.standby))).await?;
        }
        let mut import = Import::new(self, api, saved, &step.standby);
        let origin = Some(origin_state(step, &hidden));
        // First, so that a run that is interrupted has them, and the backup's consumers of the same names replace them.
        import.change(Changes { origin, consumers: readers.to_vec(), ..Changes::default() }).await?;
        self.progress.expect(saved.messages.saturating_sub(import.state.messages));
        import.messages().await?;
        let left_out = import.consumers().await?;
        check_count(step, &step.standby, import.state.messages, import.state.last_seq)?;
        if let Some(end) = step.gap_end {
            import.flush(end).await?;
        }
        Ok(Filled { positions: import.positions, left_out })
    }

    /// Checks that a staged stream is still the one that this run has filled, and that its promotion keeps its consumers.
    /// Returns the group that has passed the check.
    pub(super) async fn check_staged(api: &Api, step: &Step) -> Result<GroupId, Error> {
        let state = survey(api, &step.standby).await?;
        if state.lineage.as_ref().is_none_or(|own| !own.has_history_of(&step.lineage)) {
            return Err(Error::Refused("another restore is writing to it".to_owned()));
        }
        check_count(step, &step.standby, state.messages, state.last_seq)?;
        if let Some(lost) = lost_consumer(&state) {
            return Err(Error::Refused(format!("it would lose {lost}")));
        }
        state.group.ok_or_else(|| Error::malformed("the survey of a stream lacks its group"))
    }

    /// Gives the filled standby, which has the stream's name by now, the rest of the stream's state.
    pub(super) async fn complete(
        &self,
        account: &Account,
        step: &Step,
        filled: &Filled,
    ) -> Result<(), Error> {
        let (api, saved, head) = (&account.api, &step.saved, &step.saved.cut.head);
        let mut import = Import::new(self, api, saved, &saved.config.name);
        if step.is_staged() {
            // They replace the readers of the same names. And only now can the server tell which stream a partition joins.
            import.consumers().await?;
        }
        // A source whose cut was later than its origin's has messages whose sequences the origin will use again. Its history
        // says so too, but a backup from below feature level 4 has none.
        let sources = saved.config.sources.iter().filter_map(|source| {
            let (key, end) =
                (source.key(), api.near(source).and_then(|origin| account.plan.ends.get(origin)));
            let seq = filled.positions.get(&key).copied().filter(|seq| *seq > 0)?;
            // For a point in time the sequence may be of a later history. The source then repeats messages, and skips none.
            let at_cut = head.sources.iter().find(|one| one.key == key);
            let history = at_cut.and_then(|one| one.history.clone());
            // The cut's witness would take the messages that the source has copied since for those of another history.
            let witness = at_cut.filter(|one| seq <= one.seq).map_or(0, |one| one.witness);
            Some(SourcePosition { seq: end.map_or(seq, |end| seq.min(*end)), key, history, witness })
        });
        // A mirror's messages from after the cut may be of a later history of its origin.
        let mirrored =
            head.sources.iter().filter(|one| one.key.is_empty() && saved.last_seq <= head.last_seq);
        let mirrored = mirrored.map(|one| SourcePosition { seq: one.seq.min(saved.last_seq), ..one.clone() });
        // The keys of a source's earlier positions begin with a space.
        let earlier =
            head.sources.iter().filter(|one| one.key.starts_with(' ') && saved.last_seq >= head.last_seq);
        // A position without a witness is of no use once it is given up. The time of the restore bounds the witness, which is
        // enough for an earlier position, so it also becomes the last of those.
        let is_bounded = |one: &SourcePosition| {
            one.witness == 0
                && account.plan.unforked_sources.contains(&(saved.config.name.clone(), one.key.clone()))
        };
        let bounded = sources.clone().filter(is_bounded).map(|one| SourcePosition {
            key: format!(" 7 {}", one.key),
            witness: self.point.time(),
            ..one
        });
        // A later position replaces an earlier one of the same key.
        let is_at_cut = saved.last_seq == head.last_seq;
        let of_all_cuts = head.sources.iter().chain(&saved.later_sources).filter(|_| !is_at_cut);
        let recorded: Vec<SourcePosition> =
            of_all_cuts.filter_map(|one| terms_until(one, self.point.time())).collect();
        let changes = Changes {
            origin: Some(origin_state(step, &saved.config)),
            sources: sources
                .chain(mirrored)
                .chain(earlier.cloned())
                .chain(bounded)
                .chain(recorded)
                .chain(saved.terms.to_position())
                .collect(),
            schedules: head.schedules,
            // The next backup reports those that only the replaced stream knew.
            erased: (!saved.erasures.is_empty())
                .then(|| Box::new(ErasureList { dropped: 0, entries: saved.erasures.clone() })),
            last_msg_id: head.last_msg_id.clone().filter(|_| saved.last_seq == head.last_seq),
            ..Changes::default()
        };
        import.change(changes).await?;
        // Another restore may have deleted the standby, and begun its own.
        check_count(step, &saved.config.name, import.state.messages, import.state.last_seq)
    }

    /// Makes the completed standby the stream that it was. That begins a history which yields to a site that has taken over.
    /// Returns how many messages it has then.
    pub(super) async fn promote(api: &Api, name: &str) -> Result<u64, Error> {
        let request = PromoteRequest { from: IMPORT_SITE.to_owned(), planned: false };
        api.call(call::site_promote(name, &request)).await?;
        let state = survey(api, name).await?;
        lost_consumer(&state)
            .map_or(Ok(state.messages), |lost| Err(Error::Refused(format!("it is restored without {lost}"))))
    }

    /// The configuration with which a standby is created. The promoted stream keeps its replicas and placement.
    pub(super) fn standby(&self, origin: &StreamConfig, name: &str) -> StreamConfig {
        let replicas = self.options.replicas.unwrap_or(origin.num_replicas);
        let mut config =
            StreamConfig { name: name.to_owned(), ..standby_config(origin, IMPORT_SITE, replicas) };
        if replicas == 1 {
            config.persist_mode = origin.persist_mode;
        }
        if !self.options.no_placement {
            // The cluster and the preferred server in a placement are names of the lost cluster.
            let tags =
                origin.placement.iter().map(|placement| placement.tags.clone()).find(|tags| !tags.is_empty());
            config.placement = tags.map(|tags| Placement { tags, ..Placement::default() });
            let leader_tags = origin.metadata.get_key_value(leader_tags::KEY);
            config.metadata.extend(leader_tags.map(|(key, tags)| (key.clone(), tags.clone())));
        }
        config
    }
}

/// If this is a reader's record of its origin's terms, which are the words after its identity: those that had begun by `time`.
fn terms_until(position: &SourcePosition, time: i64) -> Option<SourcePosition> {
    if !position.key.starts_with(" t ") && !position.key.starts_with(" u ") {
        return None;
    }
    let mut history = position.history.clone()?;
    let is_later = |word: &str| word.parse::<Fork>().is_ok_and(|term| term.nonce > time);
    let words: Vec<&str> = history.identity.split(' ').filter(|word| !is_later(word)).collect();
    history.identity = words.join(" ");
    Some(SourcePosition { history: Some(history), ..position.clone() })
}

fn origin_state(step: &Step, config: &StreamConfig) -> OriginState {
    OriginState { home: step.home.clone(), ..OriginState::new(step.lineage.clone(), config) }
}

/// The configuration that the standby follows until it is whole. A standby of a stream with sources would not be tiered.
fn hidden(step: &Step) -> StreamConfig {
    let config = if step.is_staged() { unreserved(&step.saved.config) } else { step.saved.config.clone() };
    let mut config = StreamConfig { allow_direct: false, sources: Vec::new(), ..config };
    // A concurrent restore of other messages then cannot create the same standby, and write to this one.
    let content = format!("{} up to sequence {}", step.saved.backups.id, step.saved.last_seq);
    config.metadata.insert(RESTORING_KEY.to_owned(), content);
    config
}

/// With the least reservation, because the stream that exists holds that. A standby's limits remove nothing.
pub(super) fn unreserved(config: &StreamConfig) -> StreamConfig {
    StreamConfig { max_bytes: config.max_bytes.min(i64::from(config.max_msg_size).max(1)), ..config.clone() }
}

fn check_count(step: &Step, standby: &str, messages: u64, last_seq: u64) -> Result<(), Error> {
    let wanted = step.saved.messages;
    // A gap is left only once this check has passed. Behind it, a bucket gets more messages for its watchers.
    let has_gap = last_seq.saturating_sub(step.saved.last_seq) >= gap::WIDTH_MIN;
    if (messages, last_seq) == (wanted, step.saved.last_seq) || (has_gap && messages >= wanted) {
        return Ok(());
    }
    Err(Error::Refused(format!(
        "{standby} has {messages} messages instead of {wanted}; delete it and run this again"
    )))
}

async fn survey(api: &Api, name: &str) -> Result<Replication, Error> {
    api.call(call::site_info(name, &InfoRequest { survey: true, ..InfoRequest::default() })).await
}

fn lost_consumer(state: &Replication) -> Option<String> {
    let conflict = state.survey.as_ref()?.conflicts.iter().find(|conflict| !conflict.is_warning)?;
    Some(format!("consumer {}: {}", conflict.consumer, conflict.reason))
}
