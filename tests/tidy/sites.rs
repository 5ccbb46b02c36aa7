//! The rules between sites see only the parts of a stream that are lent to them (broker/design/structure.md).

use crate::{SourceFile, code, demand_none, holds_word, product_sources};

const SITE: &str = "broker/jetstream/core/src/stream/site";

fn machine_in(file: &SourceFile) -> Option<String> {
    let is_rule = file.path.strip_prefix(SITE).is_some_and(|rest| rest == ".rs" || rest.starts_with('/'));
    (is_rule && code(&file.text).iter().any(|line| holds_word(line, "StreamMachine")))
        .then(|| format!("{}: names `StreamMachine`; borrow a part of it, or return an effect", file.path))
}

#[test]
fn no_rule_between_sites_names_the_state_machine() {
    demand_none(&product_sources().iter().filter_map(machine_in).collect::<Vec<_>>());
}

#[test]
fn the_state_machine_is_found_only_in_the_rules() {
    let is_found = |rest: &str| {
        machine_in(&SourceFile { path: format!("{SITE}{rest}"), text: "impl StreamMachine {}".to_owned() })
            .is_some()
    };

    assert_eq!([".rs", "/cut.rs", "_commands.rs"].map(is_found), [true, true, false]);
}
