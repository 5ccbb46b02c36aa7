//! The commands of a Redis consumer group, and their responses.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, bail};
use bytes::Bytes;
use redis::aio::MultiplexedConnection;
use redis::{AsyncConnectionConfig, Cmd, Value};

use super::Spec;
use super::entry::{Entry, EntryId};

/// All instances are the same consumer, so a successor has its predecessor's pending entries.
const CONSUMER: &str = "levee-connect";
const BATCH_ENTRIES_MAX: usize = 512;
const BLOCK_MS: u64 = 500;
const TIMEOUT: Duration = Duration::from_secs(10);

pub(super) struct Group<'a> {
    connection: MultiplexedConnection,
    pub(super) key: &'a str,
    pub(super) name: String,
}

pub(super) struct GroupState {
    pub(super) last_delivered: EntryId,
    pub(super) has_pending: bool,
}

pub(super) struct StreamState {
    /// The number of entries that were ever added, and of those that remain.
    pub(super) added: u64,
    pub(super) length: u64,
    pub(super) first: Option<EntryId>,
    pub(super) last_generated: EntryId,
    /// The newest entry that `XDEL` has deleted.
    pub(super) max_deleted: EntryId,
}

/// The entries that the group has delivered and that are not acknowledged.
pub(super) struct Pending {
    pub(super) count: usize,
    pub(super) oldest: Option<EntryId>,
    pub(super) has_other_consumers: bool,
}

impl<'a> Group<'a> {
    pub(super) async fn connect(spec: &'a Spec, name: String) -> anyhow::Result<Self> {
        let config = AsyncConnectionConfig::new()
            .set_connection_timeout(Some(TIMEOUT))
            .set_response_timeout(Some(TIMEOUT));
        let client = spec.client()?;
        let connection =
            client.get_multiplexed_async_connection_with_config(&config).await.context("connect to Redis")?;
        Ok(Self { connection, key: &spec.key, name })
    }

    /// Creates the group if it is missing. Redis refuses the command at its `maxmemory`, even if the group exists.
    pub(super) async fn create(&mut self, after: &str) -> anyhow::Result<()> {
        if self.state().await?.is_some() {
            return Ok(());
        }
        let mut create = redis::cmd("XGROUP");
        create.arg("CREATE").arg(self.key).arg(&self.name).arg(after).arg("MKSTREAM");
        match create.exec_async(&mut self.connection).await {
            Err(error) if error.code() != Some("BUSYGROUP") => {
                Err(error).context("create the Redis consumer group")
            }
            _ => Ok(()),
        }
    }

    pub(super) async fn set_id(&mut self, id: EntryId) -> anyhow::Result<()> {
        let mut set = redis::cmd("XGROUP");
        set.arg("SETID").arg(self.key).arg(&self.name).arg(id.to_string());
        set.exec_async(&mut self.connection).await.context("move the Redis consumer group")
    }

    /// `None` if the key or the group does not exist.
    pub(super) async fn state(&mut self) -> anyhow::Result<Option<GroupState>> {
        let mut info = redis::cmd("XINFO");
        info.arg("GROUPS").arg(self.key);
        let groups = match info.query_async(&mut self.connection).await {
            Err(error) if error.to_string().contains("no such key") => return Ok(None),
            groups => array(groups.context("read from Redis")?)?,
        };
        for group in groups {
            let mut fields = Fields::parse(array(group)?)?;
            if bytes(fields.take("name"))? == self.name {
                let last_delivered = id(fields.take("last-delivered-id"))?;
                return Ok(Some(GroupState {
                    last_delivered,
                    has_pending: number(&fields.take("pending"))? > 0,
                }));
            }
        }
        Ok(None)
    }

    /// `None` before Redis 7, which does not count its entries.
    pub(super) async fn stream_state(&mut self) -> anyhow::Result<Option<StreamState>> {
        let mut info = redis::cmd("XINFO");
        info.arg("STREAM").arg(self.key);
        let mut fields = Fields::parse(self.query(&info).await?)?;
        let Ok(added) = number(&fields.take("entries-added")) else { return Ok(None) };
        Ok(Some(StreamState {
            added,
            length: number(&fields.take("length"))?,
            first: array(fields.take("first-entry"))?.into_iter().next().map(id).transpose()?,
            last_generated: id(fields.take("last-generated-id"))?,
            max_deleted: id(fields.take("max-deleted-entry-id"))?,
        }))
    }

    /// The first entry of a range, whose start excludes its id if it begins with a parenthesis.
    pub(super) async fn first_between(
        &mut self,
        start: &str,
        last: EntryId,
    ) -> anyhow::Result<Option<Entry>> {
        let mut range = redis::cmd("XRANGE");
        range.arg(self.key).arg(start).arg(last.to_string()).arg("COUNT").arg(1);
        self.query(&range).await?.pop().map(entry).transpose()
    }

    pub(super) async fn is_pending(&mut self, id: EntryId) -> anyhow::Result<bool> {
        let mut range = redis::cmd("XPENDING");
        range.arg(self.key).arg(&self.name).arg(id.to_string()).arg(id.to_string()).arg(1);
        Ok(!self.query(&range).await?.is_empty())
    }

    /// New entries for `>`, or this consumer's oldest pending ones for `0`.
    pub(super) async fn read(&mut self, from: &str) -> anyhow::Result<Vec<Entry>> {
        let mut read = redis::cmd("XREADGROUP");
        read.arg("GROUP").arg(&self.name).arg(CONSUMER).arg("COUNT").arg(BATCH_ENTRIES_MAX);
        read.arg("BLOCK").arg(BLOCK_MS).arg("STREAMS").arg(self.key).arg(from);
        let Some(stream) = self.query(&read).await?.pop() else { return Ok(Vec::new()) };
        let entries = array(array(stream)?.pop().unwrap_or(Value::Nil))?;
        entries.into_iter().map(entry).collect()
    }

    pub(super) async fn pending(&mut self) -> anyhow::Result<Pending> {
        let mut summary = redis::cmd("XPENDING");
        summary.arg(self.key).arg(&self.name);
        let Ok([Value::Int(count), oldest, _, consumers]) =
            <[Value; 4]>::try_from(self.query(&summary).await?)
        else {
            bail!("Redis sent an unexpected response to XPENDING");
        };
        let mut has_other_consumers = false;
        for consumer in array(consumers)? {
            let name = array(consumer)?.into_iter().next().map(bytes).transpose()?;
            has_other_consumers |= name.as_deref() != Some(CONSUMER.as_bytes());
        }
        let oldest = if count > 0 { Some(id(oldest)?) } else { None };
        Ok(Pending { count: count.try_into()?, oldest, has_other_consumers })
    }

    /// Takes over the pending entries of other consumers. Returns those that no longer exist, which Redis drops instead.
    pub(super) async fn claim_all(&mut self) -> anyhow::Result<Vec<Entry>> {
        let (mut cursor, mut deleted) = (EntryId::default(), Vec::new());
        loop {
            let mut claim = redis::cmd("XAUTOCLAIM");
            claim.arg(self.key).arg(&self.name).arg(CONSUMER).arg(0).arg(cursor.to_string());
            claim.arg("COUNT").arg(BATCH_ENTRIES_MAX).arg("JUSTID");
            let mut response = self.query(&claim).await?.into_iter();
            cursor = id(response.next().unwrap_or(Value::Nil))?;
            for gone in array(response.nth(1).unwrap_or(Value::Nil))? {
                deleted.push(Entry { id: id(gone)?, fields: Vec::new() });
            }
            if cursor == EntryId::default() {
                return Ok(deleted);
            }
        }
    }

    pub(super) async fn acknowledge(&mut self, entries: &[Entry]) -> anyhow::Result<()> {
        let mut ack = redis::cmd("XACK");
        ack.arg(self.key).arg(&self.name);
        for entry in entries {
            ack.arg(entry.id.to_string());
        }
        ack.exec_async(&mut self.connection).await.context("acknowledge to Redis")
    }

    async fn query(&mut self, command: &Cmd) -> anyhow::Result<Vec<Value>> {
        array(command.query_async(&mut self.connection).await.context("read from Redis")?)
    }
}

/// A response that alternates names and values.
struct Fields(BTreeMap<Bytes, Value>);

impl Fields {
    fn parse(flat: Vec<Value>) -> anyhow::Result<Self> {
        let (mut flat, mut fields) = (flat.into_iter(), BTreeMap::new());
        while let (Some(name), Some(value)) = (flat.next(), flat.next()) {
            fields.insert(bytes(name)?, value);
        }
        Ok(Self(fields))
    }

    fn take(&mut self, name: &str) -> Value {
        self.0.remove(name.as_bytes()).unwrap_or(Value::Nil)
    }
}

fn entry(value: Value) -> anyhow::Result<Entry> {
    let mut parts = array(value)?.into_iter();
    let id = id(parts.next().unwrap_or(Value::Nil))?;
    let (mut flat, mut fields) = (array(parts.next().unwrap_or(Value::Nil))?.into_iter(), Vec::new());
    while let (Some(name), Some(value)) = (flat.next(), flat.next()) {
        fields.push((bytes(name)?, bytes(value)?));
    }
    Ok(Entry { id, fields })
}

fn array(value: Value) -> anyhow::Result<Vec<Value>> {
    match value {
        Value::Array(values) => Ok(values),
        Value::Nil => Ok(Vec::new()),
        _ => bail!("Redis sent an unexpected response: expected an array"),
    }
}

fn bytes(value: Value) -> anyhow::Result<Bytes> {
    match value {
        Value::BulkString(bytes) => Ok(bytes.into()),
        Value::SimpleString(text) => Ok(text.into()),
        _ => bail!("Redis sent an unexpected response: expected a string"),
    }
}

fn number(value: &Value) -> anyhow::Result<u64> {
    match value {
        Value::Int(number) => Ok((*number).try_into()?),
        _ => bail!("Redis sent an unexpected response: expected a number"),
    }
}

fn id(value: Value) -> anyhow::Result<EntryId> {
    EntryId::parse(&String::from_utf8_lossy(&bytes(value)?)).context("Redis sent an invalid entry id")
}
