//! `levee site promote`: makes the standbys here writable, without the help of their origins.

use anyhow::{Result, ensure};
use levee_protocol::api::site::{PromoteRequest, Promoted, Replication, Role};

use crate::site::Options;
use crate::site::api::Snapshot;
use crate::site::report::{Outcome, Report, Row};
use crate::table;

pub(super) async fn run(options: &Options) -> Result<()> {
    let (here, from) = (Snapshot::connect(&options.connection).await?, options.from.as_str());
    let follows =
        |stream: &Replication| matches!(stream.role, Role::Standby | Role::Fenced) && stream.site == from;
    let was_promoted = |stream: &Replication| stream.role == Role::Origin && stream.epoch > 1;
    // A site that is lost for good may have been removed from the configuration.
    if !here.streams.values().any(follows) {
        here.check_remote(from)?;
    }
    let names =
        options.select(here.streams.values().filter(|stream| follows(stream) || was_promoted(stream)));
    ensure!(!names.is_empty(), "site {} has no standbys of {from} in this account", here.name());

    let mut report = Report::new(here.name(), options);
    let mut standbys = Vec::new();
    for name in names {
        match here.streams.get(name) {
            Some(stream) if follows(stream) => standbys.push(stream),
            Some(stream) if was_promoted(stream) => {
                report.streams.push(Row::new(name, Outcome::Unchanged, "accepts writes").with_state(stream));
            }
            Some(stream) if !stream.error.is_empty() => {
                report.streams.push(Row::new(name, Outcome::Failed, &stream.error))
            }
            Some(_) => {
                report.streams.push(Row::new(name, Outcome::Failed, format!("it is not a standby of {from}")))
            }
            None => report.streams.push(Row::new(name, Outcome::Failed, "there is no such stream here")),
        }
    }
    if standbys.is_empty() {
        return report.finish(options);
    }

    let question = format!("Promote {} in {}?", table::count(standbys.len() as u64, "stream"), here.name());
    options.confirm(&plan(&here, &standbys, options), &question)?;
    let results =
        options.for_each("Promoting", standbys, async |standby| promote(&here, standby, options).await).await;
    let (rows, promoted): (Vec<Row>, Vec<Option<Promoted>>) = results.into_iter().unzip();
    report.streams.extend(rows);
    report.notes = notes(&here, &promoted.into_iter().flatten().collect::<Vec<_>>(), options);
    report.finish(options)
}

/// The last known lag, and what it means.
fn plan(here: &Snapshot, standbys: &[&Replication], options: &Options) -> String {
    let from = &options.from;
    let rows = standbys.iter().map(|stream| {
        let (lag, is_fenced) = (stream.origins.first(), stream.role == Role::Fenced);
        let note = if is_fenced {
            format!("fenced: it lacks all that {from} stored since")
        } else {
            stream.error.clone()
        };
        let (last_seq, consumers) = (stream.last_seq.to_string(), stream.consumers.to_string());
        [stream.stream.clone(), last_seq, consumers, table::lag(lag), table::last_contact(lag), note]
    });
    let header = ["STREAM", "LAST SEQ", "CONSUMERS", "LAST KNOWN LAG", "LAST CONTACT", "NOTE"];
    let mut text = table::render(header, rows);
    text += &format!(
        "\nThe lag, and anything that {from} stored after the last contact, will be missing here.\n"
    );
    let is_connected = |stream: &&Replication| stream.origins.first().is_some_and(|origin| origin.connected);
    if here.status.links.iter().any(|link| link.site == *from && link.connected)
        && standbys.iter().any(is_connected)
    {
        text += &format!(
            "The link to {from} is still up. If {from} works, `levee site switchover` loses nothing.\n"
        );
    }
    text
}

async fn promote(here: &Snapshot, standby: &Replication, options: &Options) -> (Row, Option<Promoted>) {
    let name = &standby.stream;
    let (mut row, promoted) = if options.dry_run {
        (Row::new(name, Outcome::Planned, "would accept writes").with_state(standby), None)
    } else {
        let request = PromoteRequest { from: options.from.clone(), planned: false };
        match here.api.request::<Promoted>(&format!("LEVEE.SITE.PROMOTE.{name}"), &request).await {
            Ok(promoted) => {
                let mode = if promoted.left_zero_loss_mode { "; zero-loss mode is off" } else { "" };
                let row = Row::new(name, Outcome::Done, format!("accepts writes{mode}"));
                (row.with_state(&promoted.replication), Some(promoted))
            }
            Err(error) => (Row::failed(name, &error), None),
        }
    };
    row.lag = standby.origins.first().cloned();
    (row, promoted)
}

fn notes(here: &Snapshot, promoted: &[Promoted], options: &Options) -> Vec<String> {
    if promoted.is_empty() {
        return Vec::new();
    }
    let (site, from, selection) = (here.name(), &options.from, options.selection());
    let mut notes = vec![format!("Point the clients at {site}.")];
    if promoted.iter().any(|promoted| !promoted.replication.unfenced_site.is_empty()) {
        notes.push(format!(
            "If {from} is running, it may accept writes until a link to it is up and fences it."
        ));
    }
    notes.push(format!("When {from} is back, run there: levee site rejoin --from {site} {selection}"));
    if promoted.iter().any(|promoted| promoted.left_zero_loss_mode) {
        notes.push(format!(
            "After that, the stream metadata levee.sync_site={from} turns zero-loss mode on again."
        ));
    }
    notes
}
