//! Rows of a Postgres outbox table to subjects, by polling.
//!
//! Ids are assigned before the commit, so polling for ids above the last one would skip a transaction that commits late.
//! Instead each row has its transaction's id, and the position is a set of finished transactions: all below a bound, except
//! those that were still open. Each poll reads the rows of the transactions that have committed since, in the order of their ids.
//! An open transaction delays only its own rows.
//!
//! A poll's bounds are saved before its rows are published, so that a successor publishes the same rows in the same order.

use std::borrow::Cow;
use std::pin::pin;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use bytes::Bytes;
use futures::TryStreamExt as _;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use serde_saphyr::Spanned;
use tokio_postgres::types::ToSql;
use tokio_postgres::{Client, Row, Statement};

use super::{Database, quoted, within_timeout};
use crate::bucket::Key;
use crate::config::{self, Secret, Tls};
use crate::context::Context;
use crate::headers;
use crate::mapping::{Mapping, Message, Record};
use crate::writer::{BATCH_BYTES_MAX, BATCH_MESSAGES_MAX, Batch, Writer};

const DEFAULT_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A page has the id, the payload and the headers, and then the fields of the templates.
const FIRST_FIELD: usize = 3;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Spec {
    url: Spanned<Secret>,
    password: Option<Spanned<Secret>>,
    tls: Option<Spanned<Tls>>,
    table: String,
    #[serde(default)]
    columns: Columns,
    poll_interval: Option<Spanned<String>>,
}

#[derive(Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Columns {
    id: String,
    txid: String,
    payload: String,
    headers: Option<String>,
}

impl Default for Columns {
    fn default() -> Self {
        Self { id: "id".to_owned(), txid: "txid".to_owned(), payload: "payload".to_owned(), headers: None }
    }
}

impl Spec {
    pub(crate) fn validate(&self) -> anyhow::Result<()> {
        self.poll_interval()?;
        self.database().config().map(drop)
    }

    fn poll_interval(&self) -> anyhow::Result<Duration> {
        let (min, max) = (Duration::from_millis(1), Duration::from_secs(3600));
        Ok(config::duration(self.poll_interval.as_ref(), min, max)?.unwrap_or(DEFAULT_POLL_INTERVAL))
    }

    fn database(&self) -> Database<'_> {
        Database { url: &self.url, password: self.password.as_ref(), tls: self.tls.as_ref() }
    }
}

#[derive(Deserialize, Serialize)]
struct Position {
    table: String,
    /// The transactions whose rows are all stored.
    stored: Transactions,
    /// The poll whose rows are being stored.
    poll: Option<Poll>,
}

/// The transactions with ids below `end`, except those in `open`.
#[derive(Clone, Default, Deserialize, Serialize)]
struct Transactions {
    end: i64,
    open: Vec<i64>,
}

#[derive(Clone, Deserialize, Serialize)]
struct Poll {
    finished: Transactions,
    /// The first and the last id of the rows that remain.
    first_id: i64,
    last_id: i64,
}

pub(crate) async fn run(
    cx: &Context<'_>,
    spec: &Spec,
    mapping: &Mapping,
    mut key: Key,
) -> anyhow::Result<()> {
    let session = spec.database().connect().await?;
    let table = Table::prepare(&session.client, spec, mapping).await?;
    let first = || Position { table: spec.table.clone(), stored: Transactions::default(), poll: None };
    let position = key.read().await?.unwrap_or_else(first);
    ensure!(
        position.table == spec.table,
        "the position is that of table {}; delete it or rename the connector",
        position.table
    );
    let poll_interval = spec.poll_interval()?;
    let mut progress = Progress { writer: Writer::new(cx).await?, position, key };
    while !cx.is_stopping() {
        if let Some(poll) = progress.position.poll.clone() {
            progress.store_page(&table, &poll).await?;
            cx.status.running();
        } else if let Some(poll) = table.poll(&progress.position.stored).await? {
            progress.save(&poll, poll.first_id).await?;
        } else {
            cx.status.running();
            cx.idle(poll_interval).await;
        }
    }
    Ok(())
}

/// Stores rows, and saves the position after them.
struct Progress<'a> {
    writer: Writer<'a>,
    position: Position,
    key: Key,
}

impl Progress<'_> {
    /// Stores the next rows of a poll. Large rows make several batches.
    async fn store_page(&mut self, table: &Table<'_>, poll: &Poll) -> anyhow::Result<()> {
        let (stored, finished) = (self.position.stored.clone(), &poll.finished);
        let parameters: Vec<&(dyn ToSql + Sync)> =
            vec![&stored.end, &stored.open, &finished.end, &finished.open, &poll.first_id, &poll.last_id];
        let mut rows = pin!(within_timeout(table.client.query_raw(&table.page, parameters)).await?);
        let (mut messages, mut bytes, mut count) = (Vec::new(), 0, 0);
        while let Some(row) = within_timeout(rows.try_next()).await? {
            let id: i64 = row.try_get(0)?;
            let message = table.message(id, &row)?;
            bytes += message.payload.len() + headers::block_bytes(&message.headers);
            messages.push(message);
            count += 1;
            if id < poll.last_id && (bytes >= BATCH_BYTES_MAX || count == BATCH_MESSAGES_MAX) {
                self.store(poll, std::mem::take(&mut messages)).await?;
                self.save(poll, id + 1).await?;
                bytes = 0;
                if count == BATCH_MESSAGES_MAX {
                    return Ok(());
                }
            }
        }
        self.store(poll, messages).await?;
        (self.position.stored, self.position.poll) = (poll.finished.clone(), None);
        self.key.write(&self.position).await
    }

    async fn store(&mut self, poll: &Poll, messages: Vec<Message>) -> anyhow::Result<()> {
        let mut batch = Batch::new(messages);
        while let Some(next_messages) = self.writer.store(&mut batch).await? {
            for (_, id) in next_messages {
                self.save(poll, id).await?;
            }
        }
        Ok(())
    }

    async fn save(&mut self, poll: &Poll, first_id: i64) -> anyhow::Result<()> {
        self.position.poll = Some(Poll { first_id, ..poll.clone() });
        self.key.write(&self.position).await
    }
}

struct Table<'a> {
    client: &'a Client,
    mapping: &'a Mapping,
    fields: Vec<&'a str>,
    has_json: bool,
    poll: Statement,
    page: Statement,
}

impl<'a> Table<'a> {
    async fn prepare(client: &'a Client, spec: &Spec, mapping: &'a Mapping) -> anyhow::Result<Self> {
        let table = spec.table.split('.').map(quoted).collect::<Vec<_>>().join(".");
        let payload_type = check_table(client, &table, &spec.columns).await?;
        // A generic plan does not know that few rows are new, and may scan the whole table.
        within_timeout(client.batch_execute("SET plan_cache_mode = force_custom_plan")).await?;
        let column = |name: &str| format!("t.{}", quoted(name));
        let (id, txid) = (column(&spec.columns.id), column(&spec.columns.txid));
        let is_new = format!("({txid} >= $1::int8::text::xid8 OR {txid} = ANY($2::int8[]::text[]::xid8[]))");
        let is_finished =
            format!("{txid} < $3::int8::text::xid8 AND {txid} <> ALL($4::int8[]::text[]::xid8[])");
        // Adding 0 keeps the planner from walking the primary key for min and max.
        let poll = format!(
            "SELECT pg_snapshot_xmax(pg_current_snapshot())::text::int8, \
                    ARRAY(SELECT pg_snapshot_xip(pg_current_snapshot())::text::int8), \
                    max({txid}::text::int8), min({id} + 0)::int8, max({id} + 0)::int8 \
             FROM {table} t WHERE {is_new}"
        );
        let payload = match (column(&spec.columns.payload), payload_type.as_str()) {
            (payload, "bytea") => payload,
            (payload, _) => format!("convert_to({payload}::text, 'UTF8')"),
        };
        let headers = spec.columns.headers.as_deref().map_or_else(|| "NULL".to_owned(), column);
        let fields = mapping.fields();
        // As JSON, a time has the format of RFC 3339.
        let selected: String =
            fields.iter().map(|name| format!(", to_json({}) #>> '{{}}'", column(name))).collect();
        let page = format!(
            "SELECT {id}::int8, {payload}, {headers}::text{selected} FROM {table} t \
             WHERE {is_new} AND {is_finished} AND {id} BETWEEN $5::int8 AND $6::int8 \
             ORDER BY {id} LIMIT {BATCH_MESSAGES_MAX}"
        );
        Ok(Self {
            client,
            mapping,
            fields,
            has_json: matches!(payload_type.as_str(), "json" | "jsonb"),
            poll: within_timeout(client.prepare(&poll)).await?,
            page: within_timeout(client.prepare(&page)).await?,
        })
    }

    /// The bounds of the rows that were committed after `stored`, if there are any.
    async fn poll(&self, stored: &Transactions) -> anyhow::Result<Option<Poll>> {
        let row = within_timeout(self.client.query_one(&self.poll, &[&stored.end, &stored.open])).await?;
        let (snapshot_end, mut open): (i64, Vec<i64>) = (row.try_get(0)?, row.try_get(1)?);
        ensure!(
            snapshot_end >= stored.end,
            "the position is ahead of the database's transaction ids, as after a restore; delete the position"
        );
        let Some(newest) = row.try_get::<_, Option<i64>>(2)? else { return Ok(None) };
        // Not the snapshot's end: after a crash, Postgres reuses the ids above the last transaction that reached its log.
        let end = stored.end.max(newest + 1);
        ensure!(end <= snapshot_end, "a row has a transaction id of another database, as after a restore");
        open.retain(|txid| *txid < end);
        Ok(Some(Poll {
            finished: Transactions { end, open },
            first_id: row.try_get(3)?,
            last_id: row.try_get(4)?,
        }))
    }

    fn message(&self, id: i64, row: &Row) -> anyhow::Result<Message> {
        let payload = row.try_get::<_, Option<&[u8]>>(1)?.unwrap_or_default();
        let mut record = Record {
            id: id.to_string(),
            offset: id,
            payload: Bytes::copy_from_slice(payload),
            ..Record::default()
        };
        match row.try_get::<_, Option<&str>>(2)?.map(serde_json::from_str::<Value>) {
            None | Some(Ok(Value::Null)) => {}
            Some(Ok(Value::Object(members))) => {
                for (name, value) in members {
                    let value = if let Value::String(text) = value { text } else { value.to_string() };
                    headers::append_foreign(&mut record.headers, name.as_bytes(), value.as_bytes());
                }
            }
            Some(_) => record.defect = Some("the headers are not a JSON object".to_owned()),
        }
        if self.has_json && headers::find(&record.headers, "content-type").is_none() {
            record.headers.insert("Content-Type", "application/json");
        }
        Ok(self.mapping.message(record, &|field| {
            let index = FIRST_FIELD + self.fields.iter().position(|name| *name == field)?;
            row.try_get::<_, Option<&str>>(index).ok()?.map(Cow::Borrowed)
        }))
    }
}

/// Refuses a table whose rows could be skipped. Returns the type of its payload.
async fn check_table(client: &Client, table: &str, columns: &Columns) -> anyhow::Result<String> {
    // A standby's snapshots do not list the open transactions.
    let is_standby: bool =
        within_timeout(client.query_one("SELECT pg_is_in_recovery()", &[])).await?.try_get(0)?;
    ensure!(!is_standby, "the server is a standby; connect to the primary");
    let query = "SELECT attname::text, atttypid::regtype::text, attnotnull FROM pg_attribute \
                 WHERE attrelid = $1::text::regclass AND attnum > 0 AND NOT attisdropped";
    let rows = within_timeout(client.query(query, &[&table])).await?;
    let find = |name: &str| {
        let row = rows.iter().find(|row| row.get::<_, &str>(0) == name)?;
        Some((row.get::<_, &str>(1), row.get::<_, bool>(2)))
    };
    let Columns { id, txid, payload, .. } = columns;
    if !matches!(find(id), Some(("bigint" | "integer", true))) {
        bail!("table {table} needs the column {id} bigint GENERATED ALWAYS AS IDENTITY");
    }
    if find(txid) != Some(("xid8", true)) {
        bail!(
            "table {table} needs the column {txid} xid8 NOT NULL DEFAULT pg_current_xact_id(), with an index"
        );
    }
    Ok(find(payload).with_context(|| format!("table {table} has no column {payload}"))?.0.to_owned())
}
