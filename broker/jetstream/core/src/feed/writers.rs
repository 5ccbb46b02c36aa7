//! Which of two sites may write to a name. Both decide from the same two reports, and so agree
//! (broker/design/sites.md).

use levee_protocol::api::site::{Replication, Role};
use serde::{Deserialize, Serialize};

use crate::meta::protected::ProtectedName;

/// What a site has under a name. Field names are sent between sites.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub struct Holding {
    /// The stream that has the name.
    pub current: Option<ProtectedName>,
    /// The record of one that was deleted, or is being restored.
    pub former: Option<ProtectedName>,
    /// The current stream is an ordinary mirror.
    pub is_mirror: bool,
    /// It was restored from an archive, which gives it another identity than the archived stream.
    pub is_from_archive: bool,
}

/// What follows for a stream that accepts writes.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Standing {
    /// The other site has no writer that concerns it.
    Alone,
    /// The other site's stream must be fenced.
    Wins,
    /// It must be fenced, by a stream that has reached this epoch.
    Yields(u64),
    /// Both accept writes, and only the operator can choose.
    Rivals,
}

impl Holding {
    /// From the state of the stream, and the record of its name.
    #[must_use]
    pub fn new(state: &Replication, recorded: Option<&ProtectedName>) -> Self {
        let current = ProtectedName::of(state, recorded);
        let is_former =
            |record: &&ProtectedName| current.as_ref().is_none_or(|own| own.identity != record.identity);
        let former = recorded.filter(is_former).cloned();
        Self { current, former, is_mirror: state.role == Role::Mirror, is_from_archive: state.is_restored }
    }

    /// The current stream, if it accepts writes.
    #[must_use]
    pub fn writer(&self) -> Option<&ProtectedName> {
        self.current.as_ref().filter(|current| current.tenure.is_some())
    }

    /// Whether the name has had a standby or its origin in any other site.
    #[must_use]
    pub fn is_protected(&self) -> bool {
        self.records().any(|record| !record.peers.is_empty())
    }

    /// Compares this site, which is called `here`, with another.
    #[must_use]
    pub fn standing(&self, here: &str, other: &Self, there: &str) -> Standing {
        let names = |holding: &Self, site: &str| holding.records().any(|record| record.peers.contains(site));
        let are_peers = names(self, there) || names(other, here);
        // Two standbys of a third site are no peers, but both may have been promoted.
        let is_concerned = are_peers || (self.is_protected() && other.is_protected());
        let Some(own) = self.writer().filter(|_| is_concerned) else { return Standing::Alone };
        let theirs = match (self.supersedes(other), other.supersedes(self), other.writer()) {
            (Some(_), Some(_), _) => return Standing::Rivals,
            (Some(_), None, _) => return Standing::Wins,
            (None, Some(epoch), _) => return Standing::Yields(epoch),
            (None, None, None) => return Standing::Alone,
            (None, None, Some(theirs)) => theirs,
        };
        if own.identity == theirs.identity {
            return Standing::Rivals;
        }
        if !are_peers || self.is_mirror || other.is_mirror {
            return Standing::Alone;
        }
        // Two different streams under a protected name have the same clients.
        match (self.has_taken_over(other), other.has_taken_over(self)) {
            (true, false) if other.is_from_archive => Standing::Wins,
            (false, true) if self.is_from_archive => Standing::Yields(theirs.epoch),
            _ => Standing::Rivals,
        }
    }

    fn records(&self) -> impl Iterator<Item = &ProtectedName> {
        self.current.iter().chain(&self.former)
    }

    /// The records that count against another site. That of a deleted stream counts only until the other site has seen its
    /// promotion, because a writer that appears there afterwards is the operator's choice.
    fn tenures<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = &'a ProtectedName> {
        let is_unseen = move |former: &&ProtectedName| {
            !other
                .records()
                .any(|known| known.identity == former.identity && Some(known.seen) >= former.tenure)
        };
        self.current.iter().chain(self.former.iter().filter(is_unseen))
    }

    /// The epoch here, if this site has a later tenure of the stream that the other writes to.
    fn supersedes(&self, other: &Self) -> Option<u64> {
        let theirs = other.writer()?;
        let later =
            self.tenures(other).find(|own| own.identity == theirs.identity && own.tenure > theirs.tenure);
        later.map(|own| own.epoch)
    }

    fn has_taken_over(&self, other: &Self) -> bool {
        // A restore over a standby takes the stream over without a promotion.
        let was_theirs = |(own, former): (&ProtectedName, &ProtectedName)| {
            own.identity == former.identity && former.tenure.is_some()
        };
        self.tenures(other).any(ProtectedName::has_taken_over)
            || self.writer().zip(other.former.as_ref()).is_some_and(was_theirs)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::meta::protected::Tenure;

    /// A writer whose last promotion began this epoch, or 0.
    fn writer(identity: &str, epoch: u64) -> ProtectedName {
        let (seen, peers) = (Tenure { epoch, at: 0 }, ["east", "west"].map(str::to_owned).into());
        ProtectedName {
            identity: identity.to_owned(),
            epoch,
            tenure: Some(seen),
            seen,
            peers,
            ..ProtectedName::default()
        }
    }

    fn has(current: ProtectedName) -> Holding {
        Holding { current: Some(current), ..Holding::default() }
    }

    #[test]
    fn both_sites_reach_the_same_decision() {
        use Standing::{Alone, Rivals, Wins, Yields};
        let (old, promoted) = (has(writer("a", 0)), has(writer("a", 2)));
        let new = |identity| has(ProtectedName { peers: [].into(), ..writer(identity, 0) });
        let deleted = Holding { former: Some(writer("a", 2)), ..Holding::default() };
        let recreated = Holding { former: Some(writer("a", 2)), ..new("b") };
        let created_over_standby =
            Holding { former: Some(ProtectedName { tenure: None, ..writer("a", 0) }), ..new("b") };
        let restored_over_standby = has(ProtectedName { seen: Tenure { epoch: 2, at: 0 }, ..writer("a", 0) });

        for (east, west, expected) in [
            (&old, &promoted, [Yields(2), Wins]),
            (&new("a"), &promoted, [Yields(2), Wins]),
            (&old, &deleted, [Yields(2), Alone]),
            (&old, &recreated, [Yields(2), Wins]),
            (&has(writer("a", 3)), &deleted, [Alone, Alone]),
            (&has(writer("a", 3)), &recreated, [Rivals, Rivals]),
            (&restored_over_standby, &deleted, [Alone, Alone]),
            (&restored_over_standby, &promoted, [Yields(2), Wins]),
            (&old, &has(ProtectedName { tenure: None, ..writer("a", 2) }), [Alone, Alone]),
            (&old, &new("a"), [Rivals, Rivals]),
            (&new("a"), &new("a"), [Alone, Alone]),
            (&old, &new("c"), [Rivals, Rivals]),
            (&new("a"), &new("c"), [Alone, Alone]),
            (&old, &has(writer("b", 0)), [Rivals, Rivals]),
            (&old, &created_over_standby, [Rivals, Rivals]),
            (&new("c"), &created_over_standby, [Rivals, Rivals]),
            (&Holding { former: Some(writer("a", 0)), ..new("c") }, &old, [Rivals, Rivals]),
            (&new("c"), &promoted, [Rivals, Rivals]),
            (&new("c"), &recreated, [Rivals, Rivals]),
            (&Holding { is_mirror: true, ..new("c") }, &promoted, [Alone, Alone]),
            (&Holding { is_from_archive: true, ..new("c") }, &promoted, [Yields(2), Wins]),
        ] {
            let found = [east.standing("east", west, "west"), west.standing("west", east, "east")];
            assert_eq!(found, expected, "{east:?} and {west:?}");
        }
        assert_eq!(new("c").standing("north", &promoted, "west"), Alone);
    }
}
