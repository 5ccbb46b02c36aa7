//! A mirror has its origin's sequences, so it cannot follow an origin that uses them again. No message is dropped for that.
//!
//! | the mirror in the backup | is restored |
//! |---|---|
//! | is not ahead of its origin | whole |
//! | is ahead, because its cut was later | up to the origin's end, with the rest in a stream beside it |
//! | is ahead and has keys, which that would remove | whole, and stops |
//! | is of another history, or its origin is not restored | whole |

use std::collections::BTreeMap;

use levee_protocol::api::{RetentionPolicy, StreamConfig};
use levee_protocol::feed::{Lineage, Runs};
use levee_protocol::graph::depths;
use levee_protocol::history::Verdict;
use levee_protocol::ids::StreamName;

use super::{Found, Planner, room};
use crate::flow::has_keys;
use crate::format;
use crate::restore::saved::{REST_INFIX, Saved};
use crate::restore::target::Existing;

const REMEDY: &str = "to get them, copy this mirror with --as, delete it, and create it anew";

impl Planner<'_> {
    /// Cuts the selected mirrors back as far as their origins need it, and adds the streams that keep what is cut off.
    pub(super) fn align_mirrors(&mut self, saved: &mut BTreeMap<String, Saved>) {
        let domain = self.target.domain.as_str();
        let selected = saved.iter().filter(|(_, one)| one.is_selected);
        let pairs: Vec<_> =
            selected.filter_map(|(name, one)| Some((one.mirrored(domain)?, name.as_str()))).collect();
        let depths = depths(pairs.iter().copied());
        let mut upstream_first: Vec<_> = pairs
            .iter()
            .map(|(origin, name)| (depths.get(name).copied(), (*origin).to_owned(), (*name).to_owned()))
            .collect();
        upstream_first.sort();
        for (_, origin, name) in upstream_first {
            let end = match self.end_of(&saved[&name], &origin, saved) {
                Ok(end) => end,
                Err(why) => {
                    let text = format!(
                        "it is restored whole, but will miss messages of {origin}, because {why}; {REMEDY}"
                    );
                    self.plan.notices.push((name, text));
                    continue;
                }
            };
            let Some(mirror) = saved.get_mut(&name).filter(|mirror| end.seq < mirror.last_seq) else {
                continue;
            };
            mirror.restrict(0, end.seq);
            let is_restored = self.goes_back(mirror)
                && (mirror.cut.head.origin_site.is_empty() || self.request.options.promote);
            if let Some(rest) = end.rest.filter(|_| is_restored) {
                let text = format!(
                    "it was ahead of {origin}, so its messages after sequence {} go into the stream {}",
                    end.seq, rest.config.name
                );
                self.plan.notices.push((name, text));
                saved.insert(rest.config.name.clone(), *rest);
            }
        }
    }

    /// Where a mirror ends. An error says why it cannot follow its origin, wherever it ends.
    fn end_of(
        &self,
        mirror: &Saved,
        origin: &str,
        saved: &BTreeMap<String, Saved>,
    ) -> Result<End, &'static str> {
        let whole = End { seq: mirror.last_seq, rest: None };
        let is_restored = |origin: &&Saved| {
            self.goes_back(origin) && (origin.is_selected || self.found(origin) != Found::Nothing)
        };
        let Some(origin) = saved.get(origin).filter(is_restored).filter(|origin| origin.damage.is_none())
        else {
            // The origin that is there, or else the one that a later run would restore.
            let live =
                self.target.state(origin).and_then(|state| Some((state.lineage.as_ref()?, state.last_seq)));
            let later = saved.get(origin).map(|origin| (&origin.cut.head.lineage, origin.last_seq));
            let Some((lineage, last_seq)) = live.or(later) else { return Ok(whole) };
            check_history(mirror, lineage, last_seq)?;
            return if mirror.last_seq > last_seq { Err("it is ahead of that") } else { Ok(whole) };
        };
        check_history(mirror, &origin.cut.head.lineage, origin.last_seq)?;
        let own_only = difference(&mirror.live, &origin.live);
        if own_only.iter().any(|(_, last)| last > origin.last_seq) {
            let rest = self.rest_of(mirror, origin.last_seq, saved).filter(|_| !has_keys(&mirror.config));
            return Ok(End {
                seq: origin.last_seq,
                rest: Some(Box::new(rest.ok_or("it is ahead of that")?)),
            });
        }
        // For a point in time, it copies again what it had removed by the later backup, if the origin has all that follows.
        let kept = own_only.iter().last().map_or(0, |(_, last)| last).max(mirror.cut.head.last_seq);
        let lacking = format::within(&difference(&origin.live, &mirror.live), kept + 1, mirror.last_seq);
        let gap = lacking.iter().next().map_or(u64::MAX, |(first, _)| first - 1);
        Ok(End { seq: gap.min(origin.last_seq), rest: None })
    }

    /// A stream with the mirror's messages after a sequence. `None` if its name is not free.
    fn rest_of(&self, mirror: &Saved, after: u64, saved: &BTreeMap<String, Saved>) -> Option<Saved> {
        let (name, mut rest) = (format!("{}{REST_INFIX}{after}", mirror.config.name), mirror.clone());
        rest.restrict(after + 1, u64::MAX);
        rest.make_copy(&name, None, self.request.time);
        rest.config = StreamConfig { retention: RetentionPolicy::Limits, first_seq: 0, ..rest.config };
        if room::limits(self.target, &rest, self.request.options)
            .is_none_or(|limits| !limits.max_bytes_required)
        {
            rest.config.max_bytes = -1;
        }
        (rest.cut.consumers, rest.cut.removed_ids, rest.is_part_of_whole) = (Vec::new(), Vec::new(), false);
        rest.cut.dead_letters.clear();
        let is_other =
            |one: &Existing| one.config.restoring_from().is_none() && self.found(&rest) == Found::Other;
        let is_taken = saved.contains_key(&name) || self.target.named(&name).any(is_other);
        (!is_taken && StreamName::parse(&name).is_ok()).then_some(rest)
    }

    /// Asks before the restore stops a mirror that it leaves as it is, or makes that differ from its origin.
    pub(super) fn check_kept_mirrors(&mut self) {
        let target = self.target;
        for (name, mirror) in target.streams.iter().filter(|(name, _)| !self.plan.steps.contains_key(*name)) {
            let origin = mirror.config.mirror.as_ref().filter(|origin| origin.is_near(&target.domain));
            let Some((origin, step)) = origin.and_then(|origin| self.plan.steps.get_key_value(&origin.name))
            else {
                continue;
            };
            let state = match &mirror.state {
                Ok(state) => state,
                Err(why) => {
                    let text = format!("its mirror {name} is not checked, and may miss new messages: {why}");
                    self.plan.notices.push((origin.clone(), text));
                    continue;
                }
            };
            let live = target.lineage(origin);
            let history = state.mirrored.as_deref().cloned();
            let position = history
                .unwrap_or_else(|| live.unwrap_or(&step.saved.cut.head.lineage).history())
                .at(state.last_seq);
            let follows =
                |lineage: &Lineage| state.last_seq == 0 || lineage.locate(&position) == Verdict::Valid;
            if live.is_none_or(follows) && !follows(&step.lineage) {
                let fate = match step.gap_end {
                    Some(_) => "also those that the restore discards",
                    None => "but will miss new ones",
                };
                let text = format!(
                    "its mirror {name} is at sequence {}, which the backup does not reach; it keeps its messages, {fate}",
                    state.last_seq
                );
                self.plan.questions.push((origin.clone(), text));
            }
        }
    }
}

/// Where a mirror ends.
struct End {
    seq: u64,
    /// The stream that keeps the messages after it, if the origin lacks them.
    rest: Option<Box<Saved>>,
}

/// Fails if the mirror has messages of another stream or history than this one, which ends at `last_seq`.
fn check_history(mirror: &Saved, origin: &Lineage, last_seq: u64) -> Result<(), &'static str> {
    let head = &mirror.cut.head;
    let seq = head.last_seq.min(mirror.last_seq);
    let verdict = match head.sources.iter().find(|one| one.key.is_empty()).and_then(|one| one.history.clone())
    {
        _ if seq == 0 => Verdict::Valid,
        Some(history) => origin.locate(&history.at(seq)),
        // Below feature level 4 a backup has no history. Messages that are older than the origin are of another one.
        None if seq > last_seq && mirror.segments().last().is_some_and(|last| last.newest < origin.born) => {
            Verdict::Unrelated
        }
        None => Verdict::Valid,
    };
    match verdict {
        Verdict::Valid => Ok(()),
        Verdict::GoBack { .. } => Err("that has gone back, and used its sequences again"),
        Verdict::Unrelated => Err("that was deleted and created again"),
    }
}

/// The sequences of `runs` that are not in `others`.
fn difference(runs: &Runs, others: &Runs) -> Runs {
    let (mut left, mut others) = (Vec::new(), others.iter().peekable());
    for (mut first, last) in runs.iter() {
        while let Some(&(from, to)) = others.peek().filter(|(from, _)| *from <= last) {
            left.push((first, from.saturating_sub(1)));
            first = first.max(to + 1);
            if to > last {
                break;
            }
            others.next();
        }
        left.push((first, last));
    }
    left.into_iter().collect()
}
