//! The queries of an outbox table, and its rows as messages.

use std::borrow::Cow;
use std::pin::pin;

use anyhow::{Context as _, bail, ensure};
use bytes::Bytes;
use futures::TryStreamExt as _;
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use serde_json::Value;
use tokio_postgres::types::Type;
use tokio_postgres::{Client, Row};

use super::audit::Census;
use super::position::{Cursor, IdRanges, Poll, Position, Transactions, Witness};
use super::query::{self, Parameter};
use super::{Columns, Spec};
use crate::history::History;
use crate::mapping::{Mapping, Message, Record};
use crate::postgres::{quoted, within_timeout};
use crate::writer::{BATCH_BYTES_MAX, BATCH_MESSAGES_MAX};

/// A page has the two parts of the cursor, the payload, the headers, the other columns as JSON, and then the fields of the templates.
const FIRST_FIELD: usize = 5;
/// No header can be this long.
const ROW_BYTES_MAX: usize = 64 << 10;
/// The types whose values are never RFC 3339 times.
const NOT_TIMES: [&str; 11] = [
    "date",
    "time without time zone",
    "time with time zone",
    "interval",
    "smallint",
    "integer",
    "bigint",
    "numeric",
    "double precision",
    "boolean",
    "uuid",
];
/// A longer id is replaced by its SHA-256, in the position and in the message id.
const ID_BYTES_MAX: usize = 256;
const NOT_IN_IDS: &AsciiSet = &CONTROLS.add(b' ').add(b'%');
/// The rows whose ids are looked up for a position that does not list the used ones.
const SAMPLE_ROWS: usize = 4096;
/// A census counts about this many of the newest rows.
const CENSUS_ROWS: usize = 10_000;
/// The first page is short, because the size of the rows is not known yet.
const FIRST_PAGE_ROWS: usize = 256;

#[derive(Clone, Copy, Eq, PartialEq)]
pub(super) enum IdType {
    Integer,
    Uuid,
    Text,
}

/// What a poll has found.
pub(super) struct NewRows {
    pub(super) count: i64,
    pub(super) oldest_txid: i64,
    pub(super) newest_txid: i64,
    /// The numbers in the first and the last cursor.
    pub(super) first: i64,
    pub(super) last: i64,
    pub(super) reuses_ids: bool,
}

/// The next rows of a poll, which make one batch.
#[derive(Default)]
pub(super) struct Page {
    /// The offset of a message is the index of its cursor.
    pub(super) messages: Vec<Message>,
    pub(super) cursors: Vec<Cursor>,
    /// Where the next page begins, if there is one.
    pub(super) next: Option<Cursor>,
}

pub(super) struct Table<'a> {
    client: &'a Client,
    mapping: &'a Mapping,
    fields: Vec<&'a str>,
    pub(super) id_type: IdType,
    /// Whether the ids are integers with an index.
    pub(super) has_ordered_ids: bool,
    has_json: bool,
    sql: Sql,
    /// The value of [`Sql::identity`] when the columns were read.
    identity: String,
    /// The query of a page, without its limit.
    page: String,
    /// How many rows are expected to fill a batch.
    page_rows: usize,
}

/// The parts of the queries, in which the table is `t`.
struct Sql {
    table: String,
    id: String,
    txid: String,
    /// Tells a row from one of another history with the same transaction id.
    digest: String,
}

impl Sql {
    /// Whether a row belongs to the [`Transactions`] in this parameter and the next.
    fn is_in(&self, parameter: usize) -> String {
        let (txid, open) = (&self.txid, parameter + 1);
        format!("{txid} < ${parameter}::int8::text::xid8 AND {txid} <> ALL(${open}::int8[]::text[]::xid8[])")
    }

    /// The opposite of [`Self::is_in`] for the first two parameters, in a form that uses the index.
    fn is_new(&self) -> String {
        format!("({0} >= $1::int8::text::xid8 OR {0} = ANY($2::int8[]::text[]::xid8[]))", self.txid)
    }

    /// Changes when the server restarts, or the table named by the parameter is created again.
    fn identity(parameter: usize) -> String {
        format!(
            "concat_ws(' ', extract(epoch FROM pg_postmaster_start_time()), current_database(), \
                       ${parameter}::text::regclass::oid)"
        )
    }

    fn poll(&self, id_type: IdType) -> String {
        let Self { table, id, txid, .. } = self;
        // Adding 0 keeps the planner from walking the primary key for min and max.
        let number = if id_type == IdType::Integer {
            format!("({id} + 0)::int8")
        } else {
            format!("{txid}::text::int8")
        };
        format!(
            "SELECT {}, pg_snapshot_xmax(pg_current_snapshot())::text::int8, \
                    ARRAY(SELECT pg_snapshot_xip(pg_current_snapshot())::text::int8), \
                    max({txid}::text::int8), min({number}), max({number}), \
                    bool_or(width_bucket({number}, $3::int8[]) % 2 = 1), count(*), min({txid}::text::int8) \
             FROM {table} t WHERE {}",
            Self::identity(4),
            self.is_new(),
        )
    }

    fn page(&self, id_type: IdType, selected: &str) -> String {
        let Self { table, id, txid, .. } = self;
        let (cursor, remains, order) = if id_type == IdType::Integer {
            (format!("{id}::int8, $7::text"), format!("{id} BETWEEN $5::int8 AND $6::int8"), id.clone())
        } else {
            let key = format!(
                "(CASE WHEN octet_length({id}::text) <= {ID_BYTES_MAX} THEN {id}::text \
                       ELSE encode(sha256(convert_to({id}::text, 'UTF8')), 'hex') END) COLLATE \"C\""
            );
            let remains = format!(
                "{txid} BETWEEN $5::int8::text::xid8 AND $6::int8::text::xid8 \
                 AND ({txid} > $5::int8::text::xid8 OR {key} >= $7::text)"
            );
            (format!("{txid}::text::int8, {key}"), remains, format!("{txid}, 2"))
        };
        format!(
            "SELECT {cursor}, {selected} FROM {table} t WHERE {} AND {} AND {remains} ORDER BY {order}",
            self.is_new(),
            self.is_in(3),
        )
    }

    /// Counts the rows of the transactions in the first two parameters, from the transaction id in this expression on.
    fn count(&self, from: &str) -> String {
        let Self { table, txid, .. } = self;
        format!("SELECT count(*) FROM {table} t WHERE {} AND {txid} >= {from}::text::xid8", self.is_in(1))
    }

    fn newest(&self) -> String {
        let Self { table, txid, digest, .. } = self;
        format!(
            "SELECT {txid}::text::int8, {digest} FROM {table} t WHERE {} ORDER BY {txid} DESC LIMIT 1",
            self.is_in(1)
        )
    }
}

impl<'a> Table<'a> {
    pub(super) async fn prepare(
        client: &'a Client,
        spec: &Spec,
        mapping: &'a Mapping,
    ) -> anyhow::Result<Self> {
        let table = spec.table.split('.').map(quoted).collect::<Vec<_>>().join(".");
        let columns = read_columns(client, &table).await?;
        let (id_type, payload_type) = check_table(&table, &columns, &spec.columns)?;
        check_mapping(&columns, mapping)?;
        let query = format!("SELECT {}, has_table_privilege($1::text, 'SELECT')", Sql::identity(1));
        let about = query::one(client, &query, &[(&table, Type::TEXT)]).await?;
        let column = |name: &str| format!("t.{}", quoted(name));
        let (id, txid) = (column(&spec.columns.id), column(&spec.columns.txid));
        let payload = match (column(&spec.columns.payload), payload_type.as_str()) {
            (payload, "bytea") => payload,
            (payload, _) => format!("convert_to({payload}::text, 'UTF8')"),
        };
        // A dump and restore keeps the columns, but not xmin. A user with privileges on some columns can not read it.
        let xmin = if about.try_get(1)? { "t.xmin::text" } else { "''" };
        let digest = format!(
            "left(encode(sha256(convert_to({xmin} || ' ' || {id}::text, 'UTF8') || coalesce({payload}, '')), 'hex'), 16)"
        );
        let headers = spec.columns.headers.as_deref().map_or_else(|| "NULL".to_owned(), column);
        let fields = mapping.fields();
        // As JSON, a time has the format of RFC 3339.
        let selected: String =
            fields.iter().map(|name| format!(", to_json({}) #>> '{{}}'", column(name))).collect();
        let others = columns.iter().filter(|other| other.is_readable && other.name != spec.columns.payload);
        let others = others.map(|other| column(&other.name)).collect::<Vec<_>>().join(", ");
        let others = format!("(SELECT left(to_json(r.*)::text, {ROW_BYTES_MAX}) FROM (SELECT {others}) r)");
        let sql = Sql { table, id, txid, digest };
        let page = sql.page(id_type, &format!("{payload}, {headers}::text, {others}{selected}"));
        let has_index = columns.iter().any(|column| column.name == spec.columns.id && column.has_index);
        let table = Self {
            client,
            mapping,
            fields,
            id_type,
            has_ordered_ids: id_type == IdType::Integer && has_index,
            has_json: matches!(payload_type.as_str(), "json" | "jsonb"),
            identity: about.try_get(0)?,
            page,
            page_rows: FIRST_PAGE_ROWS,
            sql,
        };
        // A page without rows shows an unknown column or a missing privilege before the first row does.
        let nothing = Poll { finished: Transactions::default(), first_id: 0, first_key: None, last_id: 0 };
        table.read_page(&nothing.finished, &nothing, &History::default()).await?;
        Ok(table)
    }

    /// A name for this table in this run of the server, and the transaction id after the last finished one.
    pub(super) async fn server(&self) -> anyhow::Result<(String, i64)> {
        // The server recovers from the crash of a backend without a restart, but it resets its statistics.
        let query = "SELECT concat(extract(epoch FROM pg_stat_get_bgwriter_stat_reset_time())), \
                            pg_snapshot_xmax(pg_current_snapshot())::text::int8";
        let row = query::one(self.client, query, &[]).await?;
        Ok((format!("{} {}", self.identity, row.try_get::<_, &str>(0)?), row.try_get(1)?))
    }

    /// The transactions that have finished, and the rows that the position has not stored, if there are any.
    pub(super) async fn poll(&self, position: &Position) -> anyhow::Result<(Transactions, Option<NewRows>)> {
        let Position { stored, used_ids, .. } = position;
        let used_ids = if self.id_type == IdType::Integer { &used_ids.0[..] } else { &[] };
        let parameters = parameters(stored, &[(&used_ids, Type::INT8_ARRAY), (&self.sql.table, Type::TEXT)]);
        let row = query::one(self.client, &self.sql.poll(self.id_type), &parameters).await?;
        ensure!(row.try_get::<_, &str>(0)? == self.identity, "the table or the Postgres server was replaced");
        let snapshot = Transactions { end: row.try_get(1)?, open: row.try_get(2)? };
        let Some(newest_txid) = row.try_get(3)? else { return Ok((snapshot, None)) };
        let new = NewRows {
            newest_txid,
            first: row.try_get(4)?,
            last: row.try_get(5)?,
            reuses_ids: row.try_get(6)?,
            count: row.try_get(7)?,
            oldest_txid: row.try_get(8)?,
        };
        Ok((snapshot, Some(new)))
    }

    /// The next rows of a poll. The query has ended when this returns.
    pub(super) async fn page(&mut self, position: &Position, poll: &Poll) -> anyhow::Result<Page> {
        let (page, bytes) = self.read_page(&position.stored, poll, &position.history).await?;
        if page.next.is_some() {
            let fitting = page.messages.len().saturating_mul(BATCH_BYTES_MAX) / bytes.max(1);
            self.page_rows = fitting.clamp(1, BATCH_MESSAGES_MAX);
        }
        Ok(page)
    }

    /// Also returns the size of the messages. Rows that do not fit into the batch are received and dropped, to end the query.
    async fn read_page(
        &self,
        stored: &Transactions,
        poll: &Poll,
        history: &History,
    ) -> anyhow::Result<(Page, usize)> {
        let Poll { finished, first_id, first_key, last_id } = poll;
        let bounds =
            parameters(finished, &[(first_id, Type::INT8), (last_id, Type::INT8), (first_key, Type::TEXT)]);
        let query = format!("{} LIMIT {}", self.page, self.page_rows + 1);
        let mut rows = pin!(query::stream(self.client, &query, &parameters(stored, &bounds)).await?);
        let (mut page, mut bytes) = (Page::default(), 0);
        while let Some(row) = within_timeout(rows.try_next()).await? {
            let (cursor, index) = (Self::cursor(&row)?, page.cursors.len());
            if bytes >= BATCH_BYTES_MAX || index == self.page_rows {
                page.next.get_or_insert(cursor);
                continue;
            }
            let message = self.message(&row, &cursor, index, history)?;
            bytes += message.payload.len() + message.headers.bytes();
            page.messages.push(message);
            page.cursors.push(cursor);
        }
        Ok((page, bytes))
    }

    /// A row of the newest of these transactions that has any.
    pub(super) async fn newest(&self, among: &Transactions) -> anyhow::Result<Option<Witness>> {
        let row = query::all(self.client, &self.sql.newest(), &parameters(among, &[])).await?.pop();
        row.map(|row| Ok(Witness { txid: row.try_get(0)?, digest: row.try_get(1)? })).transpose()
    }

    pub(super) async fn has(&self, witness: &Witness) -> anyhow::Result<bool> {
        let Sql { table, txid, digest, .. } = &self.sql;
        let query =
            format!("SELECT 1 FROM {table} t WHERE {txid} = $1::int8::text::xid8 AND {digest} = $2 LIMIT 1");
        let parameters: [Parameter<'_>; 2] = [(&witness.txid, Type::INT8), (&witness.digest, Type::TEXT)];
        Ok(!query::all(self.client, &query, &parameters).await?.is_empty())
    }

    /// The number of rows of these transactions, from a transaction id on.
    pub(super) async fn count(&self, from: i64, among: &Transactions) -> anyhow::Result<i64> {
        let parameters = parameters(among, &[(&from, Type::INT8)]);
        Ok(query::one(self.client, &self.sql.count("$3::int8"), &parameters).await?.try_get(0)?)
    }

    /// A census of these transactions, and the [`Self::count`] in the same snapshot.
    pub(super) async fn census(&self, among: &Transactions, from: i64) -> anyhow::Result<(Census, i64)> {
        let Sql { table, txid, .. } = &self.sql;
        let txids = format!("SELECT {txid} FROM {table} t WHERE {} ORDER BY {txid}", self.sql.is_in(1));
        let query = format!(
            "WITH recent AS MATERIALIZED \
                 (SELECT coalesce(({txids} DESC OFFSET {CENSUS_ROWS} LIMIT 1)::text::int8 + 1, 0) AS txid) \
             SELECT ({txids} LIMIT 1)::text::int8, ({}), recent.txid, ({}) FROM recent",
            self.sql.count("recent.txid"),
            self.sql.count("$3::int8"),
        );
        let row = query::one(self.client, &query, &parameters(among, &[(&from, Type::INT8)])).await?;
        let census = Census {
            oldest_txid: row.try_get::<_, Option<i64>>(0)?.unwrap_or(i64::MAX),
            rows: row.try_get(1)?,
            from_txid: row.try_get(2)?,
        };
        Ok((census, row.try_get(3)?))
    }

    /// The number of rows of these transactions that have other ids, and the lowest and the highest of those.
    pub(super) async fn rows_outside(
        &self,
        ids: &IdRanges,
        among: &Transactions,
    ) -> anyhow::Result<Option<(i64, i64, i64)>> {
        let Sql { table, id, .. } = &self.sql;
        let query = format!(
            "SELECT sum(found.n)::int8, min(found.low)::int8, max(found.high)::int8 \
             FROM unnest($3::int8[], $4::int8[]) hole(low, high), \
                  LATERAL (SELECT count(*), min({id}), max({id}) FROM {table} t \
                           WHERE {id} BETWEEN hole.low AND hole.high AND {}) found(n, low, high)",
            self.sql.is_in(1)
        );
        let (firsts, lasts) = ids.holes();
        let parameters = parameters(among, &[(&firsts, Type::INT8_ARRAY), (&lasts, Type::INT8_ARRAY)]);
        let row = query::one(self.client, &query, &parameters).await?;
        let Some(lowest) = row.try_get(1)? else { return Ok(None) };
        Ok(Some((row.try_get(0)?, lowest, row.try_get(2)?)))
    }

    /// The integer ids that these transactions have used, as far as the table still shows it.
    pub(super) async fn used_ids(&self, among: &Transactions) -> anyhow::Result<IdRanges> {
        let mut used = IdRanges::default();
        if among.end == 0 {
            return Ok(used);
        }
        let Sql { table, id, .. } = &self.sql;
        let query = format!(
            "SELECT {id}::int8 FROM {table} t WHERE {} ORDER BY {id} DESC LIMIT {SAMPLE_ROWS}",
            self.sql.is_in(1)
        );
        let mut lowest = 1;
        for row in query::all(self.client, &query, &parameters(among, &[])).await? {
            lowest = row.try_get(0)?;
            used.insert(lowest, lowest);
        }
        // Lower ids belong to rows that were deleted.
        used.insert(i64::MIN, lowest);
        Ok(used)
    }

    fn cursor(row: &Row) -> anyhow::Result<Cursor> {
        Ok(Cursor { number: row.try_get(0)?, key: row.try_get(1)? })
    }

    fn message(
        &self,
        row: &Row,
        cursor: &Cursor,
        index: usize,
        history: &History,
    ) -> anyhow::Result<Message> {
        let id = match (&cursor.key, self.id_type) {
            (None, _) => format!("{}{history}", cursor.number),
            (Some(uuid), IdType::Uuid) => format!("{uuid}{history}"),
            // An application may use a text again once its row is deleted.
            (Some(text), _) => {
                format!("{}:{}{history}", utf8_percent_encode(text, NOT_IN_IDS), cursor.number)
            }
        };
        let payload = Bytes::copy_from_slice(row.try_get::<_, Option<&[u8]>>(2)?.unwrap_or_default());
        let mut record = Record { id, offset: index as i64, payload, ..Record::default() };
        match row.try_get::<_, Option<&str>>(3)?.map(serde_json::from_str::<Value>) {
            None | Some(Ok(Value::Null)) => {}
            Some(Ok(Value::Object(members))) => {
                for (name, value) in members {
                    let value = if let Value::String(text) = value { text } else { value.to_string() };
                    record.headers.append_foreign(name.as_bytes(), Some(value.as_bytes()));
                }
            }
            Some(_) => record.defect = Some("the headers are not a JSON object".to_owned()),
        }
        if self.has_json && record.headers.find("content-type").is_none() {
            record.headers.append("Content-Type", "application/json");
        }
        let mut message = self.mapping.message(record, &|field| {
            let index = FIRST_FIELD + self.fields.iter().position(|name| *name == field)?;
            row.try_get::<_, Option<&str>>(index).ok()?.map(Cow::Borrowed)
        });
        if message.defect.is_some() {
            let others: &str = row.try_get(4)?;
            // A json column keeps the line breaks between its tokens.
            message.row = (others.len() < ROW_BYTES_MAX).then(|| others.replace(['\r', '\n'], " "));
        }
        Ok(message)
    }
}

/// The two parameters of a set of transactions, and then the others.
fn parameters<'a>(transactions: &'a Transactions, others: &[Parameter<'a>]) -> Vec<Parameter<'a>> {
    let first: [Parameter<'a>; 2] = [(&transactions.end, Type::INT8), (&transactions.open, Type::INT8_ARRAY)];
    [&first[..], others].concat()
}

struct Column {
    name: String,
    kind: String,
    is_required: bool,
    is_readable: bool,
    /// Whether a B-tree of all rows begins with it.
    has_index: bool,
}

async fn read_columns(client: &Client, table: &str) -> anyhow::Result<Vec<Column>> {
    let query = "SELECT attname::text, atttypid::regtype::text, attnotnull, has_column_privilege(attrelid, attnum, 'SELECT'), \
                        EXISTS (SELECT FROM pg_index i JOIN pg_class c ON c.oid = i.indexrelid JOIN pg_am m ON m.oid = c.relam \
                                WHERE i.indrelid = attrelid AND i.indkey[0] = attnum AND i.indisvalid AND i.indpred IS NULL \
                                      AND m.amname = 'btree') \
                 FROM pg_attribute WHERE attrelid = $1::text::regclass AND attnum > 0 AND NOT attisdropped ORDER BY attnum";
    let column = |row: &Row| -> anyhow::Result<Column> {
        Ok(Column {
            name: row.try_get(0)?,
            kind: row.try_get(1)?,
            is_required: row.try_get(2)?,
            is_readable: row.try_get(3)?,
            has_index: row.try_get(4)?,
        })
    };
    query::all(client, query, &[(&table, Type::TEXT)]).await?.iter().map(column).collect()
}

/// Refuses a mapping that would make every row a dead letter. Postgres itself refuses one with an unknown column.
fn check_mapping(columns: &[Column], mapping: &Mapping) -> anyhow::Result<()> {
    let time = mapping.field_of("time");
    let Some(Column { name, kind, .. }) = columns.iter().find(|column| Some(column.name.as_str()) == time)
    else {
        return Ok(());
    };
    ensure!(
        kind != "timestamp without time zone",
        "cloudevents.time: column {name} has no time zone; make it a timestamptz, or write \"{{{name}}}Z\" if it is in UTC"
    );
    ensure!(
        !NOT_TIMES.contains(&kind.as_str()),
        "cloudevents.time: column {name} has the type {kind}, and not timestamptz"
    );
    Ok(())
}

/// Refuses a table whose rows could be skipped. Returns the types of its id and its payload.
fn check_table(table: &str, found: &[Column], columns: &Columns) -> anyhow::Result<(IdType, String)> {
    let find = |name: &str| {
        let column = found.iter().find(|column| column.name == name)?;
        Some((column.kind.as_str(), column.is_required))
    };
    let Columns { id, txid, payload, .. } = columns;
    let id_type = match find(id) {
        Some(("bigint" | "integer", true)) => IdType::Integer,
        Some(("uuid", true)) => IdType::Uuid,
        Some(("text" | "character varying", true)) => IdType::Text,
        _ => bail!(
            "table {table} needs the column {id} bigint GENERATED ALWAYS AS IDENTITY, or a uuid or text that is NOT NULL"
        ),
    };
    if find(txid) != Some(("xid8", true)) {
        bail!(
            "table {table} needs the column {txid} xid8 NOT NULL DEFAULT pg_current_xact_id(), with an index"
        );
    }
    let payload_type = find(payload).with_context(|| format!("table {table} has no column {payload}"))?.0;
    Ok((id_type, payload_type.to_owned()))
}
