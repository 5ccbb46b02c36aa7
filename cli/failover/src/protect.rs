//! Which streams of another site get standbys, in one account.

use std::collections::{BTreeMap, BTreeSet};

use levee_protocol::api::site::{OriginLoss, Replication, Role};

use crate::copies::{is_other_stream, is_same_stream, is_standby_of, outranks};
use crate::{LeftOut, LeftOutKind, Selection, SiteView};

/// The standbys to create.
#[derive(Debug)]
pub struct Plan<'a> {
    /// The selected streams, with each partition by itself.
    pub selected: BTreeSet<&'a str>,
    /// Those that only the other site has.
    pub missing: Vec<&'a str>,
    /// The others. The unchanged ones have a standby already.
    pub left_out: Vec<LeftOut>,
}

impl<'a> Plan<'a> {
    /// Plans standbys in `here` for the selected streams of `there`. `replaced` has the streams of `here` that give way to a
    /// standby, or why they do not.
    #[must_use]
    pub fn new(
        here: &SiteView,
        there: &'a SiteView,
        selection: Selection<'a>,
        replaced: &BTreeMap<String, Result<(), String>>,
    ) -> Self {
        let (from, selected) = (there.name(), selection.among(there.streams.values(), &[there]));
        let (mut missing, mut left_out) = (Vec::new(), Vec::new());
        for &name in &selected {
            let failed = |reason: &str| LeftOut::new(name, LeftOutKind::Failed, reason);
            match (there.streams.get(name), replaced.get(name), here.streams.get(name)) {
                (None, _, _) => left_out.push(failed(&format!("{from} has no such stream"))),
                (Some(_), Some(Err(conflict)), _) => left_out.push(failed(conflict)),
                (Some(origin), None, Some(local)) => left_out.push(existing(local, origin, from, selection)),
                (Some(_), Some(Ok(())), _) | (Some(_), None, None) => missing.push(name),
            }
        }
        Self { selected, missing, left_out }
    }
}

/// The result for a stream whose name is taken here.
fn existing(local: &Replication, origin: &Replication, from: &str, selection: Selection<'_>) -> LeftOut {
    let (name, follows) = (&local.stream, is_standby_of(local, from));
    let failed = |reason: &str| LeftOut::new(name, LeftOutKind::Failed, reason);
    if origin.role == Role::Standby {
        LeftOut::not_applicable(name, selection, format!("it is a standby in {from}"))
    } else if follows && is_other_stream(local, origin) {
        failed(&format!(
            "{}; delete the standby to protect the new stream",
            OriginLoss::Recreated.describe(from)
        ))
    } else if follows {
        LeftOut::new(name, LeftOutKind::Unchanged, format!("standby of {from}"))
    } else if !is_same_stream(local, origin) {
        failed("this site has a different stream of that name")
    } else if outranks(local, origin) {
        LeftOut::not_applicable(name, selection, "it was promoted here".to_owned())
    } else {
        failed("it already exists here; run `levee site rejoin`")
    }
}
