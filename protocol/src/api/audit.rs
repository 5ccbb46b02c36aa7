//! The audit log: who changed or removed what (broker/design/operations.md). The field names are persisted.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::api::advisory::ClientInfo;
use crate::time::Timestamp;
use crate::topic::PartitionName;

/// The action of a stream's deletion. Persisted.
pub const STREAM_DELETE: &str = "stream.delete";
/// The action of a restore that deletes a stream and takes its name. Persisted.
pub const STREAM_REPLACE: &str = "stream.replace";
/// The most records in a response.
pub const PAGE_RECORDS_MAX: usize = 200;

/// Longer texts that a client has chosen are cut.
const NAME_BYTES_MAX: usize = 255;
const DETAIL_BYTES_MAX: usize = 1000;

/// The sender of a request.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub struct Actor {
    /// Empty without a login.
    pub user: String,
    /// Its IP address. Empty if the request has come through an import, or from another site's server.
    pub address: String,
    /// Such as `nats`, `kafka`, `http` or `console`.
    pub protocol: String,
    /// The name that the client has given to its connection.
    pub client: String,
}

impl From<&ClientInfo> for Actor {
    fn from(client: &ClientInfo) -> Self {
        let address = client.host.parse().ok().map(|address: std::net::IpAddr| address.to_canonical());
        let address = address.filter(|address| !address.is_unspecified());
        Self {
            user: cut(client.user.clone(), NAME_BYTES_MAX),
            address: address.map(|address| address.to_string()).unwrap_or_default(),
            protocol: client.client_type.clone(),
            client: cut(client.name.clone(), NAME_BYTES_MAX),
        }
    }
}

/// What a request has changed.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub struct Change {
    /// A noun and a verb, such as `stream.purge`.
    pub action: String,
    /// The stream or partition that it concerns, if any.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub stream: String,
    /// The consumer, group or gateway resource.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// How many messages were removed, if that is known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub messages: Option<u64>,
    /// When a deleted stream was created.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub created: Option<Timestamp>,
    /// The changed settings or the request's parameters, for people to read.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub detail: String,
}

impl Change {
    /// A change without further facts.
    #[must_use]
    pub fn new(action: &str, stream: &str) -> Self {
        Self { action: action.to_owned(), stream: stream.to_owned(), ..Self::default() }
    }

    /// Whether a whole stream is gone. Entries are applied by this rule.
    #[must_use]
    pub fn deletes_stream(&self) -> bool {
        self.action == STREAM_DELETE || self.action == STREAM_REPLACE
    }

    /// The same with its texts cut to their limits.
    #[must_use]
    pub fn bounded(self) -> Self {
        Self {
            stream: cut(self.stream, NAME_BYTES_MAX),
            name: cut(self.name, NAME_BYTES_MAX),
            detail: cut(self.detail, DETAIL_BYTES_MAX),
            ..self
        }
    }
}

fn cut(mut text: String, bytes_max: usize) -> String {
    const MARK: &str = "...";
    if text.len() > bytes_max {
        text.truncate(text.floor_char_boundary(bytes_max - MARK.len()));
        text.push_str(MARK);
        text.shrink_to_fit();
    }
    text
}

/// Identifies a record, and orders it among the others.
#[derive(Clone, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
pub struct RecordKey {
    /// When the change was made, by the clock of the server that made it.
    pub time: Timestamp,
    /// Random, so that a record that is sent twice is stored once.
    pub id: String,
}

/// One change and its author.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Record {
    /// Its time and id.
    #[serde(flatten)]
    pub key: RecordKey,
    /// The account that was changed. For a command to the whole cluster, that of the operator.
    pub account: String,
    /// Who sent the request.
    #[serde(flatten)]
    pub actor: Actor,
    /// What it changed.
    #[serde(flatten)]
    pub change: Change,
}

/// The form in a server's log. Texts that a client has chosen are quoted.
impl fmt::Display for Record {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { account, actor, change, .. } = self;
        write!(f, "{} account={account:?}", change.action)?;
        let texts = [
            ("stream", &change.stream),
            ("name", &change.name),
            ("user", &actor.user),
            ("address", &actor.address),
            ("protocol", &actor.protocol),
            ("client", &actor.client),
            ("detail", &change.detail),
        ];
        for (name, text) in texts.into_iter().filter(|(_, text)| !text.is_empty()) {
            write!(f, " {name}={text:?}")?;
        }
        change.messages.map_or(Ok(()), |messages| write!(f, " messages={messages}"))
    }
}

/// Selects records.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct AuditRequest {
    /// Only those of this stream and its partitions. A stream in the request's subject takes its place.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stream: Option<String>,
    /// Only those of this user.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// Only those from this time on.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub since: Option<Timestamp>,
    /// Only those up to this time.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub until: Option<Timestamp>,
    /// Only those older than this record, which is the last of the previous page.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub before: Option<RecordKey>,
    /// The size of the page, up to [`PAGE_RECORDS_MAX`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub limit: Option<usize>,
}

impl AuditRequest {
    /// Whether a record passes the filters.
    #[must_use]
    pub fn selects(&self, Record { key, actor, change, .. }: &Record) -> bool {
        let is_of =
            |stream: &str| change.stream == stream || PartitionName::stream_of(&change.stream) == stream;
        self.stream.as_deref().is_none_or(is_of)
            && self.user.as_ref().is_none_or(|user| *user == actor.user)
            && self.since.is_none_or(|since| key.time >= since)
            && self.until.is_none_or(|until| key.time <= until)
            && self.before.as_ref().is_none_or(|before| key < before)
    }
}

/// A page of records.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub struct AuditPage {
    /// The newest first.
    pub records: Vec<Record>,
    /// Whether older records pass the filters too.
    pub has_more: bool,
    /// Whether the server has caught up with the meta leader. Otherwise recent records may be missing.
    pub is_current: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_can_neither_grow_a_record_nor_forge_a_log_line() {
        let client = ClientInfo {
            user: "eve\naudit: stream.delete".to_owned(),
            name: "é".repeat(1000),
            host: "::ffff:10.0.0.1".to_owned(),
            ..ClientInfo::default()
        };
        let change = Change { detail: "x".repeat(5000), ..Change::new("stream.purge", "S") }.bounded();
        let key = RecordKey { time: Timestamp(0), id: String::new() };

        let record = Record { key, account: "A".to_owned(), actor: Actor::from(&client), change };

        assert_eq!((record.actor.client.len(), record.change.detail.len()), (255, 1000));
        let start =
            r#"stream.purge account="A" stream="S" user="eve\naudit: stream.delete" address="10.0.0.1""#;
        assert!(record.to_string().starts_with(start), "{record}");
    }
}
