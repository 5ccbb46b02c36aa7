//! Decides from two rounds of digests whether replicas differ, and which one is wrong.
//!
//! The replicas of a busy stream are never at the same position, so unequal digests prove nothing. But a message never
//! changes and a removal is final: within a range, a later state is a subset of every earlier one. Each digest of the second
//! round is at or after the position of all digests of the first. A message in the second round that a digest of the first
//! lacks, or has with another hash, is therefore a real difference.

use levee_protocol::ids::NodeId;

use super::digest::{Digest, MessageHash};

/// A replica's detailed digests of one range.
pub(super) struct Observed {
    pub(super) node: NodeId,
    pub(super) earlier: Digest,
    pub(super) later: Digest,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Verdict {
    Agree,
    /// The replica on `node` differs at `seq` from a quorum that agrees.
    Outlier {
        node: NodeId,
        seq: u64,
    },
    /// Two replicas differ at `seq`, and no quorum says which is right.
    NoQuorum {
        nodes: [NodeId; 2],
        seq: u64,
    },
}

/// `quorum` is that of all the stream's replicas, including those that were not observed.
pub(super) fn decide(observed: &[Observed], quorum: usize) -> Verdict {
    debug_assert!(2 * quorum > observed.len(), "two quorums that disagree would have each other rebuilt");
    let is_in_quorum =
        |one: &&Observed| observed.iter().filter(|other| difference(one, other).is_none()).count() >= quorum;
    let agreeing: Vec<&Observed> = observed.iter().filter(is_in_quorum).collect();
    for one in observed.iter().filter(|one| !is_in_quorum(one)) {
        let differences: Vec<u64> = agreeing.iter().filter_map(|other| difference(one, other)).collect();
        if differences.len() >= quorum {
            return Verdict::Outlier { node: one.node, seq: differences[0] };
        }
    }
    let mut pairs = observed.iter().flat_map(|one| observed.iter().map(move |other| (one, other)));
    let differing = pairs.find_map(|(one, other)| {
        Some(Verdict::NoQuorum { nodes: [one.node, other.node], seq: difference(one, other)? })
    });
    differing.unwrap_or(Verdict::Agree)
}

/// The first sequence at which two replicas are proven to differ.
fn difference(one: &Observed, other: &Observed) -> Option<u64> {
    if one.node == other.node {
        return None;
    }
    contradiction(&one.earlier, &other.later)
        .into_iter()
        .chain(contradiction(&other.earlier, &one.later))
        .min()
}

/// The first sequence at which `later` cannot have come from `earlier`.
fn contradiction(earlier: &Digest, later: &Digest) -> Option<u64> {
    debug_assert!(
        [earlier, later].iter().all(|digest| digest.messages.is_sorted_by(|a, b| a.seq < b.seq)),
        "a digest lists each message once, in order"
    );
    let is_in_earlier = |message: &MessageHash| {
        let found = earlier.messages.binary_search_by_key(&message.seq, |message| message.seq);
        found.is_ok_and(|at| earlier.messages[at].hash == message.hash)
    };
    let mut covered = later.messages.iter().take_while(|message| message.seq <= earlier.covered);
    let changed = covered.find(|message| !is_in_earlier(message)).map(|message| message.seq);
    changed.or_else(|| (later.last_seq < earlier.last_seq).then(|| later.last_seq + 1))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One character for each sequence from 1 on: a letter is a message's content, `.` a removed message. The digest covers
    /// the sequences before a `|`.
    fn digest(text: &str) -> Digest {
        let covered = text.split('|').next().unwrap();
        let messages = (1..).zip(covered.bytes()).filter(|(_, content)| *content != b'.');
        Digest {
            messages: messages.map(|(seq, content)| MessageHash { seq, hash: content.into() }).collect(),
            covered: covered.len() as u64,
            last_seq: text.replace('|', "").len() as u64,
            ..Digest::default()
        }
    }

    fn verdict(rounds: &[(&str, &str)], quorum: usize) -> Verdict {
        let observed = (1..).zip(rounds).map(|(node, (earlier, later))| Observed {
            node: NodeId(node),
            earlier: digest(earlier),
            later: digest(later),
        });
        decide(&observed.collect::<Vec<_>>(), quorum)
    }

    const GOOD: (&str, &str) = ("abc", "abc");

    #[test]
    fn publishes_and_removals_between_the_digests_are_no_difference() {
        assert_eq!(verdict(&[("abc", "..c|d"), (".bc|d", "...|de"), ("..c", "..c|d")], 2), Verdict::Agree);
    }

    #[test]
    fn digests_that_cover_different_ranges_are_compared_where_they_overlap() {
        assert_eq!(verdict(&[("a|bc", "ab|c"), GOOD, ("ab|c", "abc")], 2), Verdict::Agree);
    }

    #[test]
    fn a_changed_missing_or_surplus_message_or_a_lost_tail_makes_an_outlier() {
        let outlier = |node, seq| Verdict::Outlier { node: NodeId(node), seq };

        assert_eq!(verdict(&[GOOD, ("aXc", "aXc"), GOOD], 2), outlier(2, 2));
        assert_eq!(verdict(&[("ab.", "ab."), GOOD, GOOD], 2), outlier(1, 3));
        assert_eq!(verdict(&[(".bc", ".bc"), (".bc", ".bc"), GOOD], 2), outlier(3, 1));
        assert_eq!(verdict(&[("ab.", "ab."), ("ab.", "ab."), ("ab", "ab")], 2), outlier(3, 3));
    }

    #[test]
    fn no_replica_is_blamed_without_a_quorum_against_it() {
        let no_quorum = Verdict::NoQuorum { nodes: [NodeId(1), NodeId(2)], seq: 2 };

        assert_eq!(verdict(&[GOOD, ("aXc", "aXc")], 2), no_quorum);
        assert_eq!(verdict(&[GOOD, ("aXc", "aXc"), ("aYc", "aYc")], 2), no_quorum);
        assert_eq!(verdict(&[GOOD, ("aXc", "aXc"), GOOD], 3), no_quorum, "three of five replicas");
    }
}
