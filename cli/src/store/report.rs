//! The reports of `levee store` as text.

use indicatif::{HumanBytes, HumanCount};
use levee_offline::{Export, Problem, Report, Sequences, ServerReport, StreamReport};
use levee_protocol::api::{StorageType, StreamState};

use crate::table::{self, NONE, count, printable};

const UNKNOWN: &str = "unknown";

pub(super) fn inspected(report: &Report) -> String {
    let streams = report.streams.iter().map(|stream| {
        let state = |cell: fn(&StreamState) -> String| stream.state.as_ref().map_or_else(none, cell);
        let storage = stream.storage.map(|storage| match storage {
            StorageType::File => "file",
            StorageType::Memory => "memory",
        });
        [
            account(stream),
            stream.name.clone(),
            storage.unwrap_or(NONE).to_owned(),
            stream.replicas.join(","),
            state(|state| HumanCount(state.messages).to_string()),
            state(|state| HumanBytes(state.bytes).to_string()),
            state(|state| state.first_seq.to_string()),
            state(|state| state.last_seq.to_string()),
            stream.unconfirmed.map(range).unwrap_or_default(),
        ]
    });
    let consumers = report.streams.iter().flat_map(|stream| {
        stream.consumers.iter().map(move |consumer| {
            [
                account(stream),
                stream.name.clone(),
                consumer.name.clone(),
                consumer.delivered.to_string(),
                consumer.ack_floor.to_string(),
                HumanCount(consumer.ack_pending).to_string(),
                HumanCount(consumer.redelivered).to_string(),
            ]
        })
    });
    let stream_header =
        ["ACCOUNT", "STREAM", "STORAGE", "REPLICAS", "MESSAGES", "BYTES", "FIRST", "LAST", "UNCONFIRMED"];
    let consumer_header =
        ["ACCOUNT", "STREAM", "CONSUMER", "DELIVERED", "ACK FLOOR", "UNACKED", "REDELIVERED"];
    sections([
        server(&report.server),
        lines(
            report
                .server
                .set_aside
                .iter()
                .map(|dir| format!("An earlier, damaged store is set aside in {dir}")),
        ),
        if report.streams.is_empty() {
            "No streams.".to_owned()
        } else {
            table::render(stream_header, streams)
        },
        table::render(consumer_header, consumers),
        notes(report, Vec::new()),
        problems(report),
        if report.damaged { "The store is damaged. `levee store verify` finds all damage." } else { "" }
            .to_owned(),
    ])
}

pub(super) fn verified(report: &Report) -> String {
    let held = || report.streams.iter().filter(|stream| stream.held);
    let streams = count(held().count() as u64, "stream");
    let summary = if report.damaged {
        let damaged = held().filter(|stream| !stream.problems.is_empty()).count();
        let unreadable = count(unreadable(report), "message");
        format!("The store is damaged: {damaged} of {streams} affected, {unreadable} unreadable.")
    } else {
        let messages = held().filter_map(|stream| stream.state.as_ref()).map(|state| state.messages).sum();
        format!("Verified {streams} with {}. No damage found.", count(messages, "message"))
    };
    let notes =
        held().flat_map(|stream| stream.notes.iter().map(move |note| format!("{}: {note}", name(stream))));
    sections([lines(notes), problems(report), summary])
}

pub(super) fn exported(report: &Report, export: &Export) -> String {
    let archives = || report.streams.iter().filter_map(|stream| Some((stream, stream.exported.as_ref()?)));
    let rows = archives().map(|(stream, archive)| {
        [
            archive.directory.clone(),
            HumanCount(archive.messages).to_string(),
            HumanCount(archive.consumers).to_string(),
            HumanBytes(archive.archive_bytes).to_string(),
            stream.unconfirmed.map(range).unwrap_or_default(),
        ]
    });
    let unconfirmed = archives().filter_map(|(stream, _)| {
        let entries = stream.log.map(|log| log.unconfirmed_entries()).filter(|entries| *entries > 0)?;
        let entries = if entries == 1 { "1 log entry".to_owned() } else { format!("{entries} log entries") };
        let verb = if export.committed_only { "leaves out" } else { "includes" };
        Some(format!(
            "{}: the export {verb} {entries} that this server did not know to be committed",
            name(stream)
        ))
    });
    let messages = archives().map(|(_, archive)| archive.messages).sum();
    let mut summary = format!(
        "Exported {} with {} to {}.",
        count(archives().count() as u64, "stream"),
        count(messages, "message"),
        export.output.display()
    );
    if report.damaged {
        summary.push_str(" The store is damaged, so the export may be incomplete: see above.");
    }
    sections([
        table::render(["DIRECTORY", "MESSAGES", "CONSUMERS", "ARCHIVE", "UNCONFIRMED"], rows),
        notes(report, unconfirmed.collect()),
        problems(report),
        summary,
    ])
}

fn server(server: &ServerReport) -> String {
    let known = |text: &Option<String>| text.clone().unwrap_or_else(|| UNKNOWN.to_owned());
    let level = server.feature_level.map(|level| level.to_string());
    let cluster = (!server.cluster.is_empty()).then(|| server.cluster.join(", "));
    lines([
        format!("Store:    {}", server.directory),
        format!("Server:   {} (id {})", known(&server.name), known(&server.id)),
        format!("Cluster:  {}", known(&cluster)),
        format!("Formats:  store format {}, feature level {}", server.store_format, known(&level)),
        format!(
            "Size:     {} in the database, {} in the value log",
            HumanBytes(server.database_bytes),
            HumanBytes(server.value_log_bytes)
        ),
    ])
}

fn notes(report: &Report, mut notes: Vec<String>) -> String {
    for stream in &report.streams {
        if !stream.held && stream.notes.is_empty() {
            notes.push(format!(
                "{}: it is not on this server, but on {}",
                name(stream),
                stream.replicas.join(", ")
            ));
        }
        notes.extend(stream.notes.iter().map(|note| format!("{}: {note}", name(stream))));
    }
    lines(notes)
}

fn problems(report: &Report) -> String {
    let of_streams =
        report.streams.iter().flat_map(|stream| stream.problems.iter().map(move |one| (name(stream), one)));
    let all = report.problems.iter().map(|problem| (none(), problem)).chain(of_streams);
    let row = |(stream, problem): (String, &Problem)| {
        [
            problem.file.as_ref().map_or_else(none, |file| file.display().to_string()),
            stream,
            problem.sequences.map_or_else(none, range),
            problem.reason.clone(),
        ]
    };
    table::render(["FILE", "STREAM", "UNREADABLE", "PROBLEM"], all.map(row))
}

fn unreadable(report: &Report) -> u64 {
    let problems = report.streams.iter().flat_map(|stream| &stream.problems);
    problems.filter_map(|problem| problem.sequences).map(|sequences| sequences.messages).sum()
}

fn range(Sequences { first, last, messages }: Sequences) -> String {
    match messages {
        _ if first == last => first.to_string(),
        _ if messages == last.0 - first.0 + 1 => format!("{first}-{last}"),
        _ => format!("{} in {first}-{last}", HumanCount(messages)),
    }
}

fn account(stream: &StreamReport) -> String {
    stream.account.clone().unwrap_or_else(none)
}

fn name(stream: &StreamReport) -> String {
    match &stream.account {
        Some(account) => format!("{account}/{}", stream.name),
        None => format!("{} (group {})", stream.name, stream.group),
    }
}

fn none() -> String {
    NONE.to_owned()
}

fn lines(lines: impl IntoIterator<Item = String>) -> String {
    lines.into_iter().map(|line| printable(&line) + "\n").collect()
}

/// Joins the sections that are not empty, with a blank line between them.
fn sections<const N: usize>(sections: [String; N]) -> String {
    let filled: Vec<&str> =
        sections.iter().map(|text| text.trim_end()).filter(|text| !text.is_empty()).collect();
    filled.join("\n\n") + "\n"
}
