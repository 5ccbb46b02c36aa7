//! `levee skip`: removes the messages of a stream of which no replica has a good copy.

use std::collections::BTreeMap;
use std::process::ExitCode;

use anyhow::Context as _;
use levee_client::Client;
use levee_protocol::api::skip::{SkipRequest, SkipResponse};
use levee_protocol::api::{call, code};
use levee_protocol::ids::StreamName;
use levee_protocol::topic::is_or_partition_of;
use serde_json::json;

use crate::api_error::explain_unavailable;
use crate::connection::AccountConnection;
use crate::exit::OrInvalid as _;
use crate::progress::{confirm, show_plan};

/// Remove the messages of a stream of which neither a replica nor the object store has a good copy.
///
/// Consumers then go on. It shows the messages and asks first. It removes whole blocks of messages, but none of which a
/// good copy exists.
#[derive(Debug, clap::Args)]
pub(crate) struct Skip {
    /// The stream.
    stream: String,
    #[command(flatten)]
    connection: AccountConnection,
    /// Only show what is lost.
    #[arg(long, conflicts_with = "yes")]
    dry_run: bool,
    /// Do not ask for confirmation. Required without a terminal.
    #[arg(short, long)]
    yes: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

impl Skip {
    pub(crate) fn run(self) -> ExitCode {
        crate::run("skip", self.skip())
    }

    async fn skip(&self) -> anyhow::Result<()> {
        StreamName::parse(&self.stream)
            .with_context(|| format!("stream name {:?}", self.stream))
            .or_invalid()?;
        let client = self.connection.client("levee skip").await?;
        let mut responses = BTreeMap::new();
        for stream in self.streams(&client).await {
            let response = self.skip_in(&client, &stream).await?;
            responses.insert(stream, response);
        }
        match responses.get(&self.stream) {
            _ if !self.json => {}
            Some(response) => println!("{}", serde_json::to_string_pretty(response)?),
            None => println!("{}", serde_json::to_string_pretty(&json!({ "partitions": responses }))?),
        }
        Ok(())
    }

    /// The stream, or its partitions. They are found by their names, because a stream that has stopped has no info.
    async fn streams(&self, client: &Client) -> Vec<String> {
        let itself = vec![self.stream.clone()];
        let probe = client.call(call::skip_lost(&self.stream, &SkipRequest::default())).await;
        if !probe.is_err_and(|error| error.has_code(code::STREAM_NOT_FOUND)) {
            return itself;
        }
        let mut names = client.stream_names(None).await.unwrap_or_default();
        names.retain(|name| is_or_partition_of(name, &self.stream));
        if names.is_empty() { itself } else { names }
    }

    async fn skip_in(&self, client: &Client, stream: &str) -> anyhow::Result<SkipResponse> {
        let mut response = Self::request(client, stream, &SkipRequest::default()).await?;
        let removes = !self.dry_run && !response.lost.is_empty();
        show_plan(&Self::describe(stream, &response), self.json, removes && !self.yes);
        if removes {
            confirm("Remove these messages permanently?", self.yes)?;
            response = Self::request(client, stream, &SkipRequest { confirmed: response.lost }).await?;
            match (self.json, response.skipped) {
                (true, _) => {}
                (false, true) => println!("Removed. Consumers continue with the next message."),
                (false, false) => println!("No message is lost any more."),
            }
        }
        Ok(response)
    }

    fn describe(stream: &str, response: &SkipResponse) -> String {
        if response.lost.is_empty() {
            return format!("No message of stream {stream} is known to be lost.\n");
        }
        let count: u64 = response.lost.iter().map(|range| range.last.saturating_sub(range.first) + 1).sum();
        let mut lines = vec![format!(
            "No replica of stream {stream} has a good copy of these sequences ({count} in all):"
        )];
        lines.extend(response.lost.iter().map(|range| format!("  {range}")));
        if response.stopped {
            lines.push("The stream has stopped on them, and resumes once they are removed.".to_owned());
        }
        lines.join("\n") + "\n"
    }

    async fn request(client: &Client, stream: &str, request: &SkipRequest) -> anyhow::Result<SkipResponse> {
        client.call(call::skip_lost(stream, request)).await.map_err(|error| {
            explain_unavailable(
                error,
                "the stream or the cluster has no leader; start the servers that are down",
            )
        })
    }
}
