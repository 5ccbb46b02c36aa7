//! Findings about a configuration that loads: its warnings, its certificates, and ports without authentication.

use levee_broker::config::tls::Tls;
use levee_broker::config::{Config, Disk, Listen};
use levee_broker::node::unmigrated_streams;
use levee_broker::runtime::clock::Clock;
use levee_protocol::time::{Nanos, Timestamp};

use super::{Finding, Verdict};

const CHECK: &str = "configuration";
const EXPIRY_WARNING: Nanos = Nanos::from_secs(30 * 24 * 3600);

pub(super) fn check(config: &Config) -> Vec<Finding> {
    let valid = config
        .file
        .as_ref()
        .map_or_else(|| "no file; the defaults apply".to_owned(), |file| format!("{} is valid", file.path));
    let mut findings = vec![Verdict::Ok.of(CHECK, valid)];
    let remarks = config.warnings.iter().chain(&config.notes).cloned().chain(unmigrated_streams(config));
    findings.extend(remarks.map(|remark| Verdict::Warning.of(CHECK, remark)));
    findings.extend(open_ports(config).into_iter().map(|detail| Verdict::Warning.of("security", detail)));
    let now = Clock::system().now();
    findings.extend(tls_blocks(config).filter_map(|(purpose, tls)| {
        let not_after = tls.read(&Disk).and_then(|files| tls.keys(&files)).ok()?.not_after?;
        Some(expiry(purpose, not_after, now))
    }));
    findings
}

fn open_ports(config: &Config) -> Vec<String> {
    let mut details = Vec::new();
    let verifies_clients = config.tls.as_ref().is_some_and(|tls| tls.verify) && !config.allow_non_tls;
    let admits_anyone =
        !config.has_credentials() || config.lets_strangers_in() || config.no_auth_user.is_some();
    if admits_anyone && config.operator.is_none() && !verifies_clients && !is_loopback(&config.listen) {
        details.push(format!("clients can connect to {} without credentials", config.listen));
    }
    if let Some(cluster) = &config.cluster
        && cluster.tls.is_none()
        && cluster.authorization.is_none()
        && !is_loopback(&cluster.listen)
    {
        details
            .push(format!("any host that reaches {} can join the cluster: set cluster.tls", cluster.listen));
    }
    details
}

fn is_loopback(listen: &Listen) -> bool {
    listen.host == "localhost" || listen.host.parse().is_ok_and(|ip: std::net::IpAddr| ip.is_loopback())
}

fn tls_blocks(config: &Config) -> impl Iterator<Item = (&'static str, &Tls)> {
    let blocks = [
        ("clients", config.tls.as_ref()),
        ("WebSocket", config.websocket.as_ref().and_then(|websocket| websocket.tls.as_ref())),
        ("routes", config.cluster.as_ref().and_then(|cluster| Some(&cluster.tls.as_ref()?.common))),
        ("leaf nodes", config.leafnodes.tls.as_ref()),
        ("links", config.levee.links.as_ref().map(|links| &links.tls)),
    ];
    let of_frontends = config.frontend_ports().map(|port| (port.name, port.tls));
    blocks.into_iter().chain(of_frontends).filter_map(|(purpose, tls)| Some((purpose, tls?)))
}

fn expiry(purpose: &str, not_after: Timestamp, now: Timestamp) -> Finding {
    let (verdict, state) = if not_after <= now {
        (Verdict::Failed, "expired at")
    } else if not_after <= now.plus(EXPIRY_WARNING) {
        (Verdict::Warning, "expires soon, at")
    } else {
        (Verdict::Ok, "valid until")
    };
    verdict.of("certificate", format!("for {purpose}: {state} {not_after}"))
}
