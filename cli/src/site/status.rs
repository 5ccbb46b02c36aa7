//! `levee site status`: the links of a site, and its replicated streams.

use anyhow::{Result, ensure};
use indicatif::HumanBytes;
use levee_protocol::api::site::{Lag, LinkStatus, Replication, Role, SiteStatus};

use crate::connection::Connection;
use crate::site::api::Snapshot;
use crate::site::stream_name;
use crate::table::{self, NONE};

#[derive(Debug, clap::Args)]
pub(crate) struct Status {
    /// Show only this stream; may be repeated.
    #[arg(long = "stream", value_name = "NAME", value_parser = stream_name)]
    streams: Vec<String>,
    /// Also show the streams that are not replicated.
    #[arg(long, conflicts_with = "streams")]
    all: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    // Scripts may pass the same flags to every site command.
    #[arg(long = "dry-run", hide = true)]
    _dry_run: bool,
    #[arg(short = 'y', long = "yes", hide = true)]
    _yes: bool,
    #[command(flatten)]
    connection: Connection,
}

impl Status {
    pub(super) async fn run(&self) -> Result<()> {
        let Snapshot { mut status, streams, .. } = Snapshot::connect(&self.connection).await?;
        for name in &self.streams {
            ensure!(streams.contains_key(name), "there is no stream {name}");
        }
        let is_shown = |stream: &Replication| match &self.streams[..] {
            [] => self.all || is_replicated(stream),
            names => names.contains(&stream.stream),
        };
        status.streams = streams.into_values().filter(is_shown).collect();
        if self.json {
            table::print(&(serde_json::to_string_pretty(&status)? + "\n"));
            return Ok(());
        }
        let hidden =
            if self.streams.is_empty() { status.total.saturating_sub(status.streams.len()) } else { 0 };
        table::print(&text(&status, hidden));
        Ok(())
    }
}

/// A stream whose leader did not report counts too, so that it is not overlooked.
fn is_replicated(stream: &Replication) -> bool {
    matches!(stream.role, Role::Standby | Role::Fenced)
        || stream.epoch > 1
        || !(stream.origins.is_empty() && stream.standbys.is_empty())
        || !(stream.sync_site.is_empty() && stream.error.is_empty())
}

fn text(status: &SiteStatus, hidden: usize) -> String {
    let name = if status.site.is_empty() { "without a JetStream domain" } else { &status.site };
    let mut parts = vec![format!("Site {}\n", table::printable(name))];
    parts.push(if status.links.is_empty() {
        "No remote sites are configured.\n".to_owned()
    } else {
        table::render(
            ["LINK", "STATE", "ROUND TRIP", "SENDING", "RECEIVING", "ERROR"],
            status.links.iter().map(link_row),
        )
    });
    if !status.streams.is_empty() {
        let header = ["STREAM", "ROLE", "EPOCH", "LAST SEQ", "PEER", "LAG", "LAST CONTACT", "NOTE"];
        parts.push(table::render(header, status.streams.iter().flat_map(stream_rows)));
    }
    let mut notes: Vec<String> = status
        .protects
        .iter()
        .map(|rule| format!("New streams of {} get a standby here.\n", table::printable(&rule.from)))
        .collect();
    if hidden > 0 {
        notes
            .push(format!("Not replicated: {} (--all shows them).\n", table::count(hidden as u64, "stream")));
    }
    parts.extend((!notes.is_empty()).then(|| notes.concat()));
    parts.join("\n")
}

fn link_row(link: &LinkStatus) -> [String; 6] {
    let if_up = |text: String| if link.connected { text } else { NONE.to_owned() };
    [
        link.site.clone(),
        if link.connected { "up" } else { "DOWN" }.to_owned(),
        if_up(table::duration(link.rtt)),
        if_up(format!("{}/s", HumanBytes(link.send_rate))),
        if_up(format!("{}/s", HumanBytes(link.receive_rate))),
        link.error.clone(),
    ]
}

/// One row for each stream of another site that it is connected with, and at least one.
fn stream_rows(stream: &Replication) -> Vec<[String; 8]> {
    let origins = stream.origins.iter().map(|lag| Some(("from", lag)));
    let mut peers: Vec<_> = origins.chain(stream.standbys.iter().map(|lag| Some(("to", lag)))).collect();
    // The standby of a fenced stream has been promoted, or is about to be.
    if peers.is_empty() || stream.role == Role::Fenced {
        peers = vec![None];
    }
    let role = match stream.role {
        Role::Origin => "origin",
        Role::Standby => "standby",
        Role::Fenced => "FENCED",
        Role::Mirror => "mirror",
    };
    let if_known = |number: u64| if stream.error.is_empty() { number.to_string() } else { NONE.to_owned() };
    let row = |peer: Option<(&str, &Lag)>| {
        let [peer_name, lag, contact] = match peer {
            None => [NONE; 3].map(str::to_owned),
            Some((direction, lag)) => {
                let other =
                    if lag.stream == stream.stream { String::new() } else { format!("/{}", lag.stream) };
                [
                    format!("{direction} {}{other}", lag.site),
                    table::lag(Some(lag)),
                    table::last_contact(Some(lag)),
                ]
            }
        };
        let note = notes(stream, peer.map(|(_, lag)| lag)).join("; ");
        let (epoch, last_seq) = (if_known(stream.epoch), if_known(stream.last_seq));
        [stream.stream.clone(), role.to_owned(), epoch, last_seq, peer_name, lag, contact, note]
    };
    peers.into_iter().map(row).collect()
}

fn notes(stream: &Replication, peer: Option<&Lag>) -> Vec<String> {
    let mut notes = vec![stream.error.clone()];
    match peer {
        Some(lag) if !lag.error.is_empty() => notes.push(lag.error.clone()),
        Some(lag) if !lag.connected => notes.push("disconnected".to_owned()),
        None if stream.role == Role::Origin && stream.error.is_empty() => notes.push("no standby".to_owned()),
        _ => {}
    }
    if stream.role == Role::Fenced {
        notes.push(format!("yielded to {0}; run `levee site rejoin --from {0}`", stream.site));
    }
    if stream.seeding {
        notes.push("rejoining".to_owned());
    }
    if !stream.sync_site.is_empty() {
        notes.push(format!("zero-loss with {}", stream.sync_site));
    }
    if !stream.unfenced_site.is_empty() {
        notes.push(format!("the old origin in {} is not fenced yet", stream.unfenced_site));
    }
    notes.retain(|note| !note.is_empty());
    notes
}
