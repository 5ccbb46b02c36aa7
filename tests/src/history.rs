//! Histories of key-value operations, and their check for linearizability by Porcupine, through the program
//! in `tests/linearizability`.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use serde_json::json;

/// One operation of one client. A get that failed is left out, because it shows and changes nothing.
#[derive(Clone, Debug)]
pub struct Operation {
    /// The client's number.
    pub client: usize,
    /// The key.
    pub key: String,
    /// The request and its outcome.
    pub action: Action,
    /// How long each value of the key lives. Zero if it does not expire.
    pub ttl: Duration,
    /// A time before the request was sent, since the start of the history.
    pub called: Duration,
    /// A time after the response arrived.
    pub returned: Duration,
}

/// A request and its outcome.
#[derive(Clone, Debug)]
pub enum Action {
    /// A get, with the value and the revision if the key exists.
    Get(Option<(String, u64)>),
    /// A write of this value, if the key does not exist.
    Create(String, Written),
    /// A write of this value, if the key has this revision. An earlier response must have shown the revision.
    Update(String, u64, Written),
}

/// The outcome of a write.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Written {
    /// It was stored with this revision.
    Revision(u64),
    /// It was rejected, because its condition did not hold.
    Conflict,
    /// It may take effect at any time after its call, or never.
    Unknown,
}

/// The result of a check.
#[derive(Debug, Eq, PartialEq)]
pub enum Verdict {
    /// The history is linearizable.
    Linearizable,
    /// It is not; contains the checker's output, with the operations of the first such key.
    Violation(String),
}

/// Writes a history to `file` and runs `checker` on it.
///
/// # Errors
/// When the checker reaches no verdict.
pub async fn check(checker: &Path, history: &[Operation], file: &Path) -> Result<Verdict> {
    let lines: Vec<String> = history.iter().map(Operation::to_json).collect();
    std::fs::write(file, lines.join("\n")).with_context(|| format!("write {}", file.display()))?;
    let run = tokio::process::Command::new(checker).arg(file).kill_on_drop(true).output();
    let done = run.await.with_context(|| format!("run {}", checker.display()))?;
    let output = String::from_utf8_lossy(&[done.stdout, done.stderr].concat()).into_owned();
    match done.status.code() {
        Some(0) => Ok(Verdict::Linearizable),
        Some(1) => Ok(Verdict::Violation(output)),
        _ => bail!("{} ended with {}: {output}", checker.display(), done.status),
    }
}

impl Operation {
    fn to_json(&self) -> String {
        let (kind, value, expected, (outcome, revision)) = match &self.action {
            Action::Get(None) => ("get", "", 0, ("not_found", 0)),
            Action::Get(Some((value, revision))) => ("get", value.as_str(), 0, ("ok", *revision)),
            Action::Create(value, written) => ("create", value.as_str(), 0, written.parts()),
            Action::Update(value, expected, written) => {
                ("update", value.as_str(), *expected, written.parts())
            }
        };
        let nanos = |time: Duration| i64::try_from(time.as_nanos()).unwrap_or(i64::MAX);
        let line = json!({
            "client": self.client, "key": self.key, "kind": kind, "value": value, "expected": expected,
            "outcome": outcome, "revision": revision, "call": nanos(self.called), "return": nanos(self.returned),
            "ttl": nanos(self.ttl),
        });
        line.to_string()
    }
}

impl Written {
    fn parts(self) -> (&'static str, u64) {
        match self {
            Self::Revision(revision) => ("ok", revision),
            Self::Conflict => ("conflict", 0),
            Self::Unknown => ("unknown", 0),
        }
    }
}
