//! The text that `levee status` prints.

use std::fmt::Write as _;

use indicatif::{HumanBytes, HumanCount};

use super::summary::{Server, Stream, Summary};
use crate::table::{self, NONE, count, printable};

/// So that the servers stay on the screen when one of them fails with thousands of streams.
const UNHEALTHY_SHOWN_MAX: usize = 20;

/// The streams to list.
#[derive(Clone, Copy)]
pub(super) enum Streams {
    All,
    Unhealthy,
}

pub(super) fn render(summary: &Summary, listed: Streams) -> String {
    let unhealthy = summary.streams.iter().filter(|stream| !stream.problems.is_empty()).count();
    let shown = match listed {
        Streams::All => summary.streams.len(),
        Streams::Unhealthy => unhealthy.min(UNHEALTHY_SHOWN_MAX),
    };
    let mut text = String::new();
    if shown > 0 {
        let header = ["ACCOUNT", "STREAM", "LEADER", "REPLICAS", "MESSAGES", "PROBLEMS"];
        text += &table::render(header, summary.streams.iter().take(shown).map(stream_row));
        if shown < unhealthy {
            let _ = writeln!(text, "... and {} more; --streams lists all", unhealthy - shown);
        }
        text.push('\n');
    }
    let header =
        ["SERVER", "STATE", "VERSION", "UPTIME", "CLIENTS", "LEADERS", "REPLICAS", "STORED", "PROBLEMS"];
    text += &table::render(header, summary.servers.iter().map(server_row));
    let _ = writeln!(text, "\n{}", printable(&verdict(summary, unhealthy)));
    text
}

fn verdict(summary: &Summary, unhealthy: usize) -> String {
    let online = summary.servers.iter().filter(|server| server.online).count();
    let mut facts = summary.problems.clone();
    facts.push(format!("{online} of {} online", count(summary.servers.len() as u64, "server")));
    facts.extend(summary.meta_leader.iter().map(|leader| format!("meta leader {leader}")));
    let streams = summary.streams.len();
    facts.push(format!(
        "{} of {} healthy",
        HumanCount((streams - unhealthy) as u64),
        count(streams as u64, "stream")
    ));
    let subject =
        summary.cluster.as_ref().map_or_else(|| "The server".to_owned(), |name| format!("Cluster {name}"));
    format!("{subject} is {}: {}.", if summary.healthy { "healthy" } else { "UNHEALTHY" }, facts.join(", "))
}

fn stream_row(stream: &Stream) -> [String; 6] {
    [
        stream.account.clone(),
        stream.name.clone(),
        stream.leader.as_deref().unwrap_or(NONE).to_owned(),
        Vec::from_iter(stream.replicas.iter().map(String::as_str)).join(","),
        stream.messages.map_or_else(|| NONE.to_owned(), |messages| HumanCount(messages).to_string()),
        stream.problems.join("; "),
    ]
}

fn server_row(server: &Server) -> [String; 9] {
    let if_online = |cell: String| if server.online { cell } else { NONE.to_owned() };
    [
        server.name.clone(),
        if server.online { "online" } else { "offline" }.to_owned(),
        if_online(server.version.clone()),
        if_online(server.uptime.clone()),
        if_online(HumanCount(server.connections).to_string()),
        if_online(HumanCount(server.leaders).to_string()),
        HumanCount(server.replicas).to_string(),
        if_online(HumanBytes(server.bytes).to_string()),
        server.problems.join("; "),
    ]
}
