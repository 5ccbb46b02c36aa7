//! The driver's copy of who leads what. It is built from meta and the directory, and only when they have changed, so a quiet
//! cluster costs nothing and no quiesced group is resumed.

use std::collections::{BTreeMap, BTreeSet};

use levee_broker_core::balance::leaders::{LedStream, improves_balance};
use levee_meta::server::Server;
use levee_protocol::api::leader_tags::LeaderTags;
use levee_protocol::api::rebalance::LeaderLoad;
use levee_protocol::ids::NodeId;

/// The leaders of all streams at one moment.
#[derive(Default)]
pub(super) struct Survey {
    /// Of the directory, when this was taken.
    pub(super) generation: u64,
    /// How many streams each server leads.
    pub(super) leaders: BTreeMap<NodeId, u64>,
    /// The replicated streams that this server leads and that are not moving, with all their followers as candidates.
    pub(super) led: Vec<LedStream>,
    /// How many of those have a follower that their leader tags prefer.
    pub(super) misplaced: usize,
}

impl Survey {
    pub(super) fn take(server: &Server) -> Self {
        let (own, directory) = (server.nodes.node(), server.directory());
        let mut survey = Self { generation: directory.generation(), ..Self::default() };
        server.nodes.meta().read(|machine| {
            for stream in machine.all_streams() {
                let Some(leader) = directory.leader(stream.group) else { continue };
                *survey.leaders.entry(leader).or_default() += 1;
                if leader != own || stream.replicas.len() < 2 || stream.moving.is_some() || stream.restoring {
                    continue;
                }
                let tags = LeaderTags::of(&stream.config);
                let rank = |node| tags.rank(machine.node(node).map_or(&[], |node| &node.tags));
                let followers = stream.replicas.iter().filter(|node| **node != own);
                let candidates = followers.map(|node| (*node, rank(*node))).collect();
                let led = LedStream { group: stream.group, rank: rank(own), candidates, may_balance: false };
                survey.misplaced += usize::from(led.candidates.iter().any(|(_, rank)| *rank < led.rank));
                survey.led.push(led);
            }
        });
        survey
    }

    /// How many streams a server leads.
    pub(super) fn leaders_on(&self, node: NodeId) -> u64 {
        self.leaders.get(&node).copied().unwrap_or(0)
    }
}

/// The leaderships of all servers, judged by the driver's rule, for `levee rebalance`.
pub(super) fn leader_loads(server: &Server) -> Vec<LeaderLoad> {
    let (survey, online) = (Survey::take(server), server.nodes.reachable());
    let mut loads: Vec<LeaderLoad> = server.nodes.meta().read(|machine| {
        let mut lighter = BTreeSet::<NodeId>::new();
        for stream in machine.all_streams() {
            let Some(leader) = server.directory().leader(stream.group) else { continue };
            let tags = LeaderTags::of(&stream.config);
            let rank = |node| tags.rank(machine.node(node).map_or(&[], |node| &node.tags));
            lighter.extend(stream.replicas.iter().copied().filter(|node| {
                improves_balance(survey.leaders_on(leader), survey.leaders_on(*node))
                    && rank(*node) <= rank(leader)
            }));
        }
        let loads = machine.nodes().map(|node| LeaderLoad {
            name: node.name.clone(),
            streams: survey.leaders_on(node.id),
            too_few: lighter.contains(&node.id) && online.contains(&node.id),
        });
        loads.collect()
    });
    loads.sort_by(|a, b| a.name.cmp(&b.name));
    loads
}
