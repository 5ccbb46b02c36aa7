//! `/raftz`: the Raft groups of one account. The meta group belongs to the system account, which is the default.

use levee_config::format_duration;
use serde_json::{Map, Value, json};

use super::{MonitoringSource, Parameters};
use crate::monitor::groups::{GroupFacts, MemberFacts};

pub(super) fn document(source: &dyn MonitoringSource, parameters: &Parameters) -> Value {
    let system = source.server().config.system_account();
    let account = parameters.get("acc").map_or(system.as_str(), String::as_str);
    let groups = source.groups().into_iter().filter(|group| {
        group.account.as_str() == account && parameters.get("group").is_none_or(|name| group.name == *name)
    });
    let groups: Map<String, Value> =
        groups.map(|group| (group.name.clone(), shown(&group, system.as_str()))).collect();
    if groups.is_empty() { json!({}) } else { json!({ account: groups }) }
}

fn shown(group: &GroupFacts, system: &str) -> Value {
    let status = &group.status;
    let (last, first) = (status.last_index.unwrap_or(0), status.purged.map_or(0, |purged| purged + 1));
    let entries = status.last_index.map_or(0, |last| (last + 1).saturating_sub(first));
    let peers: Map<String, Value> = group.others.iter().map(|peer| (peer.id.clone(), member(peer))).collect();
    let mut out = json!({
        "id": group.own_id,
        "state": match (&status.stopped, group.is_leader) {
            (Some(_), _) => "CLOSED",
            (None, true) => "LEADER",
            (None, false) => "FOLLOWER",
        },
        "size": status.voters.len() + status.learners.len(),
        "quorum_needed": status.voters.len() / 2 + 1,
        "committed": status.committed.unwrap_or(0),
        "applied": status.applied.unwrap_or(0),
        "ever_had_leader": group.leader_id.is_some() || status.committed.is_some(),
        "term": status.raft_term,
        "pindex": last,
        "system_account": true,
        "traffic_account": system,
        "ipq_apply_len": group.unapplied(),
        "wal": { "messages": entries, "first_seq": first, "last_seq": last },
        "peers": peers,
    });
    let optional = [
        ("leader", json!(group.leader_id)),
        ("leader_since", json!(group.leader_since)),
        ("observer", json!(group.is_learner.then_some(true))),
        ("catching_up", json!(group.is_catching_up.then_some(true))),
        // The rest are Levee's own.
        ("stream", json!(group.stream)),
        ("quiesced", json!(status.quiesced.then_some(true))),
        ("stopped", json!(status.stopped)),
    ];
    for (name, value) in optional.into_iter().filter(|(_, value)| !value.is_null()) {
        out[name] = value;
    }
    out
}

fn member(member: &MemberFacts) -> Value {
    let mut out = json!({ "name": member.name, "known": true });
    if let Some(index) = member.matched {
        out["last_replicated_index"] = json!(index);
    }
    if let Some(silence) = member.since_contact {
        out["last_seen"] = json!(format_duration(silence));
    }
    out
}
