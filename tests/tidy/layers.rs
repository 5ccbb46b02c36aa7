//! The layer order of the top-level modules inside a crate. Test code is exempt.

use crate::{SourceFile, code, demand_none, product_sources};

/// Stands for the crate's root, and for the modules that an order does not list.
const REST: &str = "*";

/// The sources of a crate and its layers, from the bottom up. A module imports only from those before it.
const ORDERS: &[(&str, &[&[&str]])] = &[
    ("broker/base/runtime/src/", &[&[REST, "net"]]),
    ("broker/base/config/src/", &[&["jwt", REST, "account"]]),
    ("broker/messaging/cluster/src/", &[&[REST, "site"]]),
    ("broker/jetstream/meta/src/", &[JETSTREAM_BASE, &[REST]]),
    ("broker/jetstream/api/src/", &[JETSTREAM_BASE, JETSTREAM, &[REST]]),
    ("broker/server/node/src/", &[&["resolver", "protocols", "monitor", REST, "offline"]]),
];

/// `levee-jetstream` names these through its own root.
const JETSTREAM_BASE: &[&str] = &[
    "identity",
    "Identity",
    "api_stats",
    "ApiCalls",
    "json_size",
    "lanes",
    "spans",
    "permits",
    "checkpoint",
    "local_api",
    "leader_wait",
    "directory",
    "forward",
    "leaf_interest",
    "meta",
    "nodes",
    "server",
    "peer_info",
    "advisory",
    "quota",
    "remote_request",
    "resources",
    "tier_ownership",
];

const JETSTREAM: &[&str] = &[
    "consumer",
    "stream",
    // The duties of leaders.
    "tiering",
    "mirror",
    "replication",
    "backup",
    // Maintenance.
    "repair",
    "rebuild",
    "scrub",
    "balance",
    "membership",
    "recovery",
    "reconcile",
    "proxy",
    // Only what follows sees the whole subsystem.
    "subsystem",
    "JetStream",
    "health",
    "readiness",
    "upgrade",
    "api",
    "remote_api",
    "services",
    "peer_frames",
    "rpcs",
];

fn is_name_char(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}

/// The offsets at which the paths of a use tree begin: one for `a::{b, c}`, two for `{a::{b, c}, d}`.
fn path_starts(tree: &str) -> Vec<usize> {
    if !tree.starts_with('{') {
        return vec![0];
    }
    let (mut starts, mut depth, mut is_start) = (Vec::new(), 0, true);
    for (at, c) in tree.char_indices() {
        match c {
            '{' => depth += 1,
            '}' if depth == 1 => break,
            '}' => depth -= 1,
            ',' if depth == 1 => is_start = true,
            _ if is_start && !c.is_whitespace() => {
                starts.push(at);
                is_start = false;
            }
            _ => {}
        }
    }
    starts
}

/// The top-level modules that `crate::` paths name, in imports or inline, each with its line.
fn named_modules(code: &str) -> Vec<(usize, &str)> {
    let mut modules = Vec::new();
    for (at, prefix) in code.match_indices("crate::") {
        if code[..at].ends_with(is_name_char) {
            continue;
        }
        let tree = at + prefix.len();
        for start in path_starts(&code[tree..]) {
            let (before, path) = code.split_at(tree + start);
            let module = path.split(|c| !is_name_char(c)).next().unwrap_or_default();
            modules.push((before.matches('\n').count() + 1, module));
        }
    }
    modules
}

fn wrong_imports(file: &SourceFile, sources: &str, layers: &[&str]) -> Vec<String> {
    let Some(path) = file.path.strip_prefix(sources) else { return Vec::new() };
    if path.ends_with("testing.rs") {
        return Vec::new();
    }
    let position = |module: &str| layers.iter().position(|layer| *layer == module);
    let rank = |module: &str| position(module).or_else(|| position(REST));
    let layer = path.split(['/', '.']).next().unwrap_or_default();
    let code = code(&file.text).join("\n");
    let wrong = named_modules(&code).into_iter().filter(|(_, module)| rank(module) > rank(layer));
    wrong
        .map(|(line, module)| format!("{}:{line}: {layer} must not import `crate::{module}`", file.path))
        .collect()
}

#[test]
fn modules_import_only_from_lower_layers() {
    let files = product_sources();

    let findings = ORDERS.iter().flat_map(|(sources, layers)| {
        files.iter().flat_map(move |file| wrong_imports(file, sources, &layers.concat()))
    });
    demand_none(&findings.collect::<Vec<_>>());
}

#[test]
fn the_layer_rule_finds_what_it_is_for() {
    let findings = |path: &str, text: &str| {
        let file = SourceFile { path: format!("src/{path}"), text: text.to_owned() };
        wrong_imports(&file, "src/", &["net", "config", "auth", "router", "cluster", "site", "monitor", REST])
    };
    let in_router = |text: &str| findings("router/table.rs", text).len();

    assert_eq!(in_router("use crate::config::Config;\nuse crate::router::{Route, node};\n"), 0);
    assert_eq!(in_router("use crate::cluster::Peers;\n"), 1);
    assert_eq!(in_router("use crate::monitor as reports;\n"), 1);
    assert_eq!(in_router("let peers = crate::cluster::Peers::new(crate::node::id());\n"), 2);
    assert_eq!(in_router("use crate::{net::{tcp, node}, site::{a, b::{c, d}}, auth, monitor};\n"), 2);
    assert_eq!(in_router("use crate::*;\n"), 1);
    assert_eq!(in_router("use crate::Node;\n"), 1);
    assert_eq!(in_router("/// See [`crate::node`].\nuse other_crate::node;\n"), 0);
    assert_eq!(in_router("#[cfg(test)]\nmod tests {\n    use crate::node::Node;\n}\n"), 0);
    assert_eq!(
        findings("auth/mod.rs", "use crate::{\n    config::Config,\n    router::Router,\n};\n"),
        ["src/auth/mod.rs:3: auth must not import `crate::router`"]
    );
    assert_eq!(findings("lib.rs", "use crate::monitor::Monitor;\n").len(), 0);
    assert_eq!(findings("router/testing.rs", "use crate::node::Node;\n").len(), 0);
}
