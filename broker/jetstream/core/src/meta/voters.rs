//! Chooses the voters of the meta group (broker/design/membership.md). All other nodes follow it as learners.
//!
//! There are at most [`VOTERS_MAX`], and an odd number where possible. A node that could cost the group its quorum by
//! disappearing votes only once it is proven. A node that makes an even number odd cannot, because the others remain a quorum,
//! and only has to be caught up.

use std::collections::BTreeSet;

use levee_protocol::ids::NodeId;

/// The most voters. Five tolerate two failures; more would only slow commits and widen the quorum.
pub(crate) const VOTERS_MAX: usize = 5;

/// A member of the meta group, as its leader sees it.
#[derive(Clone, Debug)]
pub struct Member {
    /// The node.
    pub node: NodeId,
    /// Whether it votes now.
    pub votes: bool,
    /// How far it can be relied on.
    pub health: Health,
    /// Whether the leader's configuration has a route to it.
    pub is_configured: bool,
    /// Its tag with the prefix `unique_tag`. Voters are spread over these.
    pub zone: Option<String>,
}

/// How far a member can be relied on, best first.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum Health {
    /// Caught up, and healthy for long enough.
    Proven,
    /// Caught up, but new or just back.
    Current,
    /// Behind, or disconnected for a short time.
    Behind,
    /// Disconnected for long, or removed from the cluster.
    Gone,
}

/// The voters that the group should have. They include `leader`.
#[must_use]
pub fn choose(leader: NodeId, members: &[Member]) -> BTreeSet<NodeId> {
    let (mut chosen, mut rest): (Vec<&Member>, Vec<&Member>) =
        members.iter().partition(|member| member.node == leader);
    let is_eligible = |member: &Member| {
        if member.votes { member.health < Health::Gone } else { member.health == Health::Proven }
    };
    while chosen.len() < VOTERS_MAX && take_best(&mut chosen, &mut rest, is_eligible) {}
    let is_even = chosen.len().is_multiple_of(2);
    if is_even
        && !take_best(&mut chosen, &mut rest, |member| member.health == Health::Current)
        && !take_best(&mut chosen, &mut rest, |member| member.votes)
    {
        // Two voters stay two, so that the meta state is still committed on two disks. A removed leader needs a successor.
        let stays_two = chosen.len() == 2 && members.iter().filter(|member| member.votes).count() > 1;
        if !stays_two && chosen.first().is_some_and(|leader| leader.health < Health::Gone) {
            chosen.pop();
        }
    }
    if matches!(chosen[..], [leader] if leader.health == Health::Gone) {
        take_best(&mut chosen, &mut rest, |member| member.health == Health::Current);
    }
    chosen.iter().map(|member| member.node).chain([leader]).collect()
}

/// Moves the best of the eligible members from `rest` to `chosen`. False if there is none.
fn take_best<'a>(
    chosen: &mut Vec<&'a Member>,
    rest: &mut Vec<&'a Member>,
    is_eligible: impl Fn(&Member) -> bool,
) -> bool {
    let rank = |member: &Member| {
        let in_zone = chosen.iter().filter(|other| other.zone == member.zone).count();
        let crowding = if member.zone.is_some() { in_zone } else { usize::MAX };
        (crowding, !member.votes, member.health, !member.is_configured, member.node)
    };
    let best = (0..rest.len()).filter(|at| is_eligible(rest[*at])).min_by_key(|at| rank(rest[*at]));
    chosen.extend(best.map(|at| rest.remove(at)));
    best.is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One letter per member, numbered from 1, which leads. Capitals vote. Proven, current, behind, gone.
    fn members(letters: &str) -> Vec<Member> {
        let member = |(letter, number): (char, u64)| Member {
            node: NodeId(number),
            votes: letter.is_uppercase(),
            health: match letter.to_ascii_lowercase() {
                'p' => Health::Proven,
                'c' => Health::Current,
                'b' => Health::Behind,
                _ => Health::Gone,
            },
            is_configured: false,
            zone: None,
        };
        letters.chars().zip(1..).map(member).collect()
    }

    fn chosen(members: &[Member]) -> String {
        choose(NodeId(1), members).iter().map(|node| node.0.to_string()).collect()
    }

    /// Also checks that the choice stands once it is carried out.
    #[track_caller]
    fn check(letters: &str, expected: &str) {
        let mut members = members(letters);
        assert_eq!(chosen(&members), expected);
        for member in &mut members {
            member.votes = expected.contains(&member.node.0.to_string());
        }
        assert_eq!(chosen(&members), expected, "the second time");
    }

    #[test]
    fn new_nodes_vote_in_pairs_once_they_are_proven_and_five_at_most() {
        check("Pcc", "1");
        check("Pp", "1");
        check("Ppp", "123");
        check("PPPccc", "123");
        check("PPPp", "123");
        check("PPPppp", "12345");
    }

    #[test]
    fn a_vacant_seat_is_filled_by_a_node_that_is_caught_up() {
        check("PPb", "12");
        check("PPc", "123");
        check("PPccc", "123");
        check("PPPPc", "12345");
    }

    #[test]
    fn a_voter_is_replaced_only_when_it_is_gone_and_a_learner_is_ready() {
        check("PPBp", "123");
        check("PPGc", "124");
        check("PPGb", "123");
        check("PPPPG", "12345");
        check("PPPGG", "123");
    }

    #[test]
    fn an_existing_group_shrinks_to_its_healthiest_members() {
        check("PPBP", "124");
        check("PBPBPPP", "13567");
        check("PP", "12");
    }

    #[test]
    fn a_removed_leader_gets_a_successor() {
        check("Gc", "12");
        check("Gp", "12");
    }

    #[test]
    fn voters_spread_over_zones() {
        let mut members = members("PPPPPpppp");
        for (member, zone) in members.iter_mut().zip("aaabbbccc".chars()) {
            member.zone = Some(zone.to_string());
        }

        assert_eq!(chosen(&members), "12457");
    }
}
