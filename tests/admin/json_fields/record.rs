//! The fields that a scenario prints, and the file that records them.
//!
//! A line is a source and a path, and a type unless the value was null or empty: `levee status: .servers[].name string`.

use std::collections::BTreeSet;
use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use levee_tests::cluster::Cluster;
use levee_tests::wait::{PATIENCE, wait_until};
use serde_json::{Value, json};

use crate::command::{levee, select_context};

/// A partitioned stream of the scenarios, and a partition. Lists of streams are recorded with these names, because an entry can
/// disappear while others keep its fields.
const NAMES: [&str; 2] = ["P", "P~0"];

#[derive(Default)]
pub(super) struct Fields(BTreeSet<String>);

impl Fields {
    /// Runs a command with `--json` against the first running server, and adds its fields.
    pub(super) async fn run(&mut self, cluster: &Cluster, command: &str, flags: &str) -> Result<()> {
        self.add(&format!("levee {command}"), &printed(cluster, command, flags).await?);
        Ok(())
    }

    /// Like [`Self::run`], but repeats the command until its compact output contains `text`.
    pub(super) async fn poll(
        &mut self,
        cluster: &Cluster,
        command: &str,
        flags: &str,
        text: &str,
    ) -> Result<()> {
        let document = wait_until(&format!("levee {command} prints {text}"), PATIENCE, async || {
            let document = printed(cluster, command, flags).await?;
            ensure!(document.to_string().contains(text), "{document}");
            Ok(Some(document))
        })
        .await?;
        self.add(&format!("levee {command}"), &document);
        Ok(())
    }

    pub(super) fn add(&mut self, source: &str, document: &Value) {
        self.add_at(format!("{source}: "), document);
    }

    fn add_at(&mut self, path: String, value: &Value) {
        let kind = match value {
            Value::Null => "",
            Value::Bool(_) => " boolean",
            Value::Number(_) => " number",
            Value::String(text) => {
                if path.contains(": .streams[]") && NAMES.contains(&text.as_str()) {
                    self.0.insert(format!("{path} string {text}"));
                }
                " string"
            }
            Value::Array(items) => {
                items.iter().for_each(|item| self.add_at(format!("{path}[]"), item));
                "[]"
            }
            Value::Object(members) => {
                members.iter().for_each(|(name, member)| self.add_at(format!("{path}.{name}"), member));
                ""
            }
        };
        self.0.insert((path + kind).trim_end().to_owned());
    }

    /// Fails if a line of the scenario's record was not printed.
    pub(super) fn check(self, scenario: &str) -> Result<()> {
        let path = directory().join(scenario).with_extension("txt");
        let recorded = std::fs::read_to_string(&path).with_context(|| path.display().to_string())?;
        let lost = self.lost(&recorded);
        ensure!(lost.is_empty(), "programs rely on these fields, which are gone:\n{}", lost.join("\n"));
        if std::env::var_os("LEVEE_RECORD_FIELDS").is_some() {
            std::fs::write(path, self.record())?;
        } else {
            ensure!(!recorded.is_empty(), "run this with LEVEE_RECORD_FIELDS=1");
        }
        Ok(())
    }

    fn lost<'a>(&self, recorded: &'a str) -> Vec<&'a str> {
        recorded.lines().filter(|line| !self.0.contains(*line) && !self.implies(line)).collect()
    }

    fn record(&self) -> String {
        self.0.iter().filter(|line| !self.implies(line)).flat_map(|line| [line, "\n"]).collect()
    }

    /// Whether another line says more about the same field.
    fn implies(&self, line: &str) -> bool {
        self.0
            .iter()
            .any(|other| other.strip_prefix(line).is_some_and(|rest| rest.starts_with([' ', '.', '['])))
    }
}

pub(super) fn directory() -> PathBuf {
    [env!("CARGO_MANIFEST_DIR"), "admin", "json_fields"].iter().collect()
}

/// The last document that a command prints. Its exit code is ignored, because some fields come only with a failure.
async fn printed(cluster: &Cluster, command: &str, flags: &str) -> Result<Value> {
    select_context(
        cluster.dir(),
        &json!({ "url": cluster.node(cluster.running().next().unwrap_or(0)).url() }),
    )?;
    let line = format!("{command} {flags} --json");
    let finished = levee(cluster.dir(), &Vec::from_iter(line.split_whitespace())).await?;
    let last = serde_json::Deserializer::from_str(&finished.stdout).into_iter().last();
    last.and_then(Result::ok).with_context(|| format!("levee {line}: {finished:?}"))
}

#[test]
fn a_lost_field_type_or_entry_is_noticed_and_an_added_one_is_not() {
    let fields = |document: Value| {
        let mut fields = Fields::default();
        fields.add("x", &document);
        fields
    };
    let record = fields(json!({ "a": null, "b": 1, "c": [], "streams": [{ "name": "P~0" }] })).record();

    let grown =
        fields(json!({ "a": 1, "b": 2, "c": [1], "d": 1, "streams": [{ "name": "P" }, { "name": "P~0" }] }));
    let broken = fields(json!({ "ab": null, "b": "1", "c": {}, "streams": [{ "name": "P" }] }));

    assert_eq!(grown.lost(&record), [""; 0]);
    assert_eq!(broken.lost(&record), ["x: .a", "x: .b number", "x: .c[]", "x: .streams[].name string P~0"]);
}
