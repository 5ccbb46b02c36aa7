//! `levee trace`: shows what each trigger of a bus did with an event, and sends it again.

use std::process::ExitCode;

use anyhow::{bail, ensure};
use levee_client::Client;
use serde_json::Value;

use crate::apply::gateway::{accepted, encode_segment, send};
use crate::connection::AccountConnection;
use crate::table::{print, printable, render};

/// Show what each trigger of a bus did with an event, or send it to one sink again.
#[derive(Debug, clap::Args)]
pub(crate) struct Trace {
    /// The bus.
    bus: String,
    /// The event's id.
    id: String,
    /// Its source, if several use that id.
    #[arg(long)]
    source: Option<String>,
    /// Search the bus backwards from this RFC 3339 time.
    #[arg(long, value_name = "TIME")]
    before: Option<String>,
    /// Send the event to this trigger's sink again.
    #[arg(long, value_name = "TRIGGER", conflicts_with = "json")]
    resend: Option<String>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    connection: AccountConnection,
}

impl Trace {
    pub(crate) fn run(self) -> ExitCode {
        crate::run("trace", self.trace())
    }

    async fn trace(&self) -> anyhow::Result<()> {
        let client = self.connection.client("levee trace").await?;
        let mut path =
            format!("/v1/buses/{}/trace?id={}", encode_segment(&self.bus), encode_segment(&self.id));
        for (name, value) in [("source", &self.source), ("before", &self.before)] {
            path.extend(value.iter().map(|value| format!("&{name}={}", encode_segment(value))));
        }
        let trace = accepted(send(&client, "GET", &path, &Value::Null).await?)?;
        let (events, is_truncated) = (items(&trace["events"]), trace["truncated"] == true);
        if self.json {
            print(&format!("{trace:#}\n"));
        }
        if events.is_empty() && is_truncated {
            bail!("none of the newest events has this id; --before searches older ones");
        }
        ensure!(!events.is_empty(), "the bus has no such event");
        if let Some(trigger) = &self.resend {
            return self.resend(&client, trigger, events).await;
        }
        if !self.json {
            print(&events.iter().map(describe).collect::<Vec<_>>().join("\n"));
        }
        if is_truncated {
            eprintln!("The search reached its limit, so older events or attempts may be missing.");
        }
        if trace["recording"] == false {
            eprintln!("The bus records no attempts. To see them, add `attempts: {{}}` to it.");
        }
        Ok(())
    }

    /// Events with the same source and id are the same event, so the newest stands for them.
    async fn resend(&self, client: &Client, trigger: &str, events: &[Value]) -> anyhow::Result<()> {
        let newest = &events[0];
        ensure!(
            events.iter().all(|event| event["source"] == newest["source"]),
            "several sources use this id; choose one with --source"
        );
        let path =
            format!("/v1/buses/{}/triggers/{}/resend", encode_segment(&self.bus), encode_segment(trigger));
        let resent = accepted(send(client, "POST", &path, &newest["position"]).await?)?;
        let outcome = if resent["duplicate"] == true {
            "has not finished the event yet"
        } else {
            "sends the event again"
        };
        print(&format!("Trigger {} {outcome}.\n", printable(trigger)));
        Ok(())
    }
}

fn describe(event: &Value) -> String {
    let mut rows = Vec::new();
    for (name, trigger) in event["triggers"].as_object().into_iter().flatten() {
        let mut heading = [name.clone(), text(&trigger["outcome"])];
        let attempts = &trigger["attempts"];
        for attempt in (0..items(attempts).len().max(1)).map(|at| &attempts[at]) {
            let [name, outcome] = std::mem::take(&mut heading);
            let said = if attempt["response"].is_null() { "error" } else { "response" };
            let [time, took, result, status, said] =
                ["time", "duration_ms", "result", "status", said].map(|key| text(&attempt[key]));
            rows.push([name, outcome, time, took, result, status, said]);
        }
    }
    format!(
        "{} from {}, stored at {} as {} of {}\n\n{}",
        printable(event["type"].as_str().unwrap_or("A removed event")),
        text(&event["source"]),
        text(&event["position"]["time"]),
        event["position"]["seq"],
        text(&event["stream"]),
        render(["TRIGGER", "OUTCOME", "ATTEMPT", "MS", "RESULT", "STATUS", "RESPONSE"], rows)
    )
}

fn items(list: &Value) -> &[Value] {
    list.as_array().map(Vec::as_slice).unwrap_or_default()
}

fn text(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => printable(text),
        other => other.to_string(),
    }
}
