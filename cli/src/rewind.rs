//! `levee rewind`: makes a consumer deliver its messages again from a time on.

use std::process::ExitCode;

use anyhow::Context as _;
use levee_protocol::api::{ApiError, ResetPosition, RetentionPolicy, StreamInfo, call};
use levee_protocol::ids::{ConsumerName, StreamName};
use levee_protocol::time::Timestamp;
use serde_json::json;

use crate::audit::time;
use crate::connection::AccountConnection;
use crate::exit::Exit;
use crate::table::{count, print, printable};

/// Make a consumer deliver its messages again from a time on.
///
/// It covers all partitions of a stream, and the workers can stay connected. It skips nothing: a consumer that has not reached that
/// time continues at its first unacknowledged message.
///
/// To rewind a Kafka group, use the console or Kafka's tools.
#[derive(Debug, clap::Args)]
pub(crate) struct Rewind {
    /// The stream.
    #[arg(value_parser = StreamName::parse)]
    stream: StreamName,
    /// The consumer.
    #[arg(value_parser = ConsumerName::parse)]
    consumer: ConsumerName,
    /// An RFC 3339 time, or a time span before now such as 2h or 7d.
    #[arg(long, value_name = "TIME", value_parser = time)]
    to: Timestamp,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    connection: AccountConnection,
}

impl Rewind {
    pub(crate) fn run(self) -> ExitCode {
        crate::run_with_exit_code("rewind", self.rewind())
    }

    async fn rewind(&self) -> anyhow::Result<ExitCode> {
        let (stream, consumer, to) = (self.stream.as_str(), self.consumer.as_str(), &self.to);
        let client = self.connection.client("levee rewind").await?;
        let what = printable(&format!("consumer {consumer} of stream {stream}"));
        let pending =
            match client.call(call::consumer_reset_to(stream, consumer, ResetPosition::Time(*to))).await {
                Err(error) if error.has_code(ApiError::invalid_reset("").err_code) => {
                    return Err(Exit::Invalid.error(anyhow::Error::new(error).context(what)));
                }
                response => response.with_context(|| what.clone())?.num_pending,
            };
        if self.json {
            let report = json!({ "stream": stream, "consumer": consumer, "to": to, "num_pending": pending });
            print(&format!("{report:#}\n"));
        } else {
            print(&format!("Rewound {what} to {to}. It has {} to deliver.\n", count(pending, "message")));
        }
        // A user may be permitted only to reset its consumer.
        let caveat = match client.call(call::stream_info(stream)).await {
            Ok(info) => removals(&info, *to),
            Err(error) => Some(format!("It is unknown how far back the stream's messages go: {error}")),
        };
        if let Some(caveat) = caveat {
            eprintln!("{caveat}");
        }
        Ok(ExitCode::SUCCESS)
    }
}

/// Why a replay from this time may lack messages.
fn removals(StreamInfo { config, state, .. }: &StreamInfo, to: Timestamp) -> Option<String> {
    if config.retention != RetentionPolicy::Limits {
        return Some("The stream removes acknowledged messages, and those do not return.".to_owned());
    }
    let oldest = if state.messages == 0 { state.last_ts } else { state.first_ts };
    (state.last_seq.0 > state.messages && oldest > to)
        .then(|| format!("The stream has no message from before {oldest}, and removed ones do not return."))
}
