//! A protocol is one crate: the code of the broker's other crates does not name it. Comments and tests are exempt.

use crate::{SourceFile, code, demand_none, product_sources};

/// In lowercase, without spaces and underscores. A plain "gateway" is a different feature of nats-server.
const NAMES: &[&str] = &["mqtt", "sparkplug", "kafka", "eventgateway", "leveegateway"];

/// The crates in `broker/` that are frontends, or that only those use or build on.
const ABOVE: &[&str] = &["protocols/"];

/// Files in `broker/`, and why each may name a frontend. A new protocol needs none of these.
const EXEMPT: &[(&str, &str)] = &[
    ("base/config/src/accounts.rs", "nats-server's `allowed_connection_types`"),
    ("base/auth/src/credentials.rs", "nats-server's connection types, and what differs by them"),
    ("base/auth/src/callout.rs", "nats-server's claims of an authorization request"),
    ("messaging/router/src/sink.rs", "nats-server's kinds of connections"),
    ("messaging/frontend/src/nats/other_account.rs", "tells reads from changes on a NATS API subject"),
    ("jetstream/api/src/api/mod.rs", "lists every variant of `Endpoint`"),
    ("server/monitor/src/http/connz.rs", "nats-server's `mqtt_client` field and filter"),
    ("server/monitor/src/system/options.rs", "the same filter in a system request"),
    ("server/monitor/src/system/events.rs", "nats-server's `client_id` field"),
    ("base/reports/src/connz.rs", "the same field in the report"),
];

fn named_frontends(file: &SourceFile) -> Vec<String> {
    let Some(path) = file.path.strip_prefix("broker/") else { return Vec::new() };
    if ABOVE.iter().any(|above| path.starts_with(above)) {
        return Vec::new();
    }
    let findings = code(&file.text).into_iter().enumerate().filter_map(|(at, line)| {
        let line = line.to_lowercase().replace([' ', '_'], "");
        let name = NAMES.iter().find(|name| line.contains(**name))?;
        Some(format!(
            "{}:{}: only its own crate may name {name}; use a hook of `Protocol`",
            file.path,
            at + 1
        ))
    });
    findings.collect()
}

#[test]
fn the_broker_does_not_name_a_frontend() {
    let is_exempt = |file: &SourceFile| EXEMPT.iter().any(|(path, _)| file.path == format!("broker/{path}"));

    let sources = product_sources();
    demand_none(
        &sources.iter().filter(|file| !is_exempt(file)).flat_map(named_frontends).collect::<Vec<_>>(),
    );
}

#[test]
fn every_exemption_is_needed() {
    let sources = product_sources();
    let is_needed = |path: &str| {
        sources.iter().any(|file| file.path == format!("broker/{path}") && !named_frontends(file).is_empty())
    };

    let needless = EXEMPT.iter().filter(|(path, _)| !is_needed(path));
    demand_none(
        &needless
            .map(|(path, reason)| format!("{path} no longer needs its exemption: {reason}"))
            .collect::<Vec<_>>(),
    );
}

#[test]
fn the_frontend_rule_finds_what_it_is_for() {
    let findings = |path: &str, text: &str| {
        named_frontends(&SourceFile { path: format!("broker/{path}"), text: text.to_owned() }).len()
    };

    assert_eq!(
        findings("server/node/src/a.rs", "let port = MqttPort::new();\nconfig.levee.event_gateway;\n"),
        2
    );
    assert_eq!(findings("messaging/router/src/a.rs", "const PREFIX: &str = \"$KAFKA.\";\n"), 1);
    assert_eq!(findings("server/node/src/a.rs", "// MQTT does this.\nReport::Gatewayz\n"), 0);
    assert_eq!(findings("protocols/mqtt/src/a.rs", "pub struct Mqtt;\n"), 0);
}
