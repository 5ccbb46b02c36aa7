//! `/raftz`: the Raft groups of one account. The meta group belongs to the system account, which is the default.

use levee_config::format_duration;
use levee_reports::raftz::{Group, Log, Peer, Raftz};

use super::{MonitoringSource, Parameters};
use crate::groups::{GroupFacts, MemberFacts};

pub(super) fn document(source: &dyn MonitoringSource, parameters: &Parameters) -> Raftz {
    let system = source.server().config.system_account();
    let account = parameters.get("acc").map_or(system.as_str(), String::as_str);
    let groups = source.groups().into_iter().filter(|group| {
        group.account.as_str() == account && parameters.get("group").is_none_or(|name| group.name == *name)
    });
    let mut report = Raftz::new();
    for group in groups {
        report
            .entry(account.to_owned())
            .or_default()
            .insert(group.name.clone(), describe(group, system.as_str()));
    }
    report
}

fn describe(group: GroupFacts, system: &str) -> Group {
    let (unapplied, status) = (group.unapplied(), group.status);
    let (last, first) = (status.last_index.unwrap_or(0), status.purged.map_or(0, |purged| purged + 1));
    let entries = status.last_index.map_or(0, |last| (last + 1).saturating_sub(first));
    let state = match (&status.stopped, group.is_leader) {
        (Some(_), _) => "CLOSED",
        (None, true) => "LEADER",
        (None, false) => "FOLLOWER",
    };
    Group {
        id: group.own_id,
        state: state.to_owned(),
        size: status.voters.len() + status.learners.len(),
        quorum_needed: status.voters.len() / 2 + 1,
        committed: status.committed.unwrap_or(0),
        applied: status.applied.unwrap_or(0),
        ever_had_leader: group.leader_id.is_some() || status.committed.is_some(),
        term: status.raft_term,
        pindex: last,
        system_account: true,
        traffic_account: system.to_owned(),
        ipq_apply_len: unapplied,
        wal: Log { messages: entries, first_seq: first, last_seq: last },
        peers: group.others.into_iter().map(peer).collect(),
        leader: group.leader_id,
        leader_since: group.leader_since,
        observer: group.is_learner,
        catching_up: group.is_catching_up,
        stream: group.stream,
        quiesced: status.quiesced,
        stopped: status.stopped,
    }
}

fn peer(MemberFacts { id, name, matched, since_contact }: MemberFacts) -> (String, Peer) {
    (
        id,
        Peer {
            name,
            known: true,
            last_replicated_index: matched,
            last_seen: since_contact.map(format_duration),
        },
    )
}
