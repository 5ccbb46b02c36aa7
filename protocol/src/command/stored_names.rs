//! JSON as the first release (commit a8c9b3d) stores and sends it, with every field set. Logs and stores of
//! that release must stay readable, so these texts never change: keep a renamed field or variant readable
//! with `#[serde(rename)]`.

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::MetaCommand;
use super::meta::{NodeRegistration, StreamAssignment};
use crate::api::ConsumerConfig;

const NOW: &str = r#""now": "2026-01-02T03:04:05.000000006Z""#;
const NODE: &str =
    r#"{"id": 1, "name": "n1", "cluster_address": "n1:6222", "tags": ["az:1"], "unique_tag": "az:"}"#;
const LIMITS: &str = r#"{
    "max_memory": 1, "max_storage": 2, "max_streams": 3, "max_consumers": 4, "max_ack_pending": 5,
    "memory_max_stream_bytes": 6, "storage_max_stream_bytes": 7, "max_bytes_required": true
}"#;
const STREAM: &str = r#"{
    "name": "S", "description": "d", "subjects": ["s.>"], "retention": "workqueue", "max_consumers": 1, "max_msgs": 2,
    "max_bytes": 3, "max_age": 4, "max_msgs_per_subject": 5, "max_msg_size": 6, "discard": "new", "storage": "memory",
    "num_replicas": 3, "no_ack": true, "duplicate_window": 7, "placement": {"cluster": "c", "tags": ["t"], "preferred": "n1"},
    "mirror": {"name": "M", "opt_start_seq": 8, "opt_start_time": "2026-01-02T03:04:05Z", "filter_subject": "m.>"},
    "sources": [{
        "name": "O", "subject_transforms": [{"src": "a", "dest": "b"}], "external": {"api": "api", "deliver": "to"},
        "consumer": {"name": "C", "deliver_subject": "to"}
    }],
    "compression": "s2", "first_seq": 9, "subject_transform": {"src": "c", "dest": "d"},
    "republish": {"src": "e", "dest": "f", "headers_only": true}, "allow_direct": true, "mirror_direct": true,
    "discard_new_per_subject": true, "sealed": true, "deny_delete": true, "deny_purge": true, "allow_rollup_hdrs": true,
    "consumer_limits": {"inactive_threshold": 10, "max_ack_pending": 11}, "allow_msg_ttl": true,
    "subject_delete_marker_ttl": 12, "allow_msg_counter": true, "allow_atomic": true, "allow_msg_schedules": true,
    "persist_mode": "async", "allow_batched": true, "metadata": {"k": "v"}
}"#;

/// Decoding and encoding must lose nothing and add nothing.
#[track_caller]
fn assert_round_trip<T: DeserializeOwned + Serialize>(text: &str) {
    let decoded: T = serde_json::from_str(text).unwrap();
    assert_eq!(serde_json::to_value(decoded).unwrap(), serde_json::from_str::<Value>(text).unwrap());
}

#[test]
fn meta_commands_keep_their_names() {
    let stream = format!(r#""account": "A", "config": {STREAM}, "alive": [1, 2], "limits": {LIMITS}"#);
    let named = r#""account": "A", "name": "S""#;
    for (variant, fields) in [
        ("RegisterNode", format!(r#""node": {NODE}"#)),
        ("RemoveNode", r#""node": 3, "alive": [1, 2]"#.to_owned()),
        ("ReplaceNode", format!(r#""lost": 3, "node": {NODE}, "alive": [1, 2]"#)),
        ("CreateStream", format!(r#"{stream}, "restoring": true, "has_default_replicas": true"#)),
        ("UpdateStream", format!(r#"{stream}, "leader": 1"#)),
        ("DeleteStream", named.to_owned()),
        ("MoveReplica", format!(r#"{named}, "from": 1, "alive": [1, 2]"#)),
        ("MoveStream", format!(r#"{named}, "from": 1, "tags": ["t"], "alive": [1, 2]"#)),
        ("CancelMove", named.to_owned()),
        ("EndMove", r#""group": 16, "replicas": [1, 2]"#.to_owned()),
        ("EvacuateNode", r#""node": 1, "alive": [1, 2]"#.to_owned()),
        ("FillUp", r#""alive": [1, 2]"#.to_owned()),
        ("EndRestore", r#""group": 16, "complete": true"#.to_owned()),
    ] {
        assert_round_trip::<MetaCommand>(&format!(r#"{{"{variant}": {{{NOW}, {fields}}}}}"#));
    }
    assert_round_trip::<MetaCommand>(r#"{"PinTopicId": {"account": "A", "name": "S", "born": 5}}"#);
    assert_round_trip::<MetaCommand>(r#"{"ReplaceStream": {"account": "A", "name": "S", "staged": [7]}}"#);
}

#[test]
fn commands_for_the_roles_of_partitions_keep_their_names() {
    let seen = r#"{"group": 16, "revision": 2}"#;
    let steps = [
        r#""Keep""#,
        r#""Reclaim""#,
        r#""InPlace""#,
        r#"{"Rebuild": {"epoch": 1, "common_seq": 2}}"#,
        r#"{"SetAside": {"epoch": 1}}"#,
        r#""Delete""#,
    ];
    let steps = steps.map(|step| format!("[{seen}, {step}]")).join(", ");

    assert_round_trip::<MetaCommand>(&format!(
        r#"{{"FencePartitions": {{"seen": {seen}, "site": "west"}}}}"#
    ));
    assert_round_trip::<MetaCommand>(&format!(
        r#"{{"ChangePartitionRoles": {{
            {NOW}, "account": "A", "config": {STREAM}, "steps": [{steps}], "alive": [1], "limits": {LIMITS}
        }}}}"#
    ));
}

#[test]
fn meta_rows_keep_their_names() {
    assert_round_trip::<NodeRegistration>(NODE);
    assert_round_trip::<StreamAssignment>(&format!(
        r#"{{
            "account": "A", "group": 16, "config": {STREAM}, "created": "2026-01-02T03:04:05Z", "replicas": [2, 3],
            "revision": 4, "founders": [1, 2], "added": [3], "restoring": true, "fenced_by": "west", "reclaimed": 3,
            "has_default_replicas": true,
            "moving": {{
                "since": "2026-01-02T03:04:06Z", "held_by": [1, 2],
                "origin": {{"replicas": [1, 2], "num_replicas": 2, "placement": {{"tags": ["t"]}}}}
            }}
        }}"#
    ));
}

#[test]
fn a_consumer_configuration_keeps_its_names() {
    assert_round_trip::<ConsumerConfig>(
        r#"{
            "durable_name": "C", "name": "C", "description": "d", "deliver_policy": "by_start_sequence", "opt_start_seq": 1,
            "opt_start_time": "2026-01-02T03:04:05Z", "ack_policy": "explicit", "ack_wait": 2, "max_deliver": 3, "backoff": [4],
            "filter_subject": "a", "filter_subjects": ["b"], "replay_policy": "original", "rate_limit_bps": 5,
            "sample_freq": "6%", "max_waiting": 7, "max_ack_pending": 8, "flow_control": true, "headers_only": true,
            "max_batch": 9, "max_expires": 10, "max_bytes": 11, "deliver_subject": "to", "deliver_group": "g",
            "idle_heartbeat": 12, "inactive_threshold": 13, "num_replicas": 3, "mem_storage": true, "direct": true,
            "sourcing": true, "metadata": {"k": "v"}, "pause_until": "2026-01-02T03:04:06Z", "priority_groups": ["p"],
            "priority_policy": "pinned_client", "priority_timeout": 14
        }"#,
    );
}
