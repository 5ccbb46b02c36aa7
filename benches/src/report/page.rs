//! The results page: a template without figures, filled with the measurements.

use std::fmt::Write as _;

use crate::report::table::{self, APPLICATION, DISK, FLOOR, LATENCY, OTHER, THROUGHPUT, Table};
use crate::report::{Measured, selection};
use crate::results::{Results, Setting};

const TEMPLATE: &str = include_str!("page.template");
/// The sections after this line have the results of other commands, and are edited by hand.
const KEPT_FROM: &str = "<!-- cargo compare --write keeps the rest of this file. -->";

/// The page, followed by the sections of the `previous` one that are not generated.
#[must_use]
pub fn updated(previous: &str, results: &Results) -> String {
    let page = text(results);
    match previous.find(KEPT_FROM) {
        Some(start) => format!("{}\n\n{}", page.trim_end(), &previous[start..]),
        None => page,
    }
}

/// Whether a table of the page has this row.
#[must_use]
pub fn has_row(name: &str) -> bool {
    let tables = [
        selection::APPLICATION,
        selection::CORE,
        selection::PUBLISHING,
        selection::READING,
        selection::LATENCY,
        selection::FLOOR,
        selection::DISK,
    ];
    tables.iter().any(|rows| rows.contains(&name)) || selection::RESOURCES.iter().any(|(row, _)| *row == name)
}

fn text(results: &Results) -> String {
    let rows = |table: &Table, names: &[&str]| {
        table.of_lines(names.iter().filter_map(|name| (table.line)(&Measured::of(name, results)?)))
    };
    let resources = selection::RESOURCES
        .iter()
        .filter_map(|(name, figure)| table::one_figure(&Measured::of(name, results)?, *figure));
    let application = [APPLICATION, OTHER].map(|table| rows(&table, selection::APPLICATION)).join("\n");
    let mut page = TEMPLATE.to_owned();
    for (place, text) in [
        ("{{application}}", application),
        ("{{core}}", rows(&THROUGHPUT, selection::CORE)),
        ("{{publishing}}", rows(&THROUGHPUT, selection::PUBLISHING)),
        ("{{reading}}", rows(&THROUGHPUT, selection::READING)),
        ("{{latency}}", rows(&LATENCY, selection::LATENCY)),
        ("{{floor}}", rows(&FLOOR, selection::FLOOR)),
        ("{{disk}}", rows(&DISK, selection::DISK)),
        ("{{resources}}", OTHER.of_lines(resources)),
        ("{{setting}}", setting(results)),
    ] {
        page = page.replace(place, if text.trim().is_empty() { "No run is recorded." } else { text.trim() });
    }
    page
}

fn setting(results: &Results) -> String {
    let mut text = String::new();
    let different = |of: fn(&Setting) -> &str| {
        let mut values: Vec<&str> = Vec::new();
        for setting in results.settings() {
            if !of(setting).is_empty() && !values.contains(&of(setting)) {
                values.push(of(setting));
            }
        }
        values
    };
    let _ = writeln!(text, "```\n{}\n```\n", different(|setting| &setting.command).join("\n"));
    for (name, values) in [
        ("Machine", different(|setting| &setting.machine)),
        ("File system", different(|setting| &setting.file_system)),
        ("A synced write of 4 KiB (median), and synced writes of 1 MiB", different(|setting| &setting.disk)),
        (
            "Pauses of all CPUs while they are busy and 1 MiB writes are synced",
            different(|setting| &setting.pauses),
        ),
        ("Versions", different(|setting| &setting.levee)),
        ("Compared with", different(|setting| &setting.nats)),
    ] {
        if !values.is_empty() {
            let _ = writeln!(text, "- {name}: {}", values.join("; "));
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::figures::{Figure, Outcome};
    use crate::results::Run;
    use crate::servers::Side;

    const PAGE: &str = include_str!("../../RESULTS.md");

    #[test]
    fn the_template_has_no_figures_and_every_placeholder_is_filled() {
        let empty = text(&Results::default());

        assert!(!empty.contains("{{"), "{empty}");
        assert!(!TEMPLATE.contains("msg/s") && !TEMPLATE.contains('%'), "figures belong to the tables");
    }

    #[test]
    fn an_update_replaces_the_generated_part_and_keeps_the_rest() {
        let kept = format!("{KEPT_FROM}\n\n## Tiered storage\n");

        let page = updated(&format!("outdated\n{kept}"), &Results::default());

        assert!(
            page.starts_with("# Results") && page.ends_with(&kept) && !page.contains("outdated"),
            "{page}"
        );
        assert_eq!(updated(&page, &Results::default()), page);
    }

    #[test]
    fn the_page_agrees_with_the_template_and_the_recorded_runs() {
        let mut results = Results::default();
        results.load(&Path::new(env!("CARGO_MANIFEST_DIR")).join("runs.jsonl")).expect("readable");

        assert!(updated(PAGE, &results) == PAGE, "run `cargo compare --runs 0 --write`");
    }

    #[test]
    fn a_row_is_shown_beside_its_bound_if_that_was_measured() -> anyhow::Result<()> {
        let mut results = Results::default();
        results.add_setting(Setting::default())?;
        for (row, figures) in [
            (
                selection::FLOOR[0],
                &[(Figure::FloorP50Us, 200.0), (Figure::AnswerP50Us, 300.0), (Figure::LatencyP50Us, 1.0)][..],
            ),
            (selection::FLOOR[1], &[(Figure::LatencyP50Us, 1.0)][..]),
            (selection::DISK[0], &[(Figure::DiskRate, 400.0), (Figure::PayloadRate, 100.0)][..]),
        ] {
            for side in [Side::Levee, Side::Nats] {
                let outcome = Outcome(figures.iter().copied().collect());
                results.add_run(Run { row: row.to_owned(), side, outcome, failure: None })?;
            }
        }

        let page = text(&results);

        assert!(page.contains("128 B | 200 | 300 | 1.50 | 300 |\n\n"), "{page}");
        assert!(page.contains("16 KiB | 400 | 100 | 0.25 | 100 |"), "{page}");
        Ok(())
    }

    #[test]
    fn the_page_has_every_selected_row() {
        let rates = [selection::CORE, selection::PUBLISHING, selection::READING, selection::DISK];
        for name in [&rates.concat(), selection::LATENCY, selection::FLOOR].concat() {
            assert!(PAGE.contains(&format!("| {name} |")), "{name}");
        }
        for (name, figure) in selection::RESOURCES {
            assert!(PAGE.contains(&format!("| {name} | {} |", figure.label())), "{name}: {figure:?}");
        }
    }
}
