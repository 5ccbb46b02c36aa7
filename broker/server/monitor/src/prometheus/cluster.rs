//! Gauges of the server as a cluster member: its build, health, meta group and disk.

use std::collections::BTreeMap;

use levee_config::levee::Levee;
use levee_config::{Config, LEVEE_VERSION, NATS_VERSION};
use levee_jetstream::JetStream;
use levee_jetstream::health::{HealthQuery, is_quorum_at_risk};
use levee_protocol::feature_level::FeatureLevel;
use levee_raft::Group;
use levee_replica::stream::members;
use levee_reports::varz::Varz;
use levee_runtime::metric_scope::Labels;
use levee_storage::SpaceClass;

use super::text::{Exposition, flag};
use crate::Monitor;
use crate::http::MonitoringSource as _;

pub(super) fn write_server(monitor: &Monitor, varz: &Varz, out: &mut Exposition) {
    let build = Labels::new(&[
        ("version", LEVEE_VERSION),
        ("nats_version", NATS_VERSION),
        ("server_name", varz.server_name.as_str()),
    ]);
    out.gauges("levee_build_info", "The server's version and name, as labels", [(build, 1.0)]);
    let latest = f64::from(FeatureLevel::LATEST.0);
    out.gauge("levee_feature_level_supported", "The newest feature level that this build supports", latest);
    let is_healthy = monitor.accepts_clients() && monitor.health(&HealthQuery::default()).is_empty();
    out.gauge("levee_healthy", "Whether /healthz returns 200", flag(is_healthy));
}

pub(super) fn write_meta(jetstream: &JetStream, config: &Levee, out: &mut Exposition) {
    let (level, connected, without_quorum) = jetstream.nodes.meta().read(|machine| {
        let connected: BTreeMap<String, bool> =
            machine.nodes().map(|node| (node.name.clone(), jetstream.nodes.is_connected(node.id))).collect();
        let without_quorum =
            machine.all_streams().filter(|stream| !members::has_quorum(&jetstream.nodes, stream));
        (machine.level(), connected, without_quorum.count())
    });
    out.gauge("levee_feature_level", "The cluster's feature level", f64::from(level.0));
    out.gauges(
        "levee_member_connected",
        "Whether this server is connected to a registered JetStream server; 1 for itself",
        connected.iter().map(|(name, is)| (Labels::new(&[("server", name.as_str())]), flag(*is))),
    );
    out.gauge(
        "levee_streams_without_quorum",
        "Streams of the whole cluster for which this server reaches no quorum of replicas",
        without_quorum as f64,
    );

    if let Some(last) = jetstream.nodes.meta().read(|machine| machine.last_backup()) {
        out.gauge(
            "levee_backup_age_seconds",
            "Time since the last complete backup of all accounts or, before there was one, since the first attempt",
            jetstream.server.clock().now().since(last).to_std().as_secs_f64(),
        );
    }

    let group = jetstream.nodes.meta().group();
    let leader = group.and_then(Group::leader_seen);
    let leads = leader == Some(jetstream.nodes.node());
    let is_at_risk =
        leads && group.is_some_and(|group| is_quorum_at_risk(jetstream, config, group, &group.status()));
    out.gauge(
        "levee_meta_has_leader",
        "Whether this server is in contact with a meta leader",
        flag(leader.is_some()),
    );
    out.gauge("levee_meta_is_leader", "Whether this server is the meta leader", flag(leads));
    out.gauge(
        "levee_meta_quorum_at_risk",
        "Whether this server leads the meta group, a voter is down or behind, and one more would cost the quorum",
        flag(is_at_risk),
    );
}

pub(super) fn write_storage(jetstream: &JetStream, config: &Config, out: &mut Exposition) {
    if let Some(limits) = &config.jetstream {
        // Without `max_file`, `/varz` shows a figure that is no limit.
        if let Some(max_file) = limits.max_storage {
            out.gauge(
                "levee_storage_max_file_bytes",
                "The configured limit of file streams",
                max_file as f64,
            );
        }
        out.gauge(
            "levee_storage_max_mem_bytes",
            "The limit of memory streams",
            limits.max_memory_bytes() as f64,
        );
    }
    let state_bytes = jetstream.host.memory.bytes() as f64;
    out.gauge("levee_storage_state_memory_bytes", "Estimated memory of the streams' state", state_bytes);
    let is_full = !jetstream.server.storage().has_space(SpaceClass::Messages);
    out.gauge(
        "levee_storage_disk_full",
        "Whether publishes are refused for lack of disk space",
        flag(is_full),
    );
    // A failing disk shows in `levee_healthy` and the log.
    let Ok(disk) = jetstream.server.storage().disk_usage() else { return };
    out.gauge(
        "levee_storage_disk_free_bytes",
        "Available space on the store's file system",
        disk.free as f64,
    );
    out.gauge("levee_storage_disk_size_bytes", "Size of the store's file system", disk.total as f64);
    out.gauge("levee_storage_used_bytes", "Size of the store's files", disk.used as f64);
    out.gauge(
        "levee_storage_reclaimable_bytes",
        "Space of removed messages that the store frees when the disk fills",
        jetstream.server.storage().reclaimable_bytes() as f64,
    );
}
