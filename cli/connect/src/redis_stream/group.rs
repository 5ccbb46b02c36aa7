//! The commands of a Redis consumer group, and their responses.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use bytes::Bytes;
use redis::aio::MultiplexedConnection;
use redis::{AsyncConnectionConfig, Cmd, Value};

use super::Spec;
use super::entry::{Entry, EntryId};

/// All instances are the same consumer, so that none is left behind in the group.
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
    pub(super) last: Option<EntryId>,
}

impl<'a> Group<'a> {
    pub(super) async fn connect(spec: &'a Spec, name: String) -> anyhow::Result<Self> {
        let config = AsyncConnectionConfig::new()
            .set_connection_timeout(Some(TIMEOUT))
            .set_response_timeout(Some(TIMEOUT));
        let client = spec.client()?;
        let connection =
            client.get_multiplexed_async_connection_with_config(&config).await.context("connect to Redis")?;
        let mut group = Self { connection, key: &spec.key, name };
        group.check_role().await?;
        Ok(group)
    }

    /// A replica lags, so its group would seem to have gone back. `HELLO` needs no permission.
    async fn check_role(&mut self) -> anyhow::Result<()> {
        let mut fields = match redis::cmd("HELLO").query_async(&mut self.connection).await {
            // Some proxies do not know the command. Any other refusal recurs with the next one.
            Err(error) if error.code().is_some() => return Ok(()),
            hello => Fields::parse(array(hello.context("read from Redis")?)?)?,
        };
        let mut is = |name, value: &str| bytes(fields.take(name)).is_ok_and(|found| found == value);
        ensure!(
            !is("mode", "sentinel"),
            "the server is a Redis Sentinel; use an address that leads to the primary"
        );
        ensure!(
            !is("role", "replica"),
            "the Redis server is a replica; use an address that leads to the primary"
        );
        Ok(())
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
            first: leading_id(fields.take("first-entry"))?,
            last: leading_id(fields.take("last-entry"))?,
        }))
    }

    /// The first entries after an id, up to another.
    pub(super) async fn between(
        &mut self,
        after: EntryId,
        last: EntryId,
        count: usize,
    ) -> anyhow::Result<Vec<Entry>> {
        let mut range = redis::cmd("XRANGE");
        range.arg(self.key).arg(format!("({after}")).arg(last.to_string()).arg("COUNT").arg(count);
        self.query(&range).await?.into_iter().map(entry).collect()
    }

    /// An entry for each id. It has no fields if it no longer exists.
    pub(super) async fn entries(&mut self, ids: &[EntryId]) -> anyhow::Result<Vec<Entry>> {
        if ids.is_empty() {
            return Ok(Vec::new());
        }
        let mut ranges = redis::pipe();
        for id in ids {
            ranges.cmd("XRANGE").arg(self.key).arg(id.to_string()).arg(id.to_string());
        }
        let ranges: Vec<Value> = ranges.query_async(&mut self.connection).await.context("read from Redis")?;
        let found = |(id, range): (&EntryId, Value)| {
            array(range)?.pop().map_or_else(|| Ok(Entry { id: *id, fields: Vec::new() }), entry)
        };
        ids.iter().zip(ranges).map(found).collect()
    }

    pub(super) async fn is_pending(&mut self, id: EntryId) -> anyhow::Result<bool> {
        let mut range = redis::cmd("XPENDING");
        range.arg(self.key).arg(&self.name).arg(id.to_string()).arg(id.to_string()).arg(1);
        Ok(!self.query(&range).await?.is_empty())
    }

    /// Entries that the group has not delivered yet. It waits a while for the first.
    pub(super) async fn read_new(&mut self) -> anyhow::Result<Vec<Entry>> {
        let mut read = redis::cmd("XREADGROUP");
        read.arg("GROUP").arg(&self.name).arg(CONSUMER).arg("COUNT").arg(BATCH_ENTRIES_MAX);
        read.arg("BLOCK").arg(BLOCK_MS).arg("STREAMS").arg(self.key).arg(">");
        let Some(stream) = self.query(&read).await?.pop() else { return Ok(Vec::new()) };
        let entries = array(array(stream)?.pop().unwrap_or(Value::Nil))?;
        entries.into_iter().map(entry).collect()
    }

    /// A batch of the entries that any consumer has read and not acknowledged. Claiming them would drop the deleted ones.
    pub(super) async fn oldest_pending(&mut self) -> anyhow::Result<Vec<EntryId>> {
        let mut range = redis::cmd("XPENDING");
        range.arg(self.key).arg(&self.name).arg("-").arg("+").arg(BATCH_ENTRIES_MAX);
        self.query(&range).await?.into_iter().filter_map(|pending| leading_id(pending).transpose()).collect()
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

/// The id with which an array begins, unless it is empty.
fn leading_id(value: Value) -> anyhow::Result<Option<EntryId>> {
    array(value)?.into_iter().next().map(id).transpose()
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
