//! A legacy type is for other programs, so only a `released.rs` may name it (broker/design/structure.md).

use crate::{SourceFile, code, demand_none, holds_word, product_sources};

/// Each legacy type, the modules that export it, and the other files that must name it to keep a released path or signature.
const LEGACY: &[(&str, &[&str], &[&str])] = &[
    // Released traits carry `ReadFailed`, so only the variant that stands for the newer kinds is kept out.
    ("Other", &["ReadFailed"], &[]),
    ("StreamCommand", &["command", "stream", "released"], &["protocol/src/command/mod.rs"]),
    ("Endpoint", &["api", "endpoint", "released"], ENDPOINT_EXPORTS),
    ("Request", &["api", "endpoint", "released"], ENDPOINT_EXPORTS),
    ("Context", &["released"], &["broker/src/jetstream.rs"]),
    (
        "Call",
        &["kinds", "released"],
        &["broker/messaging/cluster/src/kinds.rs", "broker/messaging/cluster/src/rpc.rs"],
    ),
    (
        "MetaCommand",
        &["command", "meta", "released"],
        &["protocol/src/command/mod.rs", "protocol/src/command/meta.rs"],
    ),
];

const ENDPOINT_EXPORTS: &[&str] = &["protocol/src/api/mod.rs", "protocol/src/api/endpoint/mod.rs"];

/// Whether the code names `module::item`, also in a list of imports.
fn names(code: &str, module: &str, item: &str) -> bool {
    let list_start = format!("{module}::{{");
    let lists = code.split(&list_start).skip(1).filter_map(|rest| rest.split(';').next());
    let mut imports = lists.flat_map(|list| list.split([',', '}']));
    holds_word(code, &format!("{module}::{item}"))
        || imports.any(|import| import.split_whitespace().next() == Some(item))
}

fn legacy_types_in(file: &SourceFile) -> Vec<String> {
    if file.path.ends_with("/released.rs") {
        return Vec::new();
    }
    let code = code(&file.text).join("\n");
    let named = LEGACY.iter().filter(|(item, modules, allowed)| {
        !allowed.contains(&file.path.as_str()) && modules.iter().any(|module| names(&code, module, item))
    });
    named
        .map(|(item, ..)| format!("{}: this `{item}` is a legacy item; use the internal one", file.path))
        .collect()
}

#[test]
fn the_product_uses_no_legacy_type() {
    demand_none(&product_sources().iter().flat_map(legacy_types_in).collect::<Vec<_>>());
}

#[test]
fn a_legacy_type_is_found_however_it_is_imported() {
    let found = |path: &str, text: &str| {
        legacy_types_in(&SourceFile { path: path.to_owned(), text: text.to_owned() }).len()
    };

    assert_eq!(found("a/x.rs", "use levee_protocol::command::StreamCommand;"), 1);
    assert_eq!(found("a/x.rs", "use crate::command::{\n    Progress,\n    StreamCommand as Old,\n};"), 1);
    assert_eq!(found("a/x.rs", "let kind = kinds::Call::Api;"), 1);
    assert_eq!(found("a/x.rs", "use crate::command::{Progress, entry::StreamCommand};"), 0);
    assert_eq!(found("a/released.rs", "use levee_protocol::command::StreamCommand;"), 0);
}
