//! The layer order of the top-level modules of `broker/src`. Test code is exempt.

use crate::{SourceFile, code, demand_none, product_sources};

const SOURCES: &str = "broker/src/";

/// From the bottom up. A module imports only from those before it.
const LAYERS: &[&str] = &[
    "runtime",
    "net",
    "jwt",
    "config",
    "account",
    "auth",
    "router",
    "cluster",
    "frontend",
    "resolver",
    "site",
    "jetstream",
    "monitor",
    "node",
    "offline",
];

/// Imports that the order would allow but that are forbidden: JetStream reaches clients through the router.
const FORBIDDEN: &[(&str, &str)] = &[("jetstream", "frontend")];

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

fn wrong_imports(file: &SourceFile) -> Vec<String> {
    let Some(path) = file.path.strip_prefix(SOURCES) else { return Vec::new() };
    if path == "lib.rs" || path.ends_with("/testing.rs") {
        return Vec::new();
    }
    let layer = path.split(['/', '.']).next().unwrap_or_default();
    let Some(rank) = LAYERS.iter().position(|known| *known == layer) else {
        return vec![format!("{}: {layer} has no place in the layer order", file.path)];
    };
    let is_allowed =
        |module: &str| LAYERS[..=rank].contains(&module) && !FORBIDDEN.contains(&(layer, module));
    let code = code(&file.text).join("\n");
    let wrong = named_modules(&code).into_iter().filter(|(_, module)| !is_allowed(module));
    wrong
        .map(|(line, module)| format!("{}:{line}: {layer} must not import `crate::{module}`", file.path))
        .collect()
}

#[test]
fn broker_modules_import_only_from_lower_layers() {
    demand_none(&product_sources().iter().flat_map(wrong_imports).collect::<Vec<_>>());
}

#[test]
fn the_layer_rule_finds_what_it_is_for() {
    let findings = |path: &str, text: &str| {
        wrong_imports(&SourceFile { path: format!("{SOURCES}{path}"), text: text.to_owned() })
    };
    let in_router = |text: &str| findings("router/table.rs", text).len();

    assert_eq!(in_router("use crate::config::Config;\nuse crate::router::{Route, node};\n"), 0);
    assert_eq!(in_router("use crate::cluster::Peers;\n"), 1);
    assert_eq!(in_router("use crate::monitor as reports;\n"), 1);
    assert_eq!(in_router("let peers = crate::cluster::Peers::new(crate::node::id());\n"), 2);
    assert_eq!(in_router("use crate::{net::{tcp, node}, site::{a, b::{c, d}}, auth, monitor};\n"), 2);
    assert_eq!(in_router("use crate::*;\n"), 1);
    assert_eq!(in_router("/// See [`crate::node`].\nuse other_crate::node;\n"), 0);
    assert_eq!(in_router("#[cfg(test)]\nmod tests {\n    use crate::node::Node;\n}\n"), 0);
    assert_eq!(
        findings("auth/mod.rs", "use crate::{\n    config::Config,\n    router::Router,\n};\n"),
        ["broker/src/auth/mod.rs:3: auth must not import `crate::router`"]
    );
    assert_eq!(findings("jetstream/mod.rs", "use crate::frontend::nats;\n").len(), 1);
    assert_eq!(findings("node.rs", "use crate::frontend::nats;\n").len(), 0);
    assert_eq!(findings("router/testing.rs", "use crate::node::Node;\n").len(), 0);
    assert_eq!(findings("mqtt/mod.rs", "").len(), 1);
}
