//! The manual agrees with the code that it quotes, and its index and anchors are complete.

use std::collections::BTreeSet;
use std::fs;

use crate::{demand_none, files, local_links, root};

const DESIGN: &str = "broker/design/";
const MANUAL: &str = "deploy/docs/";

fn read(path: &str) -> String {
    fs::read_to_string(root().join(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
}

#[test]
fn the_clients_page_shows_the_python_program_as_it_is() {
    let block = format!("```python\n{}```\n", read("deploy/clients/python/orders.py"));

    assert!(
        read("deploy/docs/build/clients.md").contains(&block),
        "copy orders.py into deploy/docs/build/clients.md"
    );
}

/// The number and the status of each of Levee's errors, from lines that begin with those two.
fn error_codes(text: &str) -> BTreeSet<(u16, u16)> {
    let row = |line: &str| {
        let mut words = line.split([' ', '|']).filter(|word| !word.is_empty());
        Some((words.next()?.parse().ok()?, words.next()?.parse().ok()?))
    };
    text.lines().filter_map(row).filter(|(number, _)| *number > 60_000).collect()
}

#[test]
fn the_errors_page_has_exactly_the_error_codes_of_levee() {
    let defined = error_codes(&read("protocol/src/api/error.rs"));
    let documented = error_codes(&read("deploy/docs/reference/errors.md"));
    assert!(defined.contains(&(60002, 503)), "the table of errors has another form");

    let findings = defined.symmetric_difference(&documented).map(|error @ (number, status)| {
        let action = if defined.contains(error) { "add" } else { "remove" };
        format!("deploy/docs/reference/errors.md: {action} the row of error {number} with status {status}")
    });
    demand_none(&findings.collect::<Vec<_>>());
}

#[test]
fn the_index_lists_every_page() {
    let documents = files(".md");

    for dir in [MANUAL, DESIGN] {
        let links = local_links(&read(&format!("{dir}README.md")));
        let pages = documents.iter().filter_map(|page| page.path.strip_prefix(dir));
        let unlisted =
            pages.filter(|page| *page != "README.md" && !links.iter().any(|(_, target)| target == page));
        demand_none(&unlisted.map(|page| format!("{dir}README.md: list {page}")).collect::<Vec<_>>());
    }
}

/// The file names of the design pages that a text cites by their paths.
fn cited_pages(text: &str) -> Vec<&str> {
    let ends_name = |c: char| !c.is_alphanumeric() && !matches!(c, '-' | '_' | '.');
    let names = text.split(DESIGN).skip(1).filter_map(|rest| rest.split(ends_name).next());
    names.map(|name| name.trim_end_matches('.')).collect()
}

#[test]
fn comments_cite_design_pages_that_exist() {
    assert_eq!(cited_pages(&format!("A rule ({DESIGN}a-b.md). See {DESIGN}c.md.")), ["a-b.md", "c.md"]);

    let mut findings = Vec::new();
    for file in files(".rs").into_iter().chain(files(".toml")) {
        for page in cited_pages(&file.text) {
            if !root().join(DESIGN).join(page).exists() {
                findings.push(format!("{}: {DESIGN}{page} does not exist", file.path));
            }
        }
    }
    demand_none(&findings);
}

/// The pages that a text names by their paths in the source or in the package, each with its anchor if it has one.
fn named_pages(text: &str) -> Vec<&str> {
    let ends_name = |c: char| !c.is_alphanumeric() && !matches!(c, '-' | '_' | '.' | '/' | '#');
    let rests = [MANUAL, "/usr/share/doc/levee/"].into_iter().flat_map(|dir| text.split(dir).skip(1));
    let names = rests.filter_map(|rest| rest.split(ends_name).next()).map(|name| name.trim_end_matches('.'));
    names.filter(|name| name.contains(".md") && !name.starts_with("CHANGELOG")).collect()
}

/// Help texts, alerts, units and comments name pages where no test of links sees them.
#[test]
fn the_pages_that_other_files_name_exist() {
    assert_eq!(named_pages(&format!("See {MANUAL}a/b.md#c, or {MANUAL}d.md.")), ["a/b.md#c", "d.md"]);

    let kinds = [".rs", ".py", ".yml", ".yaml", ".conf", ".service", ".timer", "postinst"];
    let mut findings = Vec::new();
    for file in kinds.into_iter().flat_map(files) {
        for name in named_pages(&file.text) {
            let (page, anchor) = name.split_once('#').unwrap_or((name, ""));
            let text = fs::read_to_string(root().join(MANUAL).join(page));
            if !text.is_ok_and(|text| anchor.is_empty() || anchors(&text).contains(anchor)) {
                findings.push(format!("{}: the manual has no {name}", file.path));
            }
        }
    }
    demand_none(&findings);
}

/// The anchors that GitHub gives the headings of a page.
fn anchors(page: &str) -> BTreeSet<String> {
    let outside_code = page.split("```").step_by(2).flat_map(str::lines);
    let headings = outside_code.filter_map(|line| line.strip_prefix('#'));
    let anchor = |heading: &str| {
        let text = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        text.chars().filter(|c| c.is_alphanumeric() || matches!(c, '-' | '_')).collect()
    };
    headings.map(anchor).collect()
}

#[test]
fn anchors_in_documents_lead_to_a_heading() {
    assert_eq!(
        Vec::from_iter(anchors("# From 0.1.0\n```\n# a comment\n```\n## Damage in `db/`\n")),
        ["damage-in-db", "from-010"]
    );

    let mut findings = Vec::new();
    for document in files(".md") {
        let path = root().join(&document.path);
        let targets = document.text.split("](").skip(1).filter_map(|rest| rest.split(')').next());
        for (page, anchor) in targets.filter_map(|target| target.split_once('#')) {
            // Other links are addresses, or are left to the test of links.
            let text = if page.is_empty() {
                Ok(document.text.clone())
            } else {
                fs::read_to_string(path.with_file_name(page))
            };
            if text.is_ok_and(|text| !anchors(&text).contains(anchor)) {
                findings.push(format!("{}: {page}#{anchor} is no heading", document.path));
            }
        }
    }
    demand_none(&findings);
}
