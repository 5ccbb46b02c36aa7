//! The names of streams and servers, for the log.
//!
//! `raft` and `storage` know only ids, and put them into the fields of their log lines. The log's writer replaces them through
//! [`name_field`]. The table is a copy with a lock of its own, so that code may log while it holds any other lock. Like the log, it
//! belongs to the process: nothing but a log line may depend on it.

use std::collections::{BTreeMap, VecDeque};

use levee_protocol::ids::{AccountName, GroupId, NodeId};
use parking_lot::RwLock;

/// A server without a store has a new id after each start, so the names of the oldest ids are evicted.
const SERVERS_MAX: usize = 1024;
/// The most streams that one line names.
const LISTED_MAX: usize = 5;

static STREAMS: RwLock<BTreeMap<GroupId, (AccountName, String)>> = RwLock::new(BTreeMap::new());
static SERVERS: RwLock<VecDeque<(NodeId, String)>> = RwLock::new(VecDeque::new());

/// Records the name of a node. It outlasts the node's removal, which is logged too.
pub fn set_server(node: NodeId, name: &str) {
    let mut servers = SERVERS.write();
    servers.retain(|(known, _)| *known != node);
    servers.truncate(SERVERS_MAX - 1);
    servers.push_front((node, name.to_owned()));
}

/// Records the account and name of a group's stream; `None` for a deleted one.
pub fn set_stream(group: GroupId, stream: Option<(&AccountName, &str)>) {
    match stream {
        Some((account, name)) => STREAMS.write().insert(group, (account.clone(), name.to_owned())),
        None => STREAMS.write().remove(&group),
    };
}

/// The name of a node, or its id if that is unknown.
#[must_use]
pub fn server(node: NodeId) -> String {
    let name = SERVERS.read().iter().find(|(known, _)| *known == node).map(|(_, name)| name.clone());
    name.unwrap_or_else(|| node.to_string())
}

/// A phrase for some groups, such as `the meta group and stream 'SHOP > ORDERS'`. Of many streams it names the first.
#[must_use]
pub fn groups(groups: &[GroupId]) -> String {
    let streams = || groups.iter().filter(|group| **group != GroupId::META);
    let name = |group: &GroupId| match STREAMS.read().get(group) {
        Some((account, name)) => format!("'{account} > {name}'"),
        None => format!("#{group}"),
    };
    let listed = streams().take(LISTED_MAX).map(name).collect::<Vec<_>>().join(", ");
    let streams = match streams().count() {
        0 => None,
        1 => Some(format!("stream {listed}")),
        2..=LISTED_MAX => Some(format!("streams {listed}")),
        count => Some(format!("{count} streams, such as {listed}")),
    };
    let meta = groups.contains(&GroupId::META).then(|| "the meta group".to_owned());
    meta.into_iter().chain(streams).collect::<Vec<_>>().join(" and ")
}

/// Appends a field of a log line to `fields`. The field `group` becomes `stream` and `account`, and a value that is the id of a
/// node becomes its name. Unknown ids stay.
pub fn name_field(field: &'static str, value: String, fields: &mut Vec<(&'static str, String)>) {
    let group = value.parse().ok().filter(|_| field == "group").map(GroupId);
    let node = u64::from_str_radix(&value, 16).ok().map(NodeId).filter(|node| node.to_string() == value);
    if group == Some(GroupId::META) {
        fields.push((field, "meta".to_owned()));
    } else if let Some((account, name)) = group.and_then(|group| STREAMS.read().get(&group).cloned()) {
        fields.extend([("stream", name), ("account", account.to_string())]);
    } else {
        fields.push((field, node.map_or(value, server)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn known_ids_in_fields_become_names() {
        let check = |field, value: &str, expected: &str| {
            let mut fields = Vec::new();
            name_field(field, value.to_owned(), &mut fields);
            let fields: Vec<_> = fields.iter().map(|(field, value)| format!("{field}={value}")).collect();
            assert_eq!(fields.join(" "), expected);
        };
        set_stream(GroupId(16), Some((&AccountName::global(), "ORDERS")));
        set_server(NodeId(0x16), "before");
        set_server(NodeId(0x16), "n2");

        check("group", "16", "stream=ORDERS account=$G");
        check("group", "1", "group=meta");
        check("peer", "0000000000000016", "peer=n2");
        check("peer", "0000000000000017", "peer=0000000000000017");
        check("index", "16", "index=16");
        set_stream(GroupId(16), None);
        check("group", "16", "group=16");
    }

    #[test]
    fn many_streams_are_summarized() {
        let ids: Vec<GroupId> = (100..107).map(GroupId).collect();
        for (id, name) in ids.iter().zip(["A", "B", "C", "D", "E", "F", "G"]) {
            set_stream(*id, Some((&AccountName::global(), name)));
        }

        assert_eq!(groups(&[GroupId::META]), "the meta group");
        assert_eq!(groups(&[GroupId::META, ids[0]]), "the meta group and stream '$G > A'");
        assert_eq!(groups(&ids[..2]), "streams '$G > A', '$G > B'");
        assert_eq!(groups(&ids), "7 streams, such as '$G > A', '$G > B', '$G > C', '$G > D', '$G > E'");
    }
}
