//! The order of faults and operations, from a seed. They are drawn like cards from a deck, so a long run has them all.

use std::collections::BTreeMap;
use std::fmt;

use anyhow::{Context as _, Result, ensure};
use levee_tests::network;
use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Kind {
    Kill,
    Restart,
    Pause,
    StepDown,
    Partition,
    BrokenRoute,
    CatchUp,
    LinkCut,
    PowerCut,
    BitRot,
    FullDisk,
    SlowDisk,
    ThrottledDisk,
    HungDisk,
    TierOutage,
    Certificates,
    Replace,
    EmptyStore,
    Switchover,
    Promotion,
    ZeroLossPromotion,
    Backup,
    Restore,
    Recover,
}

const KINDS: [(Kind, &str); 24] = [
    (Kind::Kill, "kill"),
    (Kind::Restart, "restart"),
    (Kind::Pause, "pause"),
    (Kind::StepDown, "step-down"),
    (Kind::Partition, "partition"),
    (Kind::BrokenRoute, "broken-route"),
    (Kind::CatchUp, "catch-up"),
    (Kind::LinkCut, "link-cut"),
    (Kind::PowerCut, "power-cut"),
    (Kind::BitRot, "bit-rot"),
    (Kind::FullDisk, "full-disk"),
    (Kind::SlowDisk, "slow-disk"),
    (Kind::ThrottledDisk, "throttled-disk"),
    (Kind::HungDisk, "hung-disk"),
    (Kind::TierOutage, "tier-outage"),
    (Kind::Certificates, "certificates"),
    (Kind::Replace, "replace"),
    (Kind::EmptyStore, "empty-store"),
    (Kind::Switchover, "switchover"),
    (Kind::Promotion, "promotion"),
    (Kind::ZeroLossPromotion, "zero-loss-promotion"),
    (Kind::Backup, "backup"),
    (Kind::Restore, "restore"),
    (Kind::Recover, "recover"),
];

impl Kind {
    /// Some need root.
    pub(crate) fn is_possible(self) -> bool {
        let of_network = matches!(self, Self::Partition | Self::BrokenRoute | Self::CatchUp | Self::LinkCut);
        let of_disks = matches!(self, Self::PowerCut | Self::FullDisk) || self.impairs_disk();
        network::is_within() || !(of_network || of_disks)
    }

    pub(crate) fn impairs_disk(self) -> bool {
        matches!(self, Self::SlowDisk | Self::ThrottledDisk | Self::HungDisk)
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        KINDS.iter().filter(|(kind, _)| kind == self).try_for_each(|(_, name)| out.write_str(name))
    }
}

pub(crate) struct Schedule {
    random: StdRng,
    kinds: Vec<Kind>,
    deck: Vec<Kind>,
    drawn: BTreeMap<String, u64>,
}

impl Schedule {
    /// `names` is a comma-separated list of the kinds. All by default.
    pub(crate) fn new(random: StdRng, names: Option<&str>) -> Result<Self> {
        let find = |name: &str| {
            let known = KINDS.into_iter().find(|(_, known)| *known == name).map(|(kind, _)| kind);
            known.with_context(|| format!("{name:?} is not one of {:?}", KINDS.map(|(_, name)| name)))
        };
        let mut kinds = match names {
            Some(names) => names.split(',').map(find).collect::<Result<_>>()?,
            None => KINDS.map(|(kind, _)| kind).to_vec(),
        };
        kinds.retain(|kind| kind.is_possible());
        ensure!(!kinds.is_empty(), "none of these faults is possible here");
        Ok(Self { random, kinds, deck: Vec::new(), drawn: BTreeMap::new() })
    }

    pub(crate) fn draw(&mut self) -> Kind {
        if self.deck.is_empty() {
            self.deck.clone_from(&self.kinds);
            self.deck.shuffle(&mut self.random);
        }
        let kind = self.deck.remove(0);
        *self.drawn.entry(kind.to_string()).or_default() += 1;
        kind
    }

    pub(crate) fn has_drawn_all(&self) -> bool {
        self.kinds.iter().all(|kind| self.drawn.contains_key(&kind.to_string()))
    }
}

impl fmt::Display for Schedule {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let counts: Vec<String> = self.drawn.iter().map(|(name, count)| format!("{count} {name}")).collect();
        out.write_str(&counts.join(", "))
    }
}
