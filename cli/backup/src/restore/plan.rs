//! Decides all that a restore does in one account, from what the backups and the cluster have. No I/O.
//!
//! The command keeps no state. It adds a *mark* to each stream's lineage, by which a later run recognizes its own work.

mod gaps;
mod mirrors;
mod room;
mod sequences;
mod sources;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use levee_protocol::api::StreamConfig;
use levee_protocol::api::backup::{BackedUpResource, staged_name};
use levee_protocol::api::site::{IMPORT_SITE, Replication, Role};
use levee_protocol::feed::gap;
use levee_protocol::feed::{Home, Lineage};
use levee_protocol::ids::StreamName;
use levee_protocol::subject::Trie;
use levee_protocol::topic::whole_config;

use self::room::Room;
use super::saved::Saved;
use super::target::{Existing, Target};
use super::{Options, Outcome, Outcomes, histories};
use crate::flow::{Flow, Node};
use crate::format::family_name;

/// What the operator wants, and what else is known of the backups.
pub(super) struct Request<'a> {
    pub(super) options: &'a Options,
    /// The moment that the restore goes back to, which is that of its marks.
    pub(super) time: i64,
    pub(super) now: i64,
    /// The selected streams that cannot be read, with the reasons.
    pub(super) unreadable: BTreeMap<String, String>,
    pub(super) resources: &'a [BackedUpResource],
}

/// All names are those in the cluster.
#[derive(Default)]
pub(super) struct Plan {
    /// The streams and partitions to fill and promote.
    pub(super) steps: BTreeMap<String, Step>,
    /// The other selected ones.
    pub(super) settled: Outcomes,
    /// Those of them that were refused. What a neighbor passed to them would be lost.
    pub(super) absent: BTreeSet<String>,
    /// Whether a part of any selected stream is damaged.
    pub(super) has_damage: bool,
    /// The partitions of each stream that is selected as a whole.
    pub(super) wholes: BTreeMap<String, Vec<String>>,
    /// The streams that are replaced are deleted before any step, and nothing is staged.
    pub(super) deletes_first: bool,
    /// Staged streams of earlier runs that are of no use.
    pub(super) leftovers: Vec<String>,
    pub(super) flow: Flow,
    /// The last sequence of each stream that goes back to the backup, now or later.
    pub(super) ends: BTreeMap<String, u64>,
    /// The streams that are restored to a time, each with the key of a source whose origin had kept its history until then.
    pub(super) unforked_sources: BTreeSet<(String, String)>,
    /// What the operator should know of a stream, or with an empty name of the account.
    pub(super) notices: Vec<(String, String)>,
    /// One of the notices says that sources may not copy restored messages.
    pub(super) affects_sources: bool,
    /// What the operator must accept.
    pub(super) questions: Vec<(String, String)>,
}

/// The restore of one stream or partition.
pub(super) struct Step {
    pub(super) saved: Saved,
    /// With the mark.
    pub(super) lineage: Lineage,
    /// That of the stream which it replaces, whose consumers in other accounts and sites would otherwise keep messages forever.
    pub(super) home: Option<Home>,
    /// It takes the place of what is called [`Saved::unit`].
    pub(super) replaces: bool,
    /// One of the streams or partitions that it replaces. They all have the same role.
    pub(super) predecessor: Option<String>,
    /// The standby that is filled: the stream itself, or the one that is staged for it.
    pub(super) standby: String,
    /// An earlier run has created that.
    pub(super) is_begun: bool,
    /// The last of the sequences that it skips, if this run leaves a gap.
    pub(super) gap_end: Option<u64>,
}

/// What the cluster has under the name of a stream of the backup.
#[derive(Clone, Copy, Eq, PartialEq)]
enum Found {
    Nothing,
    /// A restore of this backup that is not promoted yet.
    Unfinished,
    /// The result of an earlier restore of this backup.
    Restored,
    Other,
}

/// Why a stream is not restored.
enum Obstacle {
    /// The operator has not asked for what it would take.
    Unwanted(String),
    /// It cannot work. No stream of the account is replaced then.
    Refused(String),
}

struct Planner<'a> {
    target: &'a Target,
    request: Request<'a>,
    plan: Plan,
}

/// Plans the restore of the selected streams among `saved`.
pub(super) fn plan(saved: Vec<Saved>, target: &Target, request: Request<'_>) -> Plan {
    let mut planner = Planner { target, request, plan: Plan::default() };
    let mut saved: BTreeMap<String, Saved> =
        saved.into_iter().map(|one| (one.config.name.clone(), one)).collect();
    planner.align_mirrors(&mut saved);
    let going_back = saved.iter().filter(|(_, one)| planner.goes_back(one));
    planner.plan.ends = going_back.map(|(name, one)| (name.clone(), one.last_seq)).collect();
    let histories = saved.iter().map(|(name, one)| (name.clone(), one.cut.head.lineage.history())).collect();
    saved.retain(|_, one| one.is_selected);
    planner.plan.has_damage = saved.values().any(|one| one.damage.is_some());
    let node = |one: &Saved| Node { config: one.config.clone(), dead_letters: one.cut.dead_letters.clone() };
    let nodes = saved.iter().map(|(name, one)| (name.clone(), node(one))).collect();
    planner.plan.flow = Flow::of(&target.domain, &nodes, planner.request.resources);

    super::held::raise_limits(&mut saved, |one| {
        room::limits(target, one, planner.request.options).is_some_and(|limits| limits.max_bytes_required)
    });
    let mut units: BTreeMap<String, Vec<Saved>> = BTreeMap::new();
    for one in saved.into_values() {
        units.entry(one.unit().to_owned()).or_default().push(one);
    }
    for (unit, members) in units {
        planner.add_unit(&unit, members);
    }
    for (name, why) in planner.overlaps() {
        planner.refuse(&name, why);
    }
    planner.choose_order();
    planner.resume_staged();
    planner.plan_gaps();
    planner.check_capacity();
    planner.check_consumer_limits();
    planner.check_kept_mirrors();
    planner.check_kept_sources();
    planner.check_forked_origins(&histories);
    planner.check_cycles();
    planner.check_lacking_partitions();
    planner.check_early_ends();
    planner.check_states();
    planner.check_removals();
    planner.note_standbys();
    planner.finish()
}

impl Plan {
    /// The names of what is replaced.
    pub(super) fn replaced(&self) -> BTreeSet<&str> {
        self.steps.values().filter(|step| step.replaces).map(|step| step.saved.unit()).collect()
    }
}

impl Step {
    pub(super) fn is_staged(&self) -> bool {
        self.standby != self.saved.config.name
    }
}

/// The reason for leaving a stream alone when another cannot be restored.
pub(super) fn unchanged_because_of(cause: &str) -> String {
    format!(
        "it is unchanged, because stream {cause} cannot be restored; to go on without that, name the others with --stream"
    )
}

/// Refuses to replace a stream that has yielded to another site. As an origin again, it would accept writes beside that site's.
pub(super) fn check_role(old: &Replication, options: &Options) -> Result<(), String> {
    if matches!(old.role, Role::Fenced | Role::Standby) && old.site != IMPORT_SITE && !options.promote {
        return Err(format!(
            "its origin is in site {} now; restore it there, or pass --promote if that site is gone",
            old.site
        ));
    }
    Ok(())
}

impl Planner<'_> {
    fn found(&self, saved: &Saved) -> Found {
        let Some(existing) = self.target.streams.get(&saved.config.name) else {
            return if self.target.named(saved.unit()).any(|other| is_other_shape(saved, other)) {
                Found::Other
            } else {
                Found::Nothing
            };
        };
        let Ok(state) = &existing.state else { return Found::Other };
        let is_import = state.role == Role::Standby && state.site == IMPORT_SITE;
        let Some(lineage) = &state.lineage else {
            return if is_import { Found::Unfinished } else { Found::Other };
        };
        let is_promoted = !matches!(state.role, Role::Standby | Role::Fenced);
        match histories::find_mark(lineage, saved, self.request.time) {
            Some((_, true)) if is_import => Found::Unfinished,
            Some((mark, _)) if is_promoted && !histories::is_cut_short(lineage, &mark) => Found::Restored,
            _ => Found::Other,
        }
    }

    /// Whether the cluster's stream of that name has, or will have, the history of the backup.
    fn goes_back(&self, saved: &Saved) -> bool {
        self.found(saved) != Found::Other || (self.request.options.overwrite && saved.is_selected)
    }

    /// Whether the standby of this name has a part of just these messages.
    fn is_resumable(&self, saved: &Saved, standby: &str) -> bool {
        let mark =
            self.target.lineage(standby).and_then(|own| histories::find_mark(own, saved, self.request.time));
        mark.is_some_and(|(mark, is_last)| {
            is_last && (mark.after_seq, mark.messages) == (saved.last_seq, saved.messages)
        })
    }

    /// Plans a stream with its partitions, or a single partition.
    fn add_unit(&mut self, unit: &str, members: Vec<Saved>) {
        let (target, options) = (self.target, self.request.options);
        let found: Vec<Found> = members.iter().map(|saved| self.found_for_step(saved)).collect();
        let unfinished = found.iter().filter(|found| **found == Found::Unfinished).count();
        let replaces = options.overwrite && target.named(unit).count() > unfinished;
        if members.iter().any(|saved| saved.is_part_of_whole) {
            let names = members.iter().map(|saved| saved.config.name.clone());
            self.plan.wholes.insert(unit.to_owned(), names.collect());
        }
        for (mut saved, found) in members.into_iter().zip(found) {
            let name = saved.config.name.clone();
            if found == Found::Restored && !replaces {
                self.plan.settled.insert(name, Ok(Outcome::AlreadyRestored));
                continue;
            }
            match self.admit(&mut saved, found, replaces) {
                Ok(()) => self.add_step(saved, replaces, found == Found::Unfinished && !replaces),
                Err(Obstacle::Unwanted(why)) if !replaces || !saved.is_part_of_whole => {
                    self.plan.settled.insert(name, Err(why));
                }
                Err(Obstacle::Unwanted(why) | Obstacle::Refused(why)) => self.refuse(&name, why),
            }
        }
    }

    /// An unfinished restore with another selection may have cut a mirror elsewhere.
    fn found_for_step(&self, saved: &Saved) -> Found {
        let name = &saved.config.name;
        match self.found(saved) {
            Found::Unfinished if self.target.lineage(name).is_some() && !self.is_resumable(saved, name) => {
                Found::Other
            }
            found => found,
        }
    }

    /// Checks one stream or partition, and gives a partition the configuration of the stream that it joins.
    fn admit(&self, saved: &mut Saved, found: Found, replaces: bool) -> Result<(), Obstacle> {
        let (target, options) = (self.target, self.request.options);
        if let Some(why) = &target.refusal {
            return Err(Obstacle::Refused(why.clone()));
        }
        if !(replaces && saved.is_part_of_whole) {
            self.join_partitions(saved)?;
        }
        let existing = target.streams.get(&saved.config.name);
        if found == Found::Other && !replaces {
            let is_import = existing.is_some_and(|one| one.config.standby_of() == Some(IMPORT_SITE));
            let what = if is_import { "as an unfinished restore or migration" } else { "already" };
            return Err(Obstacle::Unwanted(format!("it exists {what}; --overwrite replaces it")));
        }
        let site = &saved.cut.head.origin_site;
        if !site.is_empty() && !options.promote {
            return Err(Obstacle::Unwanted(format!(
                "it was a copy of a stream in site {site}; use `levee site protect` if that site is there, or else --promote"
            )));
        }
        let refuse = |why: String| Err(Obstacle::Refused(why));
        if let Some(damage) = &saved.damage {
            return refuse(format!("{damage}; {}", super::salvage::ADVICE));
        }
        if let Some(limits) = saved.needed.unmet_by(&saved.config) {
            return refuse(format!(
                "its stream would evict messages that a Kafka transaction had held back; first raise that stream's {limits}"
            ));
        }
        if let Some(Err(error)) =
            room::limits(target, saved, options).map(|limits| limits.check_stream(&saved.config))
        {
            return refuse(format!("its account does not allow it: {error}"));
        }
        if !replaces {
            return Ok(());
        }
        if existing.is_some_and(|one| !one.config.is_named(saved.unit())) {
            return refuse("a stream that is no partition has its name; delete that first".to_owned());
        }
        let mut unreadable = self.request.unreadable.keys();
        if let Some(name) =
            unreadable.find(|name| saved.is_part_of_whole && family_name(name) == saved.unit())
        {
            return refuse(format!("it is unchanged, because its partition {name} cannot be restored"));
        }
        for old in target.named(saved.unit()) {
            let state = old
                .state
                .as_ref()
                .map_err(|why| format!("{} does not respond, so delete it first: {why}", old.config.name));
            state.and_then(|state| check_role(state, options)).map_err(Obstacle::Refused)?;
        }
        Ok(())
    }

    /// A partition that is restored into an existing stream takes that stream's configuration.
    fn join_partitions(&self, saved: &mut Saved) -> Result<(), Obstacle> {
        let Some(own) = saved.config.partition() else { return Ok(()) };
        let live = self.target.named(own.stream).map(|one| &one.config).filter(|live| live.mirror.is_none());
        let Some(live) = whole_config(live) else { return Ok(()) };
        let (name, count) = (own.stream, live.partition_count());
        if count == 1 || own.index >= count {
            let what =
                if count > 1 { format!("with {count} partitions") } else { "without partitions".to_owned() };
            let why =
                format!("the stream {name} exists {what}; --overwrite replaces it, if all of it is selected");
            return Err(Obstacle::Unwanted(why));
        }
        saved.config = live.of_partition(own.index);
        saved.raised_for_held = None;
        saved.raised.clear();
        saved.changed.clear();
        Ok(())
    }

    fn add_step(&mut self, saved: Saved, replaces: bool, is_begun: bool) {
        let name = saved.config.name.clone();
        let old = self.target.named(saved.unit()).filter_map(|old| old.state.as_ref().ok());
        let is_lost = self.target.lineage(&name).is_none_or(|live| !histories::is_of(&saved.cut.head, live));
        let begun = self.target.lineage(&name).filter(|_| is_begun).cloned();
        let lineage = begun.unwrap_or_else(|| {
            histories::marked(
                &saved,
                self.request.time,
                old.map(|old| old.epoch).max().unwrap_or(0),
                is_lost.then_some(self.request.now),
            )
        });
        let reads_afar = saved.config.origins().any(|origin| !origin.is_near(&self.target.domain));
        let home = self.target.home_for(&name, &lineage).filter(|_| reads_afar);
        let predecessor = self.target.named(saved.unit()).next().map(|old| old.config.name.clone());
        self.plan.steps.insert(
            name.clone(),
            Step { saved, lineage, home, replaces, predecessor, standby: name, is_begun, gap_end: None },
        );
    }

    fn refuse(&mut self, name: &str, why: String) {
        self.plan.steps.remove(name);
        self.plan.settled.insert(name.to_owned(), Err(why));
        self.plan.absent.insert(name.to_owned());
    }

    /// The steps whose subjects another stream has. Their promotion would fail, after the deletion of what they replace.
    fn overlaps(&self) -> Vec<(String, String)> {
        let (replaced, mut taken) = (self.plan.replaced(), Trie::<&StreamConfig>::new());
        let stays = |old: &&StreamConfig| {
            !replaced.contains(old.name.as_str()) && !replaced.contains(old.whole_name())
        };
        for old in self.target.streams.values().map(|old| &old.config).filter(stays) {
            old.subjects.iter().for_each(|subject| taken.insert(subject.as_bytes(), old));
        }
        // A point in time may have a stream that was deleted by then, and the one that took its subjects.
        let mut newest_first: Vec<&Step> = self.plan.steps.values().collect();
        newest_first.sort_by_key(|step| std::cmp::Reverse(step.lineage.born));
        let mut refusals = Vec::new();
        for config in newest_first.into_iter().map(|step| &step.saved.config) {
            let mut holder = "";
            let is_other = |other: &&StreamConfig| other.whole_name() != config.whole_name();
            let subjects = config.subjects.iter().map(String::as_bytes);
            if taken.has_collision_with(subjects, |other| {
                holder = other.whole_name();
                is_other(other)
            }) {
                refusals.push((
                    config.name.clone(),
                    format!("its subjects overlap with those of stream {holder}"),
                ));
            } else {
                config.subjects.iter().for_each(|subject| taken.insert(subject.as_bytes(), config));
            }
        }
        refusals
    }

    /// Decides whether the replacements are staged, deleted first, or called off.
    fn choose_order(&mut self) {
        let room = room::of(self.target, &self.plan, self.request.options);
        let cause = self.plan.absent.first().map(|cause| unchanged_because_of(cause));
        let replacing = self.plan.steps.iter().filter(|(_, step)| step.replaces);
        let replacing: Vec<String> = replacing.map(|(name, _)| name.clone()).collect();
        let obstacle = match (cause, room) {
            (_, Room::None(limit)) if replacing.is_empty() => {
                self.plan
                    .notices
                    .push((String::new(), format!("its {limit} is too low for all these streams")));
                return;
            }
            _ if replacing.is_empty() => return,
            (Some(why), _) => return replacing.iter().for_each(|name| self.refuse(name, why.clone())),
            (None, Room::None(limit)) => {
                let why = format!(
                    "it is unchanged, because the account's {limit} is too low for the restored streams"
                );
                return replacing.iter().for_each(|name| self.refuse(name, why.clone()));
            }
            (None, Room::WithoutReplaced(limit)) => {
                Some(format!("its {limit} leaves no room for the old and the new streams at once"))
            }
            (None, Room::ForBoth) => replacing.iter().find_map(|name| {
                let staged = staged_name(name);
                let is_taken =
                    |name: &str| self.target.named(name).any(|one| one.config.staged_for().is_none());
                (StreamName::parse(&staged).is_err() || is_taken(&staged) || is_taken(family_name(&staged)))
                    .then(|| format!("the name {staged} is taken or too long"))
            }),
        };
        self.plan.deletes_first = obstacle.is_some() || self.request.options.delete_first;
        if let Some(obstacle) = obstacle.filter(|_| !self.request.options.delete_first) {
            let question = format!(
                "{obstacle}, so the old streams are deleted first; if the restore then fails, they are lost"
            );
            self.plan.questions.push((String::new(), question));
        }
    }

    /// Stages the replacements, in the standbys of an earlier run where those fit.
    fn resume_staged(&mut self) {
        let (target, mut steps) = (self.target, std::mem::take(&mut self.plan.steps));
        for (name, step) in steps.iter_mut().filter(|(_, step)| step.replaces && !self.plan.deletes_first) {
            step.standby = staged_name(name);
            let replicas = self.request.options.replicas.unwrap_or(step.saved.config.num_replicas);
            let fits = target.streams.get(&step.standby).is_some_and(|begun| {
                (begun.config.num_replicas, begun.config.partition_count())
                    == (replicas, step.saved.config.partition_count())
            });
            step.is_begun = fits && self.is_resumable(&step.saved, &step.standby);
            if let Some(lineage) = target.lineage(&step.standby).filter(|_| step.is_begun) {
                step.lineage = lineage.clone();
            }
        }
        let units: BTreeSet<&str> = steps.values().map(|step| step.saved.unit()).collect();
        for (name, staged) in &target.streams {
            let Some(aim) = staged.config.staged_for() else { continue };
            let is_in_the_way = units.contains(aim)
                || units.contains(family_name(aim))
                || units.iter().any(|unit| family_name(unit) == aim);
            if is_in_the_way && steps.get(aim).is_none_or(|step| !(step.is_staged() && step.is_begun)) {
                self.plan.leftovers.push(name.clone());
            }
        }
        self.plan.steps = steps;
    }

    /// The streams of a backup were accepted together. But a stream that stays may close a cycle, which the server refuses at the
    /// promotion unless its filters keep the messages from going round.
    fn check_cycles(&mut self) {
        let (Target { streams, domain, .. }, Plan { steps, questions, .. }) = (self.target, &mut self.plan);
        for name in steps.iter().filter(|(_, step)| step.replaces).map(|(name, _)| name.as_str()) {
            let (mut ahead, mut seen) = (vec![(name, None)], BTreeSet::new());
            while let Some((stream, kept)) = ahead.pop() {
                if let Some(kept) = kept.filter(|_| stream == name) {
                    let text = format!(
                        "it reads its own messages through stream {kept}; if the server refuses that cycle, it is unusable \
                         until you change {kept} and run this again"
                    );
                    questions.push((name.to_owned(), text));
                    break;
                }
                let (config, kept) = match (steps.get(stream), streams.get(stream)) {
                    (Some(step), _) => (&step.saved.config, kept),
                    (None, Some(old)) => (&old.config, kept.or(Some(stream))),
                    (None, None) => continue,
                };
                let origins =
                    config.near_origins(domain).filter(|origin| seen.insert((*origin, kept.is_some())));
                ahead.extend(origins.map(|origin| (origin, kept)));
            }
        }
    }

    /// A standby does not follow its origin across a restore.
    fn note_standbys(&mut self) {
        let (target, mut notices) = (self.target, BTreeSet::new());
        for old in self.plan.replaced().into_iter().flat_map(|unit| target.named(unit)) {
            let name = old.config.whole_name();
            for standby in old.state.iter().flat_map(|state| &state.standbys) {
                let text = format!(
                    "its standby in site {} stops; afterwards, run there: levee site rejoin --stream {name}",
                    standby.site
                );
                notices.insert((name.to_owned(), text));
            }
        }
        self.plan.notices.extend(notices);
    }

    fn finish(self) -> Plan {
        let (Self { mut plan, request, .. }, mut notices) = (self, Vec::new());
        for (name, Step { saved, .. }) in &plan.steps {
            let mut note = |text: String| notices.push((name.clone(), text));
            if request.options.until.is_some() && !saved.backups.is_base {
                note(format!(
                    "no backup has an earlier state of it, so its consumers and settings are those of backup {}, and it lacks \
                     what was removed before that",
                    saved.backups.id
                ));
            }
            let (sequences, lacking) =
                if saved.backups.is_base { saved.sequences_after_base() } else { (0, 0) };
            // A mirror has the gaps of its origin, which its own lineage does not show.
            if lacking >= gap::WIDTH_MIN {
                note(format!(
                    "it has passed a gap since backup {}, and lacks any later messages that were removed before the next",
                    saved.backups.id
                ));
            } else if lacking > 0 {
                note(format!(
                    "no backup has {lacking} of the {sequences} messages that follow backup {}, because they were removed \
                     before the next; some may be from after that time",
                    saved.backups.id
                ));
            }
            if saved.erased > 0 {
                note(format!("{}: {}", super::erased::NOTICE, saved.erased));
            }
            if let Some(Err(prefix)) = saved.bucket {
                note(format!(
                    "clients cannot open the copy as a bucket, because its name does not begin with {prefix}"
                ));
            }
            if let Some(site) = saved.config.sync_site() {
                note(format!(
                    "zero-loss mode is off until `levee site rejoin` has linked it with site {site} again"
                ));
            }
        }
        notices.extend(transaction_notices(&plan, request.options.until.is_some()));
        // What was said of a mirror holds only if it is restored.
        plan.notices.retain(|(name, _)| !plan.settled.contains_key(name));
        plan.notices.extend(notices);
        plan.settled.extend(request.unreadable.into_iter().map(|(name, why)| (name, Err(why))));
        plan
    }
}

/// Which Kafka transactions the restore can tear.
fn transaction_notices(plan: &Plan, is_point_in_time: bool) -> Vec<(String, String)> {
    let mut notices = Vec::new();
    for (name, step) in &plan.steps {
        let summary = step.saved.cut.head.transactions.as_ref().filter(|_| !is_point_in_time);
        notices.extend(summary.map(|summary| (name.clone(), summary.to_string())));
        // A standby that was catching up has more of them than its open transactions.
        let count = step.saved.uncommitted().count();
        if count > summary.map_or(0, |summary| summary.records) {
            let text = format!("it lacks the messages that no backup shows as committed: {count}");
            notices.push((name.clone(), text));
        }
    }
    let text = if is_point_in_time {
        "a Kafka transaction that was open at that time is torn: its earlier records are restored if a backup shows its commit. \
         The groups' offsets may be of another moment"
    } else if plan.steps.values().any(|step| !step.saved.cut.head.origin_site.is_empty()) {
        "its standbys lagged by different times, so a recent Kafka transaction may be in only some of its partitions, with or \
         without its offsets"
    } else {
        "its streams were saved one after another, so a Kafka transaction that was committed meanwhile may be in only some of \
         its partitions, with or without its offsets"
    };
    if !notices.is_empty() || plan.steps.values().any(|step| step.saved.cut.head.transactions.is_some()) {
        notices.push((String::new(), text.to_owned()));
    }
    notices
}

/// Whether the cluster has the stream with partitions and the backup without, or the reverse.
fn is_other_shape(saved: &Saved, other: &Existing) -> bool {
    saved.config.partition().is_some() != other.config.partition().is_some()
}
