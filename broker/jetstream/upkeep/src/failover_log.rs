//! Logs who leads now, and when a quorum is lost and back.
//!
//! Failures happen to servers, and so to thousands of groups at once. The groups therefore log none of this. Each server compares
//! its view of all groups with that of a second ago, and writes one line for the groups that share a change.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use levee_meta::server::Server;
use levee_protocol::ids::{GroupId, NodeId};
use levee_raft::Group;
use levee_replica::stream::members;
use levee_runtime::{clock, names, tasks};
use tokio::time::Instant;

const INTERVAL: Duration = Duration::from_secs(1);
/// How long an election may take without a warning, and a group's first one without any line.
const ELECTION_MAX: Duration = Duration::from_secs(10);
/// A connected server that has sent no heartbeat for this long is named as a cause.
const SILENCE_MAX: Duration = Duration::from_secs(3);

/// Logs the changes until the server stops.
pub async fn run(server: Arc<Server>, stop: tasks::Stop) {
    let (mut history, mut seen) = (History::default(), None);
    loop {
        tokio::time::sleep(INTERVAL).await;
        if stop.is_stopped() {
            return;
        }
        let meta_leader = server.nodes.meta().group().and_then(Group::leader_seen);
        let version = Some((server.directory().generation(), meta_leader));
        // A quiet cluster costs no scan of its streams.
        if std::mem::replace(&mut seen, version) == version && !history.has_outage() {
            continue;
        }
        for (change, affected) in history.update(states(&server, meta_leader), clock::monotonic()) {
            log(&server, &change, &affected);
        }
    }
}

/// A group as this server sees it.
#[derive(Clone, Debug, Eq, PartialEq)]
enum State {
    Led(NodeId),
    /// With the voters that are missing.
    NoQuorum(Vec<NodeId>),
    NoLeader,
}

fn states(server: &Server, meta_leader: Option<NodeId>) -> Vec<(GroupId, State)> {
    let nodes = &server.nodes;
    let is_missing = |node: &NodeId| {
        !nodes.is_connected(*node) || (*node != nodes.node() && nodes.peers().silent_for(*node) > SILENCE_MAX)
    };
    let leaderless = |voters: &[NodeId]| {
        let missing: Vec<NodeId> = voters.iter().copied().filter(is_missing).collect();
        let has_quorum = missing.is_empty() || 2 * missing.len() < voters.len();
        if has_quorum { State::NoLeader } else { State::NoQuorum(missing) }
    };
    let mut states: Vec<(GroupId, State)> = nodes.meta().read(|meta| {
        let streams = meta.all_streams().filter(|stream| !stream.restoring).map(|stream| {
            // A leader does not announce that it has lost its quorum.
            let leader =
                server.directory().ready_leader(stream.group).filter(|_| members::has_quorum(nodes, stream));
            (stream.group, leader.map_or_else(|| leaderless(members::voters(stream)), State::Led))
        });
        streams.collect()
    });
    if let Some(group) = nodes.meta().group() {
        let voters = Vec::from_iter(group.stable_voters());
        states.push((GroupId::META, meta_leader.map_or_else(|| leaderless(&voters), State::Led)));
    }
    states
}

/// What one line says about its groups.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
enum Change {
    QuorumLost { missing: Vec<NodeId> },
    NoLeader,
    QuorumBack { leader: NodeId },
    LeaderBack { leader: NodeId },
    NewLeader { leader: NodeId, former: Option<NodeId> },
}

/// The groups that share a change.
#[derive(Debug, Default)]
struct Affected {
    groups: Vec<GroupId>,
    /// The longest time that one of them has had no leader.
    outage: Duration,
}

/// What the log has said about each group.
#[derive(Default)]
struct History(BTreeMap<GroupId, Record>);

#[derive(Default)]
struct Record {
    /// The last one.
    leader: Option<NodeId>,
    leaderless_since: Option<Instant>,
    /// The last line about the current outage.
    logged: Option<Change>,
}

impl History {
    fn has_outage(&self) -> bool {
        self.0.values().any(|record| record.leaderless_since.is_some())
    }

    /// Takes the states of all groups, and returns the lines to log.
    fn update(&mut self, states: Vec<(GroupId, State)>, now: Instant) -> BTreeMap<Change, Affected> {
        let mut before = std::mem::take(&mut self.0);
        let mut lines = BTreeMap::<Change, Affected>::new();
        for (group, state) in states {
            let mut record = before.remove(&group).unwrap_or_default();
            let outage = record.leaderless_since.map_or(Duration::ZERO, |since| now - since);
            let change = match state {
                State::Led(leader) => record.on_led(group, leader),
                State::NoQuorum(mut missing) => {
                    missing.sort_unstable();
                    record.on_leaderless(Change::QuorumLost { missing }, now)
                }
                State::NoLeader => record.on_leaderless(Change::NoLeader, now),
            };
            if let Some(change) = change {
                let affected = lines.entry(change).or_default();
                affected.groups.push(group);
                affected.outage = affected.outage.max(outage);
            }
            self.0.insert(group, record);
        }
        lines
    }
}

impl Record {
    fn on_led(&mut self, group: GroupId, leader: NodeId) -> Option<Change> {
        self.leaderless_since = None;
        let former = self.leader.replace(leader);
        match self.logged.take() {
            Some(Change::QuorumLost { .. }) => Some(Change::QuorumBack { leader }),
            Some(_) => Some(Change::LeaderBack { leader }),
            // The first leader of a stream is no failover.
            None if former == Some(leader) || (former.is_none() && group != GroupId::META) => None,
            None => Some(Change::NewLeader { leader, former }),
        }
    }

    fn on_leaderless(&mut self, cause: Change, now: Instant) -> Option<Change> {
        let outage = now - *self.leaderless_since.get_or_insert(now);
        let is_due = match cause {
            // The election after a quorum's return is part of the same outage.
            Change::NoLeader => self.logged.is_none() && outage >= ELECTION_MAX,
            // A server that has just started may not have met its peers yet.
            _ => self.logged.as_ref() != Some(&cause) && (self.leader.is_some() || outage >= ELECTION_MAX),
        };
        is_due.then(|| self.logged.insert(cause).clone())
    }
}

fn log(server: &Server, change: &Change, affected: &Affected) {
    let nodes = &server.nodes;
    let (groups, secs) = (names::groups(&affected.groups), affected.outage.as_secs_f64());
    match change {
        Change::QuorumLost { missing } => {
            let mut servers: Vec<String> = missing.iter().copied().map(names::server).collect();
            servers.sort_unstable();
            let servers = servers.join(" and ");
            let health = nodes.meta().group().and_then(|_| server.groups().health(nodes.node()));
            if missing.iter().all(|node| nodes.peers().has_stopped(*node)) {
                tracing::info!("quorum lost by the orderly stop of {servers}: {groups}");
            } else if health.is_some_and(|own| missing.iter().all(|node| own.broken_links.contains(node))) {
                tracing::warn!("cut off by the broken link with {servers}: {groups}");
            } else {
                tracing::warn!("quorum lost without {servers}: {groups}");
            }
        }
        Change::NoLeader => {
            tracing::warn!("no leader for {secs:.0} s, although a quorum is connected: {groups}");
        }
        Change::QuorumBack { leader } => {
            tracing::info!("quorum is back after {secs:.0} s, and {} leads {groups}", names::server(*leader));
        }
        Change::LeaderBack { leader } => {
            tracing::info!("after {secs:.0} s without a leader, {} leads {groups}", names::server(*leader));
        }
        Change::NewLeader { leader, former: Some(former) } => {
            let (leader, former) = (names::server(*leader), names::server(*former));
            tracing::info!("{leader} took over from {former}, and now leads {groups}");
        }
        Change::NewLeader { leader, former: None } => {
            tracing::info!("{} leads {groups}", names::server(*leader));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const N1: NodeId = NodeId(1);
    const N2: NodeId = NodeId(2);

    /// Gives a hundred streams each state at its second, and expects at most one line about all of them each time.
    fn check(steps: &[(u64, State, Option<Change>)]) {
        let (mut history, began) = (History::default(), clock::monotonic());
        for (second, state, expected) in steps {
            let states = (100..200).map(|group| (GroupId(group), state.clone())).collect();

            let lines = history.update(states, began + Duration::from_secs(*second));

            assert_eq!(Vec::from_iter(lines.keys()), Vec::from_iter(expected), "at {second} s");
            assert!(lines.values().all(|affected| affected.groups.len() == 100));
        }
    }

    #[test]
    fn a_failover_is_one_line_and_a_first_leader_none() {
        check(&[
            (0, State::NoLeader, None),
            (1, State::Led(N1), None),
            (2, State::NoLeader, None),
            (3, State::Led(N2), Some(Change::NewLeader { leader: N2, former: Some(N1) })),
            (4, State::Led(N2), None),
        ]);
    }

    #[test]
    fn an_outage_is_logged_when_it_begins_and_ends() {
        let lost = Change::QuorumLost { missing: vec![N2] };
        check(&[
            (0, State::NoQuorum(vec![N2]), None),
            (1, State::Led(N1), None),
            (2, State::NoQuorum(vec![N2]), Some(lost)),
            (30, State::NoQuorum(vec![N2]), None),
            (31, State::NoLeader, None),
            (32, State::Led(N1), Some(Change::QuorumBack { leader: N1 })),
            (33, State::NoLeader, None),
            (43, State::NoLeader, Some(Change::NoLeader)),
            (44, State::NoLeader, None),
            (45, State::Led(N2), Some(Change::LeaderBack { leader: N2 })),
        ]);
    }
}
