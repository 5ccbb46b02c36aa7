//! `levee audit`: lists who changed or removed what.

use std::process::ExitCode;

use indicatif::HumanCount;
use levee_client::Client;
use levee_kafka_wire::names::stream_of_topic;
use levee_protocol::api::audit::{AuditPage, AuditRequest, Record};
use levee_protocol::api::duration_text::parse_with_days;
use levee_protocol::api::{call, code};
use levee_protocol::ids::StreamName;
use levee_protocol::time::{Nanos, Timestamp};
use levee_runtime::clock::Clock;

use crate::connection::AccountConnection;
use crate::table::{NONE, count, print, render};

/// List who changed or removed streams, consumers, messages and other resources.
///
/// It lists the latest records that your permissions cover, the oldest first. A user of the system account gets those of all accounts.
#[derive(Debug, clap::Args)]
pub(crate) struct Audit {
    /// Only the records of this stream or Kafka topic, which need not exist any more. That of a bucket is named KV_BUCKET or OBJ_BUCKET.
    #[arg(long, value_name = "NAME", value_parser = stream_name)]
    stream: Option<String>,
    /// Only the changes that this user has made. --user is the name that you log in with.
    #[arg(long, value_name = "USER")]
    by: Option<String>,
    /// Only from this time on: an RFC 3339 time, or a time span before now such as 2h or 7d.
    #[arg(long, value_name = "TIME", value_parser = time)]
    since: Option<Timestamp>,
    /// Only up to this time, in the same forms.
    #[arg(long, value_name = "TIME", value_parser = time)]
    until: Option<Timestamp>,
    /// List at most this many records.
    #[arg(long, value_name = "COUNT", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..))]
    limit: u32,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    connection: AccountConnection,
}

fn stream_name(text: &str) -> Result<String, String> {
    let stream = StreamName::parse(text).map(|name| name.to_string());
    stream.or_else(|error| stream_of_topic(text).ok_or_else(|| error.to_string()))
}

pub(crate) fn time(text: &str) -> Result<Timestamp, &'static str> {
    let ago = parse_with_days(text).filter(|span| *span >= Nanos::ZERO);
    let time =
        ago.map(|ago| Clock::system().now().plus(Nanos(-ago.0))).or_else(|| Timestamp::parse(text).ok());
    time.ok_or("expected a time such as 2026-05-01T12:00:00Z, or a time span such as 2h or 7d")
}

impl Audit {
    pub(crate) fn run(self) -> ExitCode {
        crate::run("audit", self.show())
    }

    async fn show(&self) -> anyhow::Result<()> {
        let client = self.connection.client("levee audit").await?;
        let mut found = self.fetch(&client).await?;
        found.records.reverse();
        if self.json {
            print(&format!("{}\n", serde_json::to_string_pretty(&found)?));
        } else {
            print(&describe(&found));
        }
        Ok(())
    }

    /// All pages up to the limit, as one.
    async fn fetch(&self, client: &Client) -> Result<AuditPage, levee_client::Error> {
        let (stream, user, limit) = (self.stream.clone(), self.by.clone(), self.limit as usize);
        let mut request =
            AuditRequest { stream, user, since: self.since, until: self.until, before: None, limit: None };
        let mut found = AuditPage { records: Vec::new(), has_more: true, is_current: true };
        while found.has_more && found.records.len() < limit {
            request.before = found.records.last().map(|record| record.key.clone());
            request.limit = Some(limit - found.records.len());
            let page = page(client, &request).await?;
            found.records.extend(page.records);
            (found.has_more, found.is_current) = (page.has_more, found.is_current && page.is_current);
        }
        Ok(found)
    }
}

/// The system account has no JetStream of its own, and may read the records of all others.
async fn page(client: &Client, request: &AuditRequest) -> Result<AuditPage, levee_client::Error> {
    match client.call(call::audit(request)).await {
        Err(error) if error.has_code(code::NOT_ENABLED_FOR_ACCOUNT) => {
            client.call(call::cluster_audit(request)).await
        }
        page => page,
    }
}

fn describe(AuditPage { records, has_more, is_current }: &AuditPage) -> String {
    let has_accounts = records.iter().any(|record| record.account != records[0].account);
    let or_none = |text: &str| if text.is_empty() { NONE } else { text }.to_owned();
    let row = |Record { key, account, actor, change }: &Record| {
        let second = Timestamp(key.time.0 - key.time.0.rem_euclid(Nanos::from_secs(1).0));
        [
            second.to_string(),
            if has_accounts { account.clone() } else { String::new() },
            or_none(&actor.user),
            // A request through an import or from another site has the name of that account or site instead.
            or_none(if actor.address.is_empty() { &actor.client } else { &actor.address }),
            actor.protocol.clone(),
            change.action.clone(),
            change.stream.clone(),
            change.name.clone(),
            change.messages.map(|messages| HumanCount(messages).to_string()).unwrap_or_default(),
            change.detail.clone(),
        ]
    };
    let header =
        ["TIME", "ACCOUNT", "USER", "ADDRESS", "PROTOCOL", "ACTION", "STREAM", "NAME", "MESSAGES", "DETAIL"];
    let mut text = match records.is_empty() {
        true => "No record matches.\n".to_owned(),
        false => render(header, records.iter().map(row)),
    };
    if *has_more {
        let listed = count(records.len() as u64, "record");
        text += &format!("\nThe list is cut to the latest {listed}. Raise --limit to see older ones.\n");
    }
    if !is_current {
        text += "\nThe server can not reach a meta leader, so recent records may be missing.\n";
    }
    text
}
