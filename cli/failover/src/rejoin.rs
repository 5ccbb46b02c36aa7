//! Which streams become standbys of the site that took over, in one account.

use std::collections::BTreeSet;

use levee_protocol::api::site::{Replication, Role};

use crate::copies::{NAME_CLASH, has_moved, is_name_clash, is_same_stream, is_standby_of, outranks};
use crate::promote::follows;
use crate::view::expand;
use crate::{LeftOut, LeftOutKind, Selection, SiteView};

/// The steps of a rejoin. They need no order.
#[derive(Debug)]
pub struct Plan<'a> {
    /// The selected streams, with each partition by itself.
    pub selected: BTreeSet<&'a str>,
    /// The streams to name in requests.
    pub steps: Vec<(&'a str, Step)>,
    /// The selected streams that no step covers.
    pub left_out: Vec<LeftOut>,
}

/// What to do for a stream.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Step {
    /// `REJOIN` here.
    Rejoin,
    /// Create a standby, because only the other site has the stream.
    Protect,
}

#[derive(Clone, Debug, Eq, PartialEq)]
enum Work {
    Do(Step),
    NotApplicable(String),
    Impossible(String),
}

impl<'a> Plan<'a> {
    /// Plans to make the selected streams of `here` follow their origins in `there`.
    #[must_use]
    pub fn new(here: &'a SiteView, there: &'a SiteView, selection: Selection<'a>) -> Self {
        Self::replacing(here, there, selection, &BTreeSet::new())
    }

    /// The same, but the [`namesakes`] rejoin too. The caller fences each of them first, or the server refuses it.
    #[must_use]
    pub fn replacing(
        here: &'a SiteView,
        there: &'a SiteView,
        selection: Selection<'a>,
        namesakes: &BTreeSet<&str>,
    ) -> Self {
        let from = there.name();
        let has_taken_over = there.streams.values().any(|remote| {
            let local = here.streams.get(&remote.stream);
            remote.role == Role::Origin
                && local.is_some_and(|local| follows(local, from) && is_same_stream(local, remote))
        });
        let fenced =
            here.streams.values().filter(|stream| stream.role == Role::Fenced && stream.site == from);
        let origins = there.streams.values().filter(|stream| stream.role != Role::Standby);
        let selected = selection.among(fenced.chain(origins), &[here, there]);
        let work_of = |name: &str| match partitioning_clash(name, here, there) {
            Some(reason) => Work::Impossible(reason),
            None if namesakes.contains(name) => Work::Do(Step::Rejoin),
            // Promoting it here would part it from the streams that have moved.
            None if has_taken_over && awaits_promotion(name, here, there) => Work::Impossible(format!(
                "neither site accepts writes; run `levee site switchover` in {from} first"
            )),
            None => work(here.streams.get(name), there.streams.get(name), here.name(), from),
        };
        // If one partition rejoins, the server decides about all, including those that only one site has.
        let rejoining = selected.iter().filter(|name| work_of(name) == Work::Do(Step::Rejoin));
        let wholes: BTreeSet<&str> = rejoining.filter_map(|name| here.partition_of(name)).collect();
        let covered = expand(wholes.iter().copied(), &[here, there]);
        let mut steps: Vec<_> = wholes.into_iter().map(|whole| (whole, Step::Rejoin)).collect();
        let mut left_out = Vec::new();
        for &name in selected.difference(&covered) {
            // The stream without partitions reports the clash.
            let whole = here.partition_of(name).or_else(|| there.partition_of(name));
            if whole.is_some_and(|whole| selected.contains(whole))
                && partitioning_clash(name, here, there).is_some()
            {
                continue;
            }
            match work_of(name) {
                Work::Do(step) => steps.push((name, step)),
                Work::NotApplicable(reason) => {
                    left_out.push(LeftOut::not_applicable(name, selection, reason))
                }
                Work::Impossible(reason) => left_out.push(LeftOut::new(name, LeftOutKind::Failed, reason)),
            }
        }
        Self { selected, steps, left_out }
    }
}

/// The origins of `here` that only have the name of a stream which `there` has taken over. Applications declare those in a site
/// that returns empty.
#[must_use]
pub fn namesakes<'a>(here: &'a SiteView, there: &SiteView) -> BTreeSet<&'a str> {
    let is_namesake = |local: &&Replication| {
        let remote = there.streams.get(&local.stream);
        local.role == Role::Origin
            && !has_moved(local)
            && remote.is_some_and(|remote| has_moved(remote) && is_name_clash(local, remote))
    };
    here.streams.values().filter(is_namesake).map(|local| local.stream.as_str()).collect()
}

/// Whether a switchover has fenced the stream in `here`, and has yet to promote it in `there`.
fn awaits_promotion(name: &str, here: &SiteView, there: &SiteView) -> bool {
    here.streams.get(name).zip(there.streams.get(name)).is_some_and(|(local, remote)| {
        local.role == Role::Fenced
            && local.site == there.name()
            && is_standby_of(remote, here.name())
            && is_same_stream(local, remote)
    })
}

/// Why a stream cannot rejoin, if it has partitions in only one of the sites.
fn partitioning_clash(name: &str, here: &SiteView, there: &SiteView) -> Option<String> {
    let whole = here.partition_of(name).or_else(|| there.partition_of(name)).unwrap_or(name);
    let (plain, split) = [(here, there), (there, here)].into_iter().find(|(plain, split)| {
        plain.streams.contains_key(whole) && split.partitions(whole).next().is_some()
    })?;
    Some(format!(
        "it has partitions in {} and none in {}; save what you need of it and delete it here, then rejoin again",
        split.name(),
        plain.name()
    ))
}

fn work(local: Option<&Replication>, remote: Option<&Replication>, here: &str, from: &str) -> Work {
    let Some(remote) = remote else {
        let advice = if local.is_some() {
            "; save what you need of it and delete it here too, or keep it with `levee site promote`"
        } else {
            ""
        };
        return Work::Impossible(format!("{from} has no such stream{advice}"));
    };
    match (local, remote.role) {
        (Some(local), Role::Standby | Role::Fenced) if local.may_yield_to(from) && remote.site == here => {
            // Only a start from an older disk or an interrupted switchover leaves no writer.
            let is_later =
                outranks(local, remote) || (!outranks(remote, local) && local.last_seq >= remote.last_seq);
            let site = if is_later { here } else { from };
            Work::Impossible(format!("neither site accepts writes; run `levee site promote` in {site} first"))
        }
        (_, Role::Standby) => Work::Impossible(format!("it has not been promoted in {from}")),
        (_, Role::Fenced) => Work::NotApplicable(format!("{from} has handed it over to {}", remote.site)),
        (None, _) => Work::Do(Step::Protect),
        (Some(local), _) if local.may_yield_to(from) => Work::Do(Step::Rejoin),
        // The server decides about a stream whose leader did not report.
        (Some(local), _) if !local.error.is_empty() || !remote.error.is_empty() => Work::Do(Step::Rejoin),
        (Some(local), _) if !is_same_stream(local, remote) => {
            let was_promoted = remote.lineage.as_ref().is_some_and(|lineage| lineage.promoted_epoch() > 1);
            if local.is_restored && was_promoted {
                return Work::Do(Step::Rejoin);
            }
            if is_name_clash(local, remote) {
                return Work::Impossible(NAME_CLASH.to_owned());
            }
            Work::NotApplicable("this site has a different stream of that name".to_owned())
        }
        (Some(local), _) if outranks(local, remote) => {
            Work::Impossible(format!("this site has the later epoch; rejoin {from} instead"))
        }
        (Some(_), _) => Work::Do(Step::Rejoin),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::copies::stream;

    #[test]
    fn without_a_writer_the_later_copy_is_to_be_promoted() {
        for (epoch, advice) in [(1, "promote` in west"), (3, "promote` in east")] {
            let (local, remote) =
                (stream(Role::Standby, "west", epoch, "a"), stream(Role::Standby, "east", 2, "a"));
            let found = work(Some(&local), Some(&remote), "east", "west");
            assert!(matches!(&found, Work::Impossible(why) if why.contains(advice)), "{found:?}");
        }
    }

    #[test]
    fn only_an_older_copy_of_the_promoted_stream_rejoins() {
        let promoted = stream(Role::Origin, "", 2, "a");
        let work_of = |local: Replication| work(Some(&local), Some(&promoted), "east", "west");

        assert_eq!(work_of(stream(Role::Fenced, "west", 1, "a")), Work::Do(Step::Rejoin));
        assert_eq!(work_of(stream(Role::Origin, "", 1, "a")), Work::Do(Step::Rejoin));
        assert_eq!(work_of(stream(Role::Standby, "north", 1, "a")), Work::Do(Step::Rejoin));
        assert_eq!(work_of(stream(Role::Standby, "west", 2, "a")), Work::Do(Step::Rejoin));
        assert_eq!(work(None, Some(&promoted), "east", "west"), Work::Do(Step::Protect));
        assert!(matches!(work_of(stream(Role::Origin, "", 1, "b")), Work::Impossible(_)));
        assert!(matches!(work_of(stream(Role::Mirror, "west", 1, "b")), Work::NotApplicable(_)));
        assert!(matches!(work_of(stream(Role::Origin, "", 3, "a")), Work::Impossible(_)));
    }
}
