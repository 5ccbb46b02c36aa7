//! A Redis stream to subjects, through a consumer group, which is also the position.
//!
//! An entry is acknowledged after its PubAck. Each batch consists of the group's oldest pending entries, whichever consumer
//! read them. So the entries that a crashed or deposed instance took are stored before newer ones.
//!
//! An entry that is not pending need not be stored: another client can acknowledge it, or delete its consumer. So the position
//! lists the entries of the batch until they are stored, and each batch must follow the last one without a hole.

mod entry;
mod group;
mod position;
mod url;

use anyhow::{Context as _, ensure};
use redis::{Client, ClientTlsConfig, ConnectionAddr, ProtocolVersion, TlsCertificates};
use serde::Deserialize;
use serde_saphyr::Spanned;

use self::entry::Entry;
use self::group::Group;
use self::position::Position;
use crate::bucket::Key;
use crate::config::{Secret, Start, Tls, check, check_optional, read_pem};
use crate::context::Context;
use crate::history::History;
use crate::mapping::Mapping;
use crate::writer::{Batch, Writer};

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
    #[serde(default)]
    pub(crate) skip_trimmed: bool,
}

impl Spec {
    pub(crate) fn validate(&self) -> anyhow::Result<()> {
        self.client().map(drop)
    }

    fn client(&self) -> anyhow::Result<Client> {
        let info = check(&self.url, |text| url::parse(&text.reveal()?))?;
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
                path.as_deref().map(|path| read_pem(path).map(String::into_bytes)).transpose()
            };
            let client_tls = read(&tls.cert_file)?
                .zip(read(&tls.key_file)?)
                .map(|(client_cert, client_key)| ClientTlsConfig { client_cert, client_key });
            Ok(Client::build_with_tls(info, TlsCertificates { client_tls, root_cert: read(&tls.ca_file)? })?)
        })
    }
}

pub(crate) async fn run(
    cx: &Context<'_>,
    spec: &Spec,
    mapping: &Mapping,
    key: &mut Key,
) -> anyhow::Result<()> {
    let name = spec.group.clone().unwrap_or_else(|| format!("levee-connect-{}", cx.connector.name));
    let mut group = Group::connect(spec, name).await?;
    let mut position = open_position(spec, &mut group, key).await?;
    let mut saved = position.clone();
    let mut writer = Writer::new(cx).await?;
    while !cx.is_stopping() {
        cx.ensure_lease()?;
        let has_backlog = position.check_group(&mut group, &cx.connector.name).await?;
        save(key, &position, &mut saved).await?;
        let entries = next_batch(&position, &mut group, has_backlog).await?;
        position.pass(&entries, group.stream_state().await?.as_ref())?;
        let messages = entries
            .iter()
            .zip(0..)
            .map(|(entry, index)| entry.message(index, &position.history, spec, mapping));
        let mut batch = Batch::new(messages.collect());
        let ((), mut stored) = tokio::try_join!(save(key, &position, &mut saved), writer.store(&mut batch))?;
        let mut settled = 0;
        while settled < entries.len() {
            let next = stored.iter().flatten().next().map_or(entries.len(), |(_, index)| *index as usize);
            if next > settled {
                position.settle(entries[next - 1].id);
                save(key, &position, &mut saved).await?;
                group.acknowledge(&entries[settled..next]).await?;
                settled = next;
            }
            stored = writer.store(&mut batch).await?;
        }
        cx.status.running();
    }
    Ok(())
}

/// The oldest entries that are not known to be stored, in order.
async fn next_batch(
    position: &Position,
    group: &mut Group<'_>,
    has_backlog: bool,
) -> anyhow::Result<Vec<Entry>> {
    let new = if has_backlog { Vec::new() } else { group.read_new().await? };
    let mut ids = group.oldest_pending().await?;
    ids.extend(&position.unstored);
    ids.sort_unstable();
    ids.dedup();
    let (entries, unproved) = if ids.iter().eq(new.iter().map(|entry| &entry.id)) {
        // The entries of one read are consecutive.
        (new, ids.first().map(|first| first.previous()))
    } else {
        (group.entries(&ids).await?, ids.last().copied())
    };
    if let Some(last) = unproved {
        position.check_sequence(group, &ids, last).await?;
    }
    Ok(entries)
}

/// Only a connector without a position creates its group unasked.
async fn open_position(spec: &Spec, group: &mut Group<'_>, key: &mut Key) -> anyhow::Result<Position> {
    let saved = key.read::<Position>().await?;
    let position = match saved.filter(|saved| saved.key == spec.key && saved.group == group.name) {
        Some(mut saved) if saved.must_set_group => {
            saved.set_group(group).await?;
            saved
        }
        Some(saved) => return Ok(saved),
        None => {
            group.create(if spec.start == Start::Earliest { "0" } else { "$" }).await?;
            let state = group.state().await?.context("the Redis consumer group was deleted")?;
            Position::new(group, &state, History::without_position(key))
        }
    };
    key.write(&position).await?;
    Ok(position)
}

async fn save(key: &mut Key, position: &Position, saved: &mut Position) -> anyhow::Result<()> {
    if position != saved {
        key.write(position).await?;
        saved.clone_from(position);
    }
    Ok(())
}
