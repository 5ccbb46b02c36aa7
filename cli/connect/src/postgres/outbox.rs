//! Rows of a Postgres outbox table to subjects, by polling.
//!
//! Ids are assigned before the commit, so polling for ids above the last one would skip a transaction that commits late.
//! Instead each row has its transaction's id, and the position is a set of finished transactions: all below a bound, except
//! those that were still open. Each poll reads the rows of the transactions that have committed since, in the order of their ids.
//! An open transaction delays only its own rows.
//!
//! A poll's bounds are saved before its rows are published, so that a successor publishes the same rows in the same order.
//!
//! A server that has gone back in time assigns transaction ids again, and the position would hide their rows. So after every
//! restart of the server, the connector trusts the position only as far as it finds its witnesses
//! (broker/design/connectors.md).

mod audit;
mod position;
mod query;
mod table;

use std::time::Duration;

use anyhow::ensure;
use serde::Deserialize;
use serde_saphyr::Spanned;
use tokio::time::Instant;

use self::audit::Known;
use self::position::{Cursor, Poll, Position, Transactions};
use self::table::{IdType, Page, Table};
use super::Database;
use crate::bucket::Key;
use crate::config::{self, Secret, Tls};
use crate::context::Context;
use crate::gap::Gap;
use crate::history::History;
use crate::mapping::Mapping;
use crate::writer::{Batch, Writer};

const DEFAULT_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// An idle connector replaces a witness whose row was deleted or updated at this interval.
const WITNESS_INTERVAL: Duration = Duration::from_secs(5);
const AUDIT_INTERVAL: Duration = Duration::from_secs(5);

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

pub(crate) async fn run(
    cx: &Context<'_>,
    spec: &Spec,
    mapping: &Mapping,
    key: &mut Key,
) -> anyhow::Result<()> {
    let session = spec.database().connect().await?;
    let table = Table::prepare(&session.client, spec, mapping).await?;
    if table.id_type != IdType::Integer {
        tracing::warn!(
            "connector {}: column {} is not an integer, so the rows of one transaction are not stored in the order of their \
             insertion; if that matters, name an identity column in columns.id",
            cx.connector.name,
            spec.columns.id
        );
    }
    let saved = key.read().await?;
    let position = saved.unwrap_or_else(|| Position::new(&spec.table, History::without_position(key)));
    ensure!(
        position.table == spec.table,
        "the position is that of table {}; delete it or rename the connector",
        position.table
    );
    let poll_interval = spec.poll_interval()?;
    let mut progress = Progress {
        name: &cx.connector.name,
        table,
        writer: Writer::new(cx).await?,
        position,
        key,
        next_audit: Instant::now(),
    };
    progress.verify().await?;
    let mut next_witness = Instant::now() + WITNESS_INTERVAL;
    while !cx.is_stopping() {
        if let Some(poll) = progress.position.poll.clone() {
            progress.store_page(&poll).await?;
            cx.status.running();
        } else if !progress.poll().await? {
            if Instant::now() >= next_witness {
                if progress.add_witness().await? {
                    progress.save().await?;
                }
                next_witness = Instant::now() + WITNESS_INTERVAL;
            }
            cx.status.running();
            cx.idle(poll_interval).await;
        }
    }
    Ok(())
}

/// Stores rows, and saves the position after them.
struct Progress<'a> {
    name: &'a str,
    table: Table<'a>,
    writer: Writer<'a>,
    position: Position,
    key: &'a mut Key,
    next_audit: Instant,
}

impl Progress<'_> {
    /// Makes sure that the position hides no row of this server that was not stored.
    async fn verify(&mut self) -> anyhow::Result<()> {
        let (server, next_txid) = self.table.server().await?;
        let is_keyed = self.table.id_type != IdType::Integer;
        // The type of the id column may have changed, and with it the order of a poll's rows.
        self.position.poll.take_if(|poll| poll.first_key.is_some() != is_keyed);
        if self.position.server.is_none() && !is_keyed {
            self.position.used_ids = self.table.used_ids(self.position.covered()).await?;
        }
        let is_trusted = match &self.position.server {
            Some(known) => *known == server,
            // The position is new, or its release kept no witnesses.
            None => self.position.covered().end <= next_txid,
        };
        self.position.server = Some(server);
        if !is_trusted {
            let (rewound, doubtful) = self.rewound().await?;
            if doubtful > 0 {
                let reason = format!(
                    "the last rows that were stored are gone or changed, as after a failover or a restore, and {doubtful} \
                     rows of the table may or may not have been stored"
                );
                return Err(
                    Gap::new(reason, "store these rows, possibly for the second time", &rewound).into()
                );
            }
            if self.position.covered().end > next_txid {
                tracing::warn!(
                    "connector {}: the database lacks transactions that were stored; continuing",
                    self.name
                );
            }
            self.position = rewound;
        }
        self.position.known.take_if(|known| matches!(known, Known::Ids(_)) != self.table.has_ordered_ids);
        self.save_with_evidence().await
    }

    /// Saves a position that covers other transactions than before.
    async fn save_with_evidence(&mut self) -> anyhow::Result<()> {
        if self.position.known.is_none() {
            self.position.known = Some(Known::read(&self.table, self.position.covered()).await?);
        }
        self.add_witness().await?;
        self.save().await
    }

    /// Stops at rows that have appeared among the stored transactions.
    async fn audit(&mut self) -> anyhow::Result<()> {
        self.next_audit = Instant::now() + AUDIT_INTERVAL;
        let before = self.position.known.clone();
        if let Some(known) = &mut self.position.known
            && let Some(rows) = known.audit(&self.table, &self.position.stored).await?
        {
            let reason = format!(
                "{rows} were not read, because their txid is not that of the transaction that inserted them; set it to \
                 pg_current_xact_id() to store them"
            );
            return Err(Gap::new(
                reason,
                "continue, and skip those that you have not corrected",
                &self.position,
            )
            .into());
        }
        if self.position.known != before {
            self.save().await?;
        }
        Ok(())
    }

    /// The position as far as its witnesses confirm it, and the number of rows that it no longer covers.
    async fn rewound(&self) -> anyhow::Result<(Position, i64)> {
        let mut end = 0;
        for witness in self.position.witnesses.iter().rev() {
            if self.table.has(witness).await? {
                end = witness.txid + 1;
                break;
            }
        }
        let mut rewound = self.position.clone();
        if rewound.rewind(end) && self.table.id_type == IdType::Text {
            rewound.history = History::another();
        }
        Ok((rewound, self.table.count(end, self.position.covered()).await?))
    }

    /// Returns whether the witnesses have changed.
    async fn add_witness(&mut self) -> anyhow::Result<bool> {
        let newest = self.table.newest(self.position.covered()).await?;
        Ok(self.position.add_witness(newest))
    }

    /// Saves the bounds of the rows that were committed since the last poll. Returns false if there are none.
    async fn poll(&mut self) -> anyhow::Result<bool> {
        let (snapshot, new) = self.table.poll(&self.position).await?;
        let stored_end = self.position.stored.end;
        if snapshot.end < stored_end {
            let reason = "the position is ahead of the database's transaction ids, as after a restore";
            let remedy = "continue after the last row that is known to be stored";
            return Err(Gap::new(reason.to_owned(), remedy, &self.rewound().await?.0).into());
        }
        // The ids of this poll may displace the holes in which unread rows are.
        if Instant::now() >= self.next_audit || (new.is_some() && self.table.has_ordered_ids) {
            self.audit().await?;
        }
        let Some(new) = new else { return Ok(false) };
        // Not the snapshot's end: after a crash, Postgres reuses the ids above the last transaction that reached its log.
        let end = stored_end.max(new.newest_txid + 1);
        if end > snapshot.end {
            let reason = "rows have transaction ids of another database, as after a restore; delete them, or set their \
                          txid to DEFAULT to store them";
            return Err(Gap::new(reason.to_owned(), "continue after that", &self.position).into());
        }
        if new.reuses_ids {
            self.position.begin_history();
            let (name, suffix) = (self.name, &self.position.history);
            tracing::warn!("connector {name}: the table reuses ids, so message ids now end with {suffix}");
        }
        if let Some(known) = &mut self.position.known {
            known.add_poll(&new);
        }
        let open = snapshot.open.into_iter().filter(|txid| *txid < end).collect();
        self.position.poll = Some(Poll {
            finished: Transactions { end, open },
            first_id: new.first,
            first_key: (self.table.id_type != IdType::Integer).then(String::new),
            last_id: new.last,
        });
        self.save_with_evidence().await?;
        Ok(true)
    }

    /// Stores the next rows of a poll.
    async fn store_page(&mut self, poll: &Poll) -> anyhow::Result<()> {
        let Page { messages, cursors, next } = self.table.page(&self.position, poll).await?;
        for cursor in cursors.iter().filter(|cursor| cursor.key.is_none()) {
            self.position.use_id(cursor.number);
        }
        let mut batch = Batch::new(messages);
        while let Some(next_messages) = self.writer.store(&mut batch).await? {
            for (_, index) in next_messages {
                self.save_at(&cursors[index as usize]).await?;
            }
        }
        if let Some(next) = next {
            return self.save_at(&next).await;
        }
        if cursors.last().is_none_or(|last| last.number != poll.last_id) {
            // A predecessor may have stored the rows that have been deleted since the poll.
            self.position.use_ids_of_poll();
        }
        (self.position.stored, self.position.poll) = (poll.finished.clone(), None);
        self.save().await
    }

    async fn save_at(&mut self, next: &Cursor) -> anyhow::Result<()> {
        if let Some(poll) = &mut self.position.poll {
            (poll.first_id, poll.first_key) = (next.number, next.key.clone());
        }
        self.save().await
    }

    async fn save(&mut self) -> anyhow::Result<()> {
        self.key.write(&self.position).await
    }
}
