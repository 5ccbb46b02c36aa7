//! The checks of readers, queues and acknowledged writes, against the [recorded histories](super::histories).
//!
//! An operation that may undo writes takes each stream back by itself. So what a queue, a dead letter or a republished copy had
//! handed from one stream to another by then may be missing in both, or be handed over again.

use std::collections::{BTreeMap, BTreeSet};

use levee_failover::loss::AcknowledgedLoss;
use levee_protocol::feed::{Lineage, SourcePosition};
use levee_protocol::time::Timestamp;

use super::clients::{Application, Seen, is_terminated};
use super::histories::{Histories, State, Stored, words};
use super::topology::{Input, Node, Reading, Topology};
use crate::host::Site;
use crate::world::World;

/// The streams and partitions that accept writes, at one moment.
pub(super) struct Snapshot(BTreeMap<String, Part>);

struct Part {
    lineage: Lineage,
    state: State,
    /// By the name of the origin.
    positions: BTreeMap<String, SourcePosition>,
}

/// A snapshot, and what is needed to judge it.
struct Check<'a> {
    topology: &'a Topology,
    parts: &'a BTreeMap<String, Part>,
    histories: &'a BTreeMap<String, Histories>,
    seen: &'a Seen,
}

impl Snapshot {
    /// Fails while a stream has no leader.
    pub(super) fn take(application: &Application) -> Result<Self, String> {
        let mut parts = BTreeMap::new();
        for node in &application.world.plan.topology().nodes {
            for name in node.parts() {
                let leader = application.world.leader(application.site_of(node), &name);
                let part =
                    leader.ok_or_else(|| format!("{name} has no leader"))?.replica.read(|machine, _| {
                        let sources =
                            machine.config().filter(|_| !machine.site().is_frozen())?.sources.iter();
                        let positions = sources
                            .map(|source| (source.name.clone(), machine.source_position(source.key())));
                        Some(Part {
                            lineage: machine.site().lineage(),
                            state: State::of(machine),
                            positions: positions.collect(),
                        })
                    });
                parts.insert(name.clone(), part.ok_or_else(|| format!("{name} accepts no writes"))?);
            }
        }
        Ok(Self(parts))
    }

    /// What must hold at any time.
    pub(super) fn check_safety(&self, application: &Application) -> Result<(), String> {
        self.check_each(application, |check, index, node| {
            check.has_no_duplicate(node)?;
            check.has_acknowledged(index, node)?;
            check.has_skipped_nothing(node)?;
            check.has_kept_for_readers(index, node)
        })
    }

    /// What must hold when everything has settled. `stopped` are the mirrors that report a fork which they have passed.
    pub(super) fn check_rest(
        &self,
        application: &Application,
        stopped: &BTreeSet<String>,
    ) -> Result<(), String> {
        self.check_each(application, |check, index, node| {
            if !stopped.contains(&node.name) {
                check.has_all_input(node)?;
            }
            check.has_delivered(index, node)?;
            let is_held = check.topology.readers(index).any(|reader| stopped.contains(&reader.name));
            let kept = node.parts().into_iter().find(|name| !check.parts[name].state.live.is_empty());
            match kept.filter(|_| node.is_queue() && !is_held) {
                Some(name) => Err(format!(
                    "the queue keeps {:?}, which its readers have",
                    check.parts[&name].state.live
                )),
                None => Ok(()),
            }
        })
    }

    /// Whether the promoted streams have what the command has claimed of the origins in `before`.
    pub(super) fn check_claims(
        &self,
        application: &Application,
        before: &Self,
        claims: &BTreeMap<String, AcknowledgedLoss>,
    ) -> Result<(), String> {
        self.check_each(application, |check, index, node| {
            for name in node.parts().iter().filter(|name| claims.get(*name) == Some(&AcknowledgedLoss::NoneInZeroLossMode)) {
                let kept: BTreeSet<u64> = check.history(name).values().map(|stored| stored.word).collect();
                let is_owed = |stored: &&Stored| stored.is_synchronous && check.seen.acknowledged.contains_key(&(index, stored.word));
                let mut owed = check.histories[name].of(&before.0[name].lineage).into_values().filter(is_owed);
                if let Some(lost) = owed.find(|stored| !kept.contains(&stored.word)) {
                    return Err(format!("the command claims all that was acknowledged in zero-loss mode, and has lost {lost:?}"));
                }
            }
            Ok(())
        })
    }

    /// Whether these streams have begun a new history since `before`, and have every sequence that they had then.
    pub(super) fn check_restored(&self, before: &Self, names: &[String]) -> Result<(), String> {
        for name in names {
            let (then, now) = (&before.0[name], &self.0[name].lineage);
            let fork = now.promotions.last().filter(|_| *now != then.lineage).map(|fork| fork.after_seq);
            if fork < Some(then.state.last_seq) {
                return Err(format!(
                    "{name} was at {} before the backup, and is restored to {fork:?}",
                    then.state.last_seq
                ));
            }
        }
        Ok(())
    }

    fn check_each(
        &self,
        application: &Application,
        rule: impl Fn(&Check<'_>, usize, &Node) -> Result<(), String>,
    ) -> Result<(), String> {
        let (topology, histories, seen) =
            (application.world.plan.topology(), application.world.histories.lock(), application.seen.lock());
        let check = Check { topology, parts: &self.0, histories: &histories, seen: &seen };
        let mut nodes = topology.nodes.iter().enumerate();
        nodes.try_for_each(|(index, node)| {
            rule(&check, index, node).map_err(|why| format!("{}: {why}", node.name))
        })
    }
}

impl Check<'_> {
    /// The messages of a part's present history.
    fn history(&self, name: &str) -> BTreeMap<u64, &Stored> {
        let Part { lineage, state, .. } = &self.parts[name];
        let mut history = self.histories[name].of(lineage);
        history.retain(|seq, _| *seq <= state.last_seq);
        history
    }

    /// Those of all parts of a node, with the name of the part and the sequence.
    fn messages(&self, node: &Node) -> Vec<(String, u64, &Stored)> {
        let of_part = |name: String| {
            self.history(&name).into_iter().map(move |(seq, stored)| (name.clone(), seq, stored))
        };
        node.parts().into_iter().flat_map(of_part).collect()
    }

    fn may_be_undone(&self, at: Timestamp) -> bool {
        self.seen.undone_until.is_some_and(|until| at <= until)
    }

    /// Whether every reader must get a message. A limit may remove it first, and no reader returns to it if a fork undoes that.
    fn is_owed(&self, origin: &Node, stored: &Stored) -> bool {
        !stored.was_removed.get() || (origin.is_queue() && !self.may_be_undone(stored.at))
    }

    fn has_no_duplicate(&self, node: &Node) -> Result<(), String> {
        let mut counts = BTreeMap::new();
        for (_, seq, stored) in
            self.messages(node).into_iter().filter(|_| !matches!(node.input, Input::Mirror(_)))
        {
            let count = counts.entry((&stored.origin, stored.word)).or_insert(0);
            *count += 1;
            // Several histories of an origin can have the same message at the same sequence.
            let originals = stored.origin.iter().filter(|_| *count > 1).flat_map(|(name, at)| {
                self.histories[name]
                    .all()
                    .filter(move |(seq, original)| seq == at && original.word == stored.word)
            });
            let originals: Vec<Timestamp> = originals.map(|(_, original)| original.at).collect();
            let is_repeated = matches!(node.input, Input::DeadLetters(_))
                && originals.iter().any(|at| self.may_be_undone(*at));
            let abandoned = stored.origin.as_ref().map_or(0, |(name, at)| {
                self.histories[name].abandoned_before(&self.parts[name].lineage, *at)
            });
            if *count > originals.len().max(1) + abandoned && !is_repeated {
                return Err(format!("{stored:?} is stored twice, the second time at {seq}"));
            }
        }
        Ok(())
    }

    fn has_acknowledged(&self, index: usize, node: &Node) -> Result<(), String> {
        let words: BTreeSet<u64> = self.messages(node).iter().map(|(_, _, stored)| stored.word).collect();
        let mut acknowledged = self.seen.acknowledged.range((index, 0)..(index + 1, 0));
        let lost = acknowledged.find(|((_, word), at)| !self.may_be_undone(**at) && !words.contains(word));
        lost.map_or(Ok(()), |((_, word), _)| Err(format!("it has lost the acknowledged message {word}")))
    }

    /// A source's position, which its status shows, covers only messages that it has.
    fn has_skipped_nothing(&self, node: &Node) -> Result<(), String> {
        let is_passed = |name: &str, seq: u64| {
            self.parts[&node.name].positions.get(name).is_some_and(|position| {
                let history = position.history.as_ref().map(|history| history.id());
                history == Some(self.parts[name].lineage.history().id()) && seq <= position.seq
            })
        };
        node.readings().into_iter().try_for_each(|reading| self.has_read(node, reading, &is_passed))
    }

    /// Whether a reader has the messages of its origin that it is owed, among those that `is_due` selects.
    fn has_read(
        &self,
        reader: &Node,
        reading: Reading,
        is_due: &dyn Fn(&str, u64) -> bool,
    ) -> Result<(), String> {
        let origin = &self.topology.nodes[reading.origin];
        let copies = self.copies(reader, self.history(&reader.name).into_iter());
        for (name, seq, stored) in self.messages(origin) {
            if reading.takes(&stored.subject)
                && self.is_owed(origin, stored)
                && is_due(&name, seq)
                && !has_copy(&copies, &name, stored)
            {
                return Err(format!("it lacks {stored:?}, which {name} has at {seq}"));
            }
        }
        Ok(())
    }

    /// The origins, sequences and words of which these messages of `node` are copies.
    fn copies<'a>(
        &self,
        node: &Node,
        messages: impl Iterator<Item = (u64, &'a Stored)>,
    ) -> BTreeSet<(String, u64, u64)> {
        let original = |(seq, stored): (u64, &Stored)| match node.input {
            Input::Mirror(origin) => Some((self.topology.nodes[origin].name.clone(), seq, stored.word)),
            _ => stored.origin.clone().map(|(name, seq)| (name, seq, stored.word)),
        };
        messages.filter_map(original).collect()
    }

    /// What a queue has removed, each reader has had in one of its histories.
    fn has_kept_for_readers(&self, index: usize, node: &Node) -> Result<(), String> {
        let mut removed = self.messages(node);
        removed.retain(|(name, seq, _)| node.is_queue() && !self.parts[name].state.live.contains(seq));
        let early = |stored: &Stored, seq: u64, reader: &str| {
            Err(format!("the queue has removed {stored:?} at {seq}, which {reader} never had"))
        };
        for reader in self.topology.readers(index) {
            let copies = self.copies(reader, self.histories[&reader.name].all());
            let takes = |subject: &str| {
                reader.readings().iter().any(|reading| reading.origin == index && reading.takes(subject))
            };
            if let Some((_, seq, stored)) = removed
                .iter()
                .find(|(name, _, stored)| takes(&stored.subject) && !has_copy(&copies, name, stored))
            {
                return early(stored, *seq, &reader.name);
            }
        }
        let undelivered = removed
            .iter()
            .find(|(_, _, stored)| node.has_worker && !self.seen.delivered.contains(&(index, stored.word)));
        undelivered.map_or(Ok(()), |(_, seq, stored)| early(stored, *seq, "its worker"))
    }

    fn has_all_input(&self, node: &Node) -> Result<(), String> {
        node.readings().into_iter().try_for_each(|reading| self.has_read(node, reading, &|_, _| true))?;
        let own = self.messages(node);
        if let Input::Mirror(origin) = node.input {
            let history = self.history(&self.topology.nodes[origin].name);
            let foreign = own.iter().find(|(_, seq, stored)| {
                history.get(seq).is_none_or(|original| original.word != stored.word)
            });
            return foreign.map_or(Ok(()), |(_, seq, stored)| {
                Err(format!("it has {stored:?} at {seq}, which its origin has lost, and reports no error"))
            });
        }
        let (Input::Republished(from) | Input::DeadLetters(from)) = node.input else { return Ok(()) };
        let origin = &self.topology.nodes[from];
        let is_due = |stored: &Stored| {
            node.input == Input::Republished(from)
                || (is_terminated(stored.word) && self.is_owed(origin, stored))
        };
        let words: BTreeSet<u64> = own.iter().map(|(_, _, stored)| stored.word).collect();
        let lost = self.messages(origin).into_iter().find(|(_, _, stored)| {
            is_due(stored) && !self.may_be_undone(stored.at) && !words.contains(&stored.word)
        });
        lost.map_or(Ok(()), |(name, seq, stored)| {
            Err(format!("it lacks {stored:?}, which {name} has at {seq}"))
        })
    }

    fn has_delivered(&self, index: usize, node: &Node) -> Result<(), String> {
        let is_skipped = |stored: &Stored| {
            node.has_worker
                && self.is_owed(node, stored)
                && !self.seen.delivered.contains(&(index, stored.word))
        };
        let skipped = self.messages(node).into_iter().find(|(_, _, stored)| is_skipped(stored));
        skipped.map_or(Ok(()), |(_, seq, stored)| Err(format!("its worker never gets {stored:?} at {seq}")))
    }
}

/// Whether each stream has taken over with exactly what its origin had at the fence.
pub(super) fn check_switchover(world: &World) -> Result<(), String> {
    let histories = world.histories.lock();
    for name in world.plan.topology().protected().flat_map(Node::parts) {
        let Histories { fenced, forked, .. } = &histories[&name];
        if fenced != forked {
            return Err(format!("{name} was fenced with {fenced:?}, and has taken over with {forked:?}"));
        }
    }
    Ok(())
}

/// Whether every replica in both sites has the messages of its origin in `active`.
pub(super) fn check_standbys(world: &World, active: Site) -> Result<(), String> {
    for name in world.plan.topology().protected().flat_map(Node::parts) {
        let mut replicas = world.replicas(active, &name);
        replicas.extend(world.replicas(active.other(), &name));
        let held: Vec<_> =
            replicas.iter().map(|stream| stream.replica.read(words)).collect::<Result<_, _>>()?;
        if let Some(at) = held.iter().position(|own| *own != held[0]) {
            return Err(format!(
                "{} has {:?}, and {} has {:?}",
                replicas[at], held[at], replicas[0], held[0]
            ));
        }
    }
    Ok(())
}

/// A retry may have another sequence in each history of the origin. A source stores its message id once, from either of them.
fn has_copy(copies: &BTreeSet<(String, u64, u64)>, origin: &str, stored: &Stored) -> bool {
    copies.iter().any(|(name, _, word)| *word == stored.word && name == origin)
}
