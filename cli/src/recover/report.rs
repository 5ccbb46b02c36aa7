//! The text of `levee recover`.

use std::fmt::Write as _;

use levee_protocol::api::recovery::{RecoveryPlan, RecoveryServer, RecoveryStream};

use crate::table::{count, printable, render};

pub(super) fn plan(plan: &RecoveryPlan) -> String {
    let mut text = render(["SERVER", "STATE"], plan.servers.iter().map(server_row));
    if !plan.streams.is_empty() {
        let header =
            ["ACCOUNT", "STREAM", "REPLICAS", "CONTINUES FROM", "MESSAGES", "CONSUMERS", "MAY BE LOST"];
        let _ = write!(text, "\n{}", render(header, plan.streams.iter().map(stream_row)));
    }
    let unlisted = (plan.streams_recoverable + plan.streams_lost).saturating_sub(plan.streams.len());
    if unlisted > 0 {
        let _ = writeln!(text, "and {unlisted} more");
    }
    let _ = writeln!(
        text,
        "\nStreams: {} with a quorum, {} to recover, {} without a surviving replica.",
        plan.streams_intact, plan.streams_recoverable, plan.streams_lost
    );
    if plan.streams_recoverable > 0 {
        text.push_str("Consumers of recovered streams may deliver acknowledged messages again.\n");
        text.push_str(if plan.leaves_gaps {
            "These streams continue after a gap, so that no sequence of a lost message is used again.\n"
        } else {
            "These streams use the sequences of lost messages again; restart their clients afterwards.\n"
        });
    }
    if let Some(source) = &plan.meta_source {
        let source = printable(source);
        let _ = writeln!(
            text,
            "The meta group continues from {source}: changes to streams that {source} has not received are lost."
        );
        text.push_str("So are such changes to buses, triggers and the event gateway's other resources.\n");
    }
    for risk in &plan.risks {
        let _ = writeln!(text, "{}", printable(risk));
    }
    if plan.suspends_tier_deletions {
        text.push_str(
            "The cluster will delete nothing in its object store until `levee tier adopt` is run.\n",
        );
    }
    if plan.servers.iter().any(|server| !server.survives) {
        text.push_str("Lost servers can never return. If one can still be started, start it instead.\n");
    }
    if plan.finalizes_upgrade {
        text.push_str("The feature level rises to that of 0.8.0: no server can go back to an older version afterwards.\n");
    }
    if plan.resumes {
        text.push_str("An earlier recovery was interrupted. This one completes it.\n");
    }
    text
}

pub(super) fn done(plan: &RecoveryPlan) -> String {
    let mut text = "The cluster has recovered.\n".to_owned();
    if plan.servers.iter().any(|server| !server.survives) {
        text.push_str("Start new servers with empty store directories, and the streams return to their replica counts.\n");
    }
    if plan.suspends_tier_deletions {
        text.push_str("When you need nothing more from the lost servers' stores, run `levee tier adopt`.\n");
    }
    if plan.streams_lost > 0 {
        let streams = count(plan.streams_lost as u64, "stream");
        let _ = writeln!(
            text,
            "Still unavailable: {streams} without a replica. Delete, and restore from a backup."
        );
    }
    text
}

fn server_row(server: &RecoveryServer) -> [String; 2] {
    [server.name.clone(), if server.survives { "survives" } else { "lost, will be removed" }.to_owned()]
}

fn stream_row(stream: &RecoveryStream) -> [String; 7] {
    let [from, messages, consumers, at_risk] = match &stream.source {
        None => ["-", "-", "-", "everything: no replica survives"].map(str::to_owned),
        Some(source) => {
            let stored = source.last_time.map(|time| format!(" ({time})")).unwrap_or_default();
            let at_risk = format!("messages after sequence {}{stored}", source.last_seq);
            [source.server.clone(), source.messages.to_string(), source.consumers.to_string(), at_risk]
        }
    };
    [
        stream.account.clone(),
        stream.name.clone(),
        stream.replicas.to_string(),
        from,
        messages,
        consumers,
        at_risk,
    ]
}
