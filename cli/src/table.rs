//! Aligned tables, and the way that amounts are written in them.

use std::io::Write as _;

use indicatif::{HumanBytes, HumanCount};
use levee_protocol::api::site::Lag;
use levee_protocol::time::Nanos;
use tabwriter::TabWriter;

/// The cell for a value that does not apply.
pub(crate) const NONE: &str = "-";

/// Columns that are empty in all rows are left out.
pub(crate) fn render<const N: usize>(
    header: [&str; N],
    rows: impl IntoIterator<Item = [String; N]>,
) -> String {
    let rows: Vec<[String; N]> = rows.into_iter().collect();
    let used: Vec<usize> = (0..N).filter(|column| rows.iter().any(|row| !row[*column].is_empty())).collect();
    let rows = std::iter::once(header.map(str::to_owned)).chain(rows);
    align(rows.map(|row| used.iter().map(|column| row[*column].clone()).collect::<Vec<_>>()))
}

/// A line for each row, with two spaces between the columns.
pub(crate) fn align(rows: impl IntoIterator<Item = impl AsRef<[String]>>) -> String {
    let mut table = TabWriter::new(Vec::new()).minwidth(0).padding(2);
    for row in rows {
        let cells: Vec<String> = row.as_ref().iter().map(|cell| printable(cell)).collect();
        writeln!(table, "{}", cells.join("\t")).expect("writing to memory does not fail");
    }
    let text = table.into_inner().expect("writing to memory does not fail");
    String::from_utf8_lossy(&text).lines().flat_map(|line| [line.trim_end(), "\n"]).collect()
}

/// Names and errors come from servers and their clients, and must not control the terminal.
pub(crate) fn printable(text: &str) -> String {
    // Unicode's separators of lines, and its controls of the direction of text, which would reorder a row.
    let changes_layout = |char| matches!(char, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    text.chars()
        .map(
            |char| if char.is_control() || changes_layout(char) { char::REPLACEMENT_CHARACTER } else { char },
        )
        .collect()
}

/// Writes to stdout. A closed pipe does not stop a failover halfway.
pub(crate) fn print(text: &str) {
    let _ = std::io::stdout().write_all(text.as_bytes());
}

/// Writes the document of `--json`.
pub(crate) fn print_json(document: &impl serde::Serialize) -> serde_json::Result<()> {
    print(&(serde_json::to_string_pretty(document)? + "\n"));
    Ok(())
}

/// `1 stream`, `1,200 messages`.
pub(crate) fn count(number: u64, noun: &str) -> String {
    format!("{} {noun}{}", HumanCount(number), if number == 1 { "" } else { "s" })
}

pub(crate) fn duration(span: Nanos) -> String {
    let span = span.to_std();
    match span.as_secs() {
        0 if span.as_millis() < 10 => format!("{:.1} ms", span.as_secs_f64() * 1000.0),
        0 => format!("{} ms", span.as_millis()),
        1..120 => format!("{:.1} s", span.as_secs_f64()),
        seconds @ 120..7200 => format!("{} min", seconds / 60),
        seconds => format!("{} h", seconds / 3600),
    }
}

/// How far a copy was behind at the last contact.
pub(crate) fn lag(lag: Option<&Lag>) -> String {
    match lag.filter(|lag| lag.last_contact.is_some()) {
        None => "unknown".to_owned(),
        Some(lag) if lag.messages == 0 => "0".to_owned(),
        Some(lag) => {
            format!("{}, {}, {}", count(lag.messages, "message"), HumanBytes(lag.bytes), duration(lag.time))
        }
    }
}

pub(crate) fn last_contact(lag: Option<&Lag>) -> String {
    lag.and_then(|lag| lag.last_contact)
        .map_or_else(|| "unknown".to_owned(), |ago| format!("{} ago", duration(ago)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_aligned_and_empty_ones_left_out() {
        let rows = [["ORDERS", "", "1"], ["A\x1b", "", "22"]].map(|row| row.map(str::to_owned));

        assert_eq!(render(["NAME", "ERROR", "N"], rows), "NAME    N\nORDERS  1\nA\u{fffd}      22\n");
    }

    #[test]
    fn a_wide_character_takes_two_columns_and_a_tab_starts_none() {
        let rows = [["\u{6ce8}\u{6587}\u{66f8}", "1"], ["e\u{301}", "2"], ["a\tb", ""]];

        assert_eq!(
            render(["NAME", "N"], rows.map(|row| row.map(str::to_owned))),
            "NAME    N\n\u{6ce8}\u{6587}\u{66f8}  1\ne\u{301}       2\na\u{fffd}b\n"
        );
    }

    #[test]
    fn a_lag_without_contact_is_unknown_and_not_zero() {
        let behind = Lag { messages: 1200, bytes: 2048, time: Nanos::from_millis(1500), ..Lag::default() };

        assert_eq!(lag(Some(&Lag::default())), "unknown");
        assert_eq!(
            lag(Some(&Lag { last_contact: Some(Nanos::ZERO), ..behind })),
            "1,200 messages, 2.00 KiB, 1.5 s"
        );
    }
}
