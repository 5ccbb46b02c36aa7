//! The problems that a reader finds in the other reports of a server that gave it no list, such as nats-server.
//! A server uses the same functions for its own list, so that both have the same words.

use levee_protocol::api::{StreamConfig, StreamSourceInfo};

use super::kinds::{
    MIRROR_BROKEN, NO_META_LEADER, SERVER_OFFLINE, SERVER_UNHEALTHY, SERVERS_PARTITIONED, STREAM_DEGRADED,
    STREAM_UNAVAILABLE,
};
use super::{Affected, Problem};
use crate::healthz;

const NO_LEADER: &str = "no leader";
const ALL_OFFLINE: &str = "all replicas are offline";
const ALL_REMOVED: &str = "all its servers were removed";

#[must_use]
pub fn server_offline(name: &str) -> Problem {
    SERVER_OFFLINE.of(Affected::server(name), format!("server {name} is offline"))
}

/// The server `observer` does not reach `server`, although that runs.
#[must_use]
pub fn broken_link(observer: &str, server: &str) -> Problem {
    SERVERS_PARTITIONED
        .of(Affected::server(server), format!("server {server} runs, but its link with {observer} is broken"))
}

#[must_use]
pub fn no_meta_leader() -> Problem {
    NO_META_LEADER.of(Affected::default(), "the cluster has no meta leader")
}

#[must_use]
pub fn no_leader(stream: Affected) -> Problem {
    STREAM_UNAVAILABLE.of(stream, NO_LEADER)
}

#[must_use]
pub fn all_replicas_offline(stream: Affected) -> Problem {
    STREAM_UNAVAILABLE.of(stream, ALL_OFFLINE)
}

#[must_use]
pub fn all_replicas_removed(stream: Affected) -> Problem {
    STREAM_UNAVAILABLE.of(stream, ALL_REMOVED)
}

/// Whether the problem is that a stream has no leader. A leader can report its stream as unavailable for other reasons.
#[must_use]
pub fn is_leaderless(problem: &Problem) -> bool {
    problem.is(STREAM_UNAVAILABLE) && [NO_LEADER, ALL_OFFLINE, ALL_REMOVED].contains(&problem.cause.as_str())
}

/// The stream has a leader, but `server` sees none.
#[must_use]
pub fn out_of_contact(stream: Affected, server: &str) -> Problem {
    SERVER_UNHEALTHY.of(stream.on(server), format!("{server} is not in contact with the stream's leader"))
}

/// A failure of the health check of `server`.
#[must_use]
pub fn failed_check(server: &str, failure: &healthz::Problem) -> Problem {
    match failure.stream() {
        Some((account, name)) => SERVER_UNHEALTHY
            .of(Affected::stream(account, name).on(server), format!("{server} {}", failure.reason())),
        None => SERVER_UNHEALTHY.of(Affected::server(server), &failure.error),
    }
}

/// The problem of a stream that has `actual` replicas, if it should have more.
#[must_use]
pub fn missing_replicas(stream: &Affected, actual: usize, config: &StreamConfig) -> Option<Problem> {
    let wanted = config.replica_count();
    (actual < wanted)
        .then(|| STREAM_DEGRADED.of(stream.clone(), format!("has {actual} of {wanted} replicas")))
}

/// The problem of a stream's mirror or source, if it has an error.
#[must_use]
pub fn broken_origin(stream: &Affected, origin: &StreamSourceInfo) -> Option<Problem> {
    let cause = format!("cannot copy from {}: {}", origin.name, origin.error.as_ref()?.description);
    Some(MIRROR_BROKEN.of(Affected { remote_stream: Some(origin.name.clone()), ..stream.clone() }, cause))
}
