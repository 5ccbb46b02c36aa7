//! `levee lanes`: shows whose messages wait in a consumer, and why.

use std::process::ExitCode;

use anyhow::Context as _;
use indicatif::HumanCount;
use levee_protocol::api::call;
use levee_protocol::api::lanes::{ConsumerLanes, Lane, Wait};
use levee_protocol::ids::{ConsumerName, StreamName};
use levee_protocol::time::Timestamp;
use levee_runtime::clock::Clock;

use crate::connection::AccountConnection;
use crate::exit::OrInvalid as _;
use crate::table::{NONE, count, duration, print, print_json, render};

/// Show the keys with the largest backlogs in a consumer, and why it waits.
///
/// A lane holds the undelivered messages of one key and priority. A consumer has lanes if it has the option fair, priority or key.
#[derive(Debug, clap::Args)]
pub(crate) struct Lanes {
    /// The stream.
    stream: String,
    /// The consumer. That of a trigger is named trigger:BUS:NAME.
    consumer: String,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    connection: AccountConnection,
}

impl Lanes {
    pub(crate) fn run(self) -> ExitCode {
        crate::run("lanes", self.show())
    }

    async fn show(&self) -> anyhow::Result<()> {
        StreamName::parse(&self.stream)
            .with_context(|| format!("stream name {:?}", self.stream))
            .or_invalid()?;
        ConsumerName::parse(&self.consumer)
            .with_context(|| format!("consumer name {:?}", self.consumer))
            .or_invalid()?;
        let client = self.connection.client("levee lanes").await?;
        let report = client.call(call::consumer_lanes(&self.stream, &self.consumer)).await;
        let report =
            report.with_context(|| format!("consumer {} of stream {}", self.consumer, self.stream))?;
        if self.json {
            return Ok(print_json(&report)?);
        }
        print(&describe(&report, Clock::system().now()));
        Ok(())
    }
}

fn describe(report: &ConsumerLanes, now: Timestamp) -> String {
    let has_keys = report.lanes.iter().any(|lane| lane.key.is_some());
    let has_levels = report.lanes.iter().any(|lane| lane.level.is_some());
    // The table leaves out a column whose cells are all empty.
    let cell = |text: &Option<String>, is_shown: bool| {
        text.as_deref().unwrap_or(if is_shown { NONE } else { "" }).to_owned()
    };
    let row = |lane: &Lane| {
        let [backlog, in_flight] =
            [lane.backlog, lane.in_flight].map(|number| HumanCount(number).to_string());
        let age = duration(now.since(lane.oldest));
        [cell(&lane.key, has_keys), cell(&lane.level, has_levels), backlog, in_flight, age]
    };
    let mut text = String::new();
    if !report.lanes.is_empty() {
        text = render(["KEY", "PRIORITY", "BACKLOG", "IN FLIGHT", "OLDEST"], report.lanes.iter().map(row))
            + "\n";
    }
    text += &format!("The consumer has {} with a backlog", count(report.num_lanes, "lane"));
    if report.num_unsorted > 0 {
        text += &format!(", and {} in no lane", count(report.num_unsorted, "pending message"));
    }
    format!("{text}. {}\n", report.waits_for.map_or("It is delivering.", reason))
}

const fn reason(wait: Wait) -> &'static str {
    match wait {
        Wait::Resume => "It is paused.",
        Wait::Acks => "It waits for acks, because max_ack_pending allows no further delivery.",
        Wait::Workers => "It waits for a worker to take messages.",
        Wait::Sorting => "It is reading its backlog to find the lanes.",
        Wait::Keys => "It waits for acks, because each of these keys has a message in flight.",
        Wait::Messages => "It waits for new messages.",
    }
}

#[cfg(test)]
mod tests {
    use levee_protocol::time::Nanos;

    use super::*;

    #[test]
    fn a_key_cannot_control_the_terminal_and_an_unused_column_is_left_out() {
        let oldest = Timestamp(0);
        let lane = |key: Option<&str>, backlog| Lane {
            key: key.map(str::to_owned),
            backlog,
            oldest,
            ..Lane::default()
        };
        let lanes = vec![lane(Some("a\x1b[2J\n"), 1200), lane(None, 1)];
        let report = ConsumerLanes { lanes, num_lanes: 30, num_unsorted: 0, waits_for: Some(Wait::Workers) };

        let text = describe(&report, oldest.plus(Nanos::from_secs(180)));

        let expected = [
            "KEY     BACKLOG  IN FLIGHT  OLDEST",
            "a\u{fffd}[2J\u{fffd}  1,200    0          3 min",
            "-       1        0          3 min",
            "",
            "The consumer has 30 lanes with a backlog. It waits for a worker to take messages.",
        ];
        assert_eq!(text.lines().collect::<Vec<_>>(), expected);
    }
}
