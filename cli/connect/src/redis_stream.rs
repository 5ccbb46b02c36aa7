//! A Redis stream to subjects, through a consumer group, which is also the position.
//!
//! An entry is acknowledged after its PubAck. Each batch consists of the group's oldest pending entries, whichever consumer
//! read them. So the entries that a crashed or deposed instance took are stored before newer ones.

use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use bytes::Bytes;
use levee_protocol::time::Timestamp;
use redis::aio::MultiplexedConnection;
use redis::{
    AsyncConnectionConfig, Client, ClientTlsConfig, Cmd, ConnectionAddr, IntoConnectionInfo as _,
    ProtocolVersion, TlsCertificates, Value,
};
use serde::Deserialize;
use serde_saphyr::Spanned;

use crate::config::{Secret, Start, Tls, check, check_optional, read_text};
use crate::context::Context;
use crate::headers;
use crate::mapping::{Mapping, Message, Record};
use crate::writer::{Batch, Writer};

/// All instances are the same consumer, so a successor has its predecessor's pending entries.
const CONSUMER: &str = "levee-connect";
const BATCH_ENTRIES_MAX: usize = 512;
const BLOCK_MS: u64 = 500;
const TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Spec {
    url: Spanned<Secret>,
    password: Option<Spanned<Secret>>,
    tls: Option<Spanned<Tls>>,
    key: String,
    group: Option<String>,
    #[serde(default)]
    start: Start,
    payload_field: Option<String>,
}

impl Spec {
    pub(crate) fn validate(&self) -> anyhow::Result<()> {
        self.client().map(drop)
    }

    fn client(&self) -> anyhow::Result<Client> {
        let info = check(&self.url, |url| {
            let info = url.reveal()?.into_connection_info().ok();
            info.context("expected a URL such as redis://user@host:6379/0, or rediss:// for TLS")
        })?;
        let mut settings = info.redis_settings().clone().set_protocol(ProtocolVersion::RESP2);
        if let Some(password) = check_optional(self.password.as_ref(), Secret::reveal)? {
            settings = settings.set_password(password);
        }
        let info = info.set_redis_settings(settings);
        let Some(tls) = &self.tls else { return Ok(Client::open(info)?) };
        check(tls, |tls| {
            ensure!(matches!(info.addr(), ConnectionAddr::TcpTls { .. }), "tls needs a rediss:// URL");
            tls.check()?;
            let read = |path: &Option<std::path::PathBuf>| {
                path.as_deref().map(|path| read_text(path).map(String::into_bytes)).transpose()
            };
            let client_tls = read(&tls.cert_file)?
                .zip(read(&tls.key_file)?)
                .map(|(client_cert, client_key)| ClientTlsConfig { client_cert, client_key });
            Ok(Client::build_with_tls(info, TlsCertificates { client_tls, root_cert: read(&tls.ca_file)? })?)
        })
    }
}

pub(crate) async fn run(cx: &Context<'_>, spec: &Spec, mapping: &Mapping) -> anyhow::Result<()> {
    let name = spec.group.clone().unwrap_or_else(|| format!("levee-connect-{}", cx.connector.name));
    let mut group = Group::open(spec, name).await?;
    let mut writer = Writer::new(cx).await?;
    let mut has_backlog = true;
    while !cx.is_stopping() {
        cx.ensure_lease()?;
        let mut entries = if has_backlog { Vec::new() } else { group.read(">").await? };
        let pending = group.pending().await?;
        has_backlog = pending.count != entries.len()
            || pending.oldest.as_ref() != entries.first().map(|entry| &entry.id);
        if has_backlog {
            entries = if pending.has_other_consumers { group.claim_all().await? } else { Vec::new() };
            entries.extend(group.read("0").await?);
        }
        let messages = entries.iter().zip(0..).map(|(entry, index)| entry.message(index, spec, mapping));
        let mut batch = Batch::new(messages.collect());
        while let Some(next_messages) = writer.store(&mut batch).await? {
            for (_, index) in next_messages {
                group.acknowledge(&entries[..index as usize]).await?;
            }
        }
        if !entries.is_empty() {
            group.acknowledge(&entries).await?;
        }
        cx.status.running();
    }
    Ok(())
}

struct Group<'a> {
    connection: MultiplexedConnection,
    key: &'a str,
    name: String,
}

/// The entries that the group has delivered and that are not acknowledged.
struct Pending {
    count: usize,
    oldest: Option<String>,
    has_other_consumers: bool,
}

impl<'a> Group<'a> {
    async fn open(spec: &'a Spec, name: String) -> anyhow::Result<Self> {
        let config = AsyncConnectionConfig::new()
            .set_connection_timeout(Some(TIMEOUT))
            .set_response_timeout(Some(TIMEOUT));
        let client = spec.client()?;
        let mut connection =
            client.get_multiplexed_async_connection_with_config(&config).await.context("connect to Redis")?;
        let start = if spec.start == Start::Earliest { "0" } else { "$" };
        let mut create = redis::cmd("XGROUP");
        create.arg("CREATE").arg(&spec.key).arg(&name).arg(start).arg("MKSTREAM");
        match create.exec_async(&mut connection).await {
            Err(error) if error.code() != Some("BUSYGROUP") => {
                Err(error).context("create the Redis consumer group")
            }
            _ => Ok(Self { connection, key: &spec.key, name }),
        }
    }

    /// New entries for `>`, or this consumer's oldest pending ones for `0`.
    async fn read(&mut self, from: &str) -> anyhow::Result<Vec<Entry>> {
        let mut read = redis::cmd("XREADGROUP");
        read.arg("GROUP").arg(&self.name).arg(CONSUMER).arg("COUNT").arg(BATCH_ENTRIES_MAX);
        read.arg("BLOCK").arg(BLOCK_MS).arg("STREAMS").arg(self.key).arg(from);
        let Some(stream) = self.query(&read).await?.pop() else { return Ok(Vec::new()) };
        let entries = array(array(stream)?.pop().unwrap_or(Value::Nil))?;
        entries.into_iter().map(Entry::parse).collect()
    }

    async fn pending(&mut self) -> anyhow::Result<Pending> {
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
    async fn claim_all(&mut self) -> anyhow::Result<Vec<Entry>> {
        let (mut cursor, mut deleted) = ("0-0".to_owned(), Vec::new());
        loop {
            let mut claim = redis::cmd("XAUTOCLAIM");
            claim.arg(self.key).arg(&self.name).arg(CONSUMER).arg(0).arg(&cursor);
            claim.arg("COUNT").arg(BATCH_ENTRIES_MAX).arg("JUSTID");
            let mut response = self.query(&claim).await?.into_iter();
            cursor = id(response.next().unwrap_or(Value::Nil))?;
            for gone in array(response.nth(1).unwrap_or(Value::Nil))? {
                deleted.push(Entry { id: id(gone)?, fields: Vec::new() });
            }
            if cursor == "0-0" {
                return Ok(deleted);
            }
        }
    }

    async fn acknowledge(&mut self, entries: &[Entry]) -> anyhow::Result<()> {
        let mut ack = redis::cmd("XACK");
        ack.arg(self.key).arg(&self.name);
        for entry in entries {
            ack.arg(&entry.id);
        }
        ack.exec_async(&mut self.connection).await.context("acknowledge to Redis")
    }

    async fn query(&mut self, command: &Cmd) -> anyhow::Result<Vec<Value>> {
        array(command.query_async(&mut self.connection).await.context("read from Redis")?)
    }
}

struct Entry {
    id: String,
    /// Names and values. There are none if the entry was deleted while it was pending.
    fields: Vec<(Bytes, Bytes)>,
}

impl Entry {
    fn parse(value: Value) -> anyhow::Result<Self> {
        let mut parts = array(value)?.into_iter();
        let id = id(parts.next().unwrap_or(Value::Nil))?;
        let (mut flat, mut fields) = (array(parts.next().unwrap_or(Value::Nil))?.into_iter(), Vec::new());
        while let (Some(name), Some(value)) = (flat.next(), flat.next()) {
            fields.push((bytes(name)?, bytes(value)?));
        }
        Ok(Self { id, fields })
    }

    fn field(&self, wanted: &str) -> Option<&Bytes> {
        self.fields.iter().find_map(|(name, value)| (name == wanted.as_bytes()).then_some(value))
    }

    fn message(&self, index: i64, spec: &Spec, mapping: &Mapping) -> Message {
        let millis = self.id.split('-').next().and_then(|millis| millis.parse::<i64>().ok());
        let time = millis.and_then(|millis| millis.checked_mul(1_000_000)).map(Timestamp);
        let mut record = Record { id: self.id.clone(), offset: index, time, ..Record::default() };
        let payload_field = spec.payload_field.as_deref();
        let payload = match payload_field {
            _ if self.fields.is_empty() => Err("the entry was deleted before it was stored".to_owned()),
            Some(name) => self.field(name).cloned().ok_or_else(|| format!("the entry has no field {name}")),
            None => {
                self.json().ok_or_else(|| "a field is repeated or is not UTF-8; set payload_field".to_owned())
            }
        };
        if payload_field.is_none() && payload.is_ok() {
            record.headers.insert("Content-Type", "application/json");
        } else {
            for (name, value) in
                self.fields.iter().filter(|(name, _)| Some(&**name) != payload_field.map(str::as_bytes))
            {
                headers::append_foreign(&mut record.headers, name, value);
            }
        }
        match payload {
            Ok(payload) => record.payload = payload,
            Err(defect) => record.defect = Some(defect),
        }
        mapping.message(record, &|name| self.field(name).map(|value| String::from_utf8_lossy(value)))
    }

    /// The fields as a JSON object, if it can have them all.
    fn json(&self) -> Option<Bytes> {
        let mut object = serde_json::Map::new();
        for (name, value) in &self.fields {
            let (name, value) = (std::str::from_utf8(name).ok()?, std::str::from_utf8(value).ok()?);
            if object.insert(name.to_owned(), value.into()).is_some() {
                return None;
            }
        }
        serde_json::to_vec(&object).ok().map(Bytes::from)
    }
}

fn array(value: Value) -> anyhow::Result<Vec<Value>> {
    match value {
        Value::Array(values) => Ok(values),
        Value::Nil => Ok(Vec::new()),
        _ => bail!("Redis sent something else where an array was expected"),
    }
}

fn bytes(value: Value) -> anyhow::Result<Bytes> {
    match value {
        Value::BulkString(bytes) => Ok(bytes.into()),
        _ => bail!("Redis sent something else where a string was expected"),
    }
}

fn id(value: Value) -> anyhow::Result<String> {
    let id = bytes(value)?;
    ensure!(id.iter().all(|byte| byte.is_ascii_digit() || *byte == b'-'), "Redis sent an invalid entry id");
    Ok(String::from_utf8_lossy(&id).into_owned())
}
