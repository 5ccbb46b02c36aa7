//! Only `protocol` spells the subjects of the JetStream API. Other code uses its table of endpoints and its typed calls.

use crate::{SourceFile, code, demand_none, product_sources};

/// The directories that the rule covers.
const COVERED: &[&str] = &["broker/", "cli/"];
const TABLE: &str = "protocol/src/api/endpoints/mod.rs";

/// The API's prefix, and the fixed tokens of each endpoint. A single token such as `INFO` has other meanings too.
fn spellings(table: &str) -> Vec<&str> {
    let rows =
        code(table).into_iter().skip_while(|line| *line != "endpoints! {").take_while(|line| *line != "}");
    let words = rows.filter_map(|row| row.split('"').nth(1)).filter(|words| words.contains('.'));
    words.chain(["$JS.API", "}.API"]).collect()
}

fn spelled(file: &SourceFile, spellings: &[&str]) -> Vec<String> {
    let lines = code(&file.text).into_iter().enumerate();
    let found =
        lines.filter_map(|(at, line)| Some((at + 1, spellings.iter().find(|words| line.contains(**words))?)));
    found
        .map(|(line, words)| format!("{}:{line}: `{words}` belongs to levee_protocol::api", file.path))
        .collect()
}

#[test]
fn only_the_protocol_crate_spells_api_subjects() {
    let sources = product_sources();
    let table = sources.iter().find(|file| file.path == TABLE).expect("the table of endpoints exists");
    let spellings = spellings(&table.text);
    let check = |text: &str| {
        spelled(&SourceFile { path: "a.rs".to_owned(), text: text.to_owned() }, &spellings).len()
    };
    assert_eq!(check("request(&format!(\"STREAM.INFO.{name}\"));\nlet all = \"$JS.API.>\";"), 2);
    assert_eq!(check("// Like `$JS.API.STREAM.INFO`.\nwrite(\"INFO\");"), 0);

    let covered = sources.iter().filter(|file| COVERED.iter().any(|dir| file.path.starts_with(dir)));
    demand_none(&covered.flat_map(|file| spelled(file, &spellings)).collect::<Vec<_>>());
}
