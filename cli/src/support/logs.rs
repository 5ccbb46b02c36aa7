//! The end of a log, for the bundle.

use std::fs::File;
use std::io::{Read as _, Seek as _, SeekFrom};
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context as _, ensure};

use crate::table::printable;

const FILE_BYTES_MAX: u64 = 8 << 20;
const JOURNAL_LINES_MAX: u32 = 50_000;
/// journald splits longer lines.
const JOURNAL_LINE_BYTES: usize = 48 << 10;

pub(super) fn of_file(path: &Path) -> anyhow::Result<String> {
    let read = || {
        // Opening a pipe or a terminal would block.
        let metadata = path.metadata()?;
        ensure!(metadata.is_file(), "not a regular file");
        let start = metadata.len().saturating_sub(FILE_BYTES_MAX);
        let (mut file, mut bytes) = (File::open(path)?, Vec::new());
        file.seek(SeekFrom::Start(start))?;
        file.take(FILE_BYTES_MAX).read_to_end(&mut bytes)?;
        // A partial first line could be the end of a secret, which no pattern matches.
        let first =
            if start == 0 { 0 } else { memchr::memchr(b'\n', &bytes).map_or(bytes.len(), |at| at + 1) };
        Ok(without_traces(&bytes[first..]))
    };
    read().with_context(|| path.display().to_string())
}

pub(super) fn of_unit(unit: &str) -> anyhow::Result<String> {
    let mut command = Command::new("journalctl");
    command.args([format!("--unit={unit}"), format!("--lines={JOURNAL_LINES_MAX}")]);
    command.args(["--output=short-iso", "--no-pager", "--quiet"]).stdin(Stdio::null());
    let output = command.output().context("run journalctl")?;
    ensure!(output.status.success(), "journalctl: {}", String::from_utf8_lossy(&output.stderr).trim());
    ensure!(!output.stdout.is_empty(), "the journal has no entries of {unit} that this user may read");
    Ok(without_traces(&output.stdout))
}

/// Trace lines show the protocol, with messages.
fn without_traces(log: &[u8]) -> String {
    let (mut kept, mut continues_trace) = (String::new(), false);
    for line in String::from_utf8_lossy(log).lines() {
        let is_trace = continues_trace || line.contains("[TRC]") || line.contains(r#""level":"trace""#);
        continues_trace = is_trace && line.len() >= JOURNAL_LINE_BYTES;
        if !is_trace {
            kept.extend([printable(line).as_str(), "\n"]);
        }
    }
    kept
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trace_lines_are_dropped_with_the_parts_that_the_journal_split_off() {
        let long = "x".repeat(JOURNAL_LINE_BYTES);
        let log = format!("[INF] a\n[TRC] {long}\n{long}\nrest\n[WRN] b\n{{\"level\":\"trace\"}}\npanic\n");

        assert_eq!(without_traces(log.as_bytes()), "[INF] a\n[WRN] b\npanic\n");
    }
}
