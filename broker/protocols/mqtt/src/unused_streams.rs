//! Makes room for the standbys of another site's MQTT streams. Any connection, even a health check, makes a site create MQTT
//! streams of its own under the same names. They are deleted if they hold nothing.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::BoxFuture;
use levee_jetstream::JetStream;
use levee_jetstream::api::context::{ApiResult, Context};
use levee_jetstream::api::frontends::{RemoteAccount, request_at, require_link};
use levee_protocol::api::endpoints::Endpoint;
use levee_protocol::api::envelope::{self, Strictness};
use levee_protocol::api::response::MessageFound;
use levee_protocol::api::site::resources::{
    MQTT_MESSAGES, MQTT_RETAINED, MQTT_SESSIONS, MqttReplaced, ReplaceMqttRequest,
};
use levee_protocol::api::site::{Replication, Role};
use levee_protocol::api::{ApiError, GetRequest, MessageSelector, StreamInfo, code};
use levee_protocol::ids::{AccountName, Seq, StreamName};
use levee_runtime::tasks;
use serde::de::IgnoredAny;
use serde_json::json;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Without its sessions no client can connect, so that stream is deleted first.
const STREAMS: [&str; 3] = [MQTT_SESSIONS, MQTT_MESSAGES, MQTT_RETAINED];
/// A stream with more deletion markers than this counts as in use. They expire within a minute.
const MARKERS_MAX: u64 = 512;

pub(crate) fn start(jetstream: &Arc<JetStream>, tasks: &tasks::Scope) {
    jetstream.frontend_endpoints.serve(Endpoint::SiteMqtt, handle);
    tasks.spawn("replace unused MQTT streams", run(Arc::downgrade(jetstream)));
}

/// `LEVEE.SITE.MQTT`, on the meta leader.
fn handle<'a>(cx: &'a Context<'a>) -> BoxFuture<'a, ApiResult> {
    Box::pin(async move {
        let ReplaceMqttRequest { from, dry_run } = envelope::parse_request(cx.body, Strictness::Lenient)?;
        require_link(cx, &from)?;
        let mode = if dry_run { Mode::DryRun } else { Mode::Delete };
        Ok(cx.request.endpoint.success(&replace(cx.jetstream, cx.account, &from, mode).await?))
    })
}

/// Runs for as long as the server does. While it leads the meta group, it makes room for the sites of the protect rules.
async fn run(jetstream: Weak<JetStream>) {
    let mut logged: BTreeMap<(AccountName, String), Vec<String>> = BTreeMap::new();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let Some(jetstream) = jetstream.upgrade() else { return };
        if !jetstream.nodes.meta().group().is_some_and(|meta| meta.leadership().borrow().leading) {
            continue;
        }
        let rules: Vec<_> = jetstream.nodes.meta().read(|meta| meta.protect_rules().cloned().collect());
        for (account, rule) in rules {
            let is_excluded =
                jetstream.nodes.meta().read(|meta| meta.is_excluded(&account, &rule.from, MQTT_SESSIONS));
            // `levee status` shows exclusions that do not parse.
            if is_excluded != Ok(false) {
                continue;
            }
            // `levee site status` shows a site that can not be reached.
            let Ok(MqttReplaced { kept, conflict, .. }) =
                replace(&jetstream, &account, &rule.from, Mode::Delete).await
            else {
                continue;
            };
            let before = logged.insert((account.clone(), rule.from.clone()), kept.clone());
            if !kept.is_empty() && before.as_ref() != Some(&kept) {
                let (names, site) = (kept.join(", "), rule.from);
                tracing::warn!(
                    "{names} of account {account} in site {site} have no standby here: {conflict}"
                );
            }
        }
    }
}

/// Whether [`replace`] changes anything.
#[derive(Clone, Copy, Eq, PartialEq)]
enum Mode {
    Delete,
    DryRun,
}

/// Deletes this site's own MQTT streams that have namesakes in `site`, unless any of its own holds something.
async fn replace(
    jetstream: &Arc<JetStream>,
    account: &AccountName,
    site: &str,
    mode: Mode,
) -> Result<MqttReplaced, ApiError> {
    let is_own = |stream: &&str| {
        let Ok(name) = StreamName::parse(stream) else { return false };
        jetstream
            .nodes
            .meta()
            .read(|meta| meta.stream(account, &name).is_some_and(|one| one.config.mirror.is_none()))
    };
    let own: Vec<&str> = STREAMS.into_iter().filter(is_own).collect();
    let mut replaced = MqttReplaced::default();
    for stream in &own {
        if is_in_the_way(jetstream, account, site, stream).await? {
            replaced.kept.push((*stream).to_owned());
        }
    }
    while !replaced.kept.is_empty() {
        // Again before each deletion, because a client may have connected meanwhile.
        for stream in own.iter().filter(|stream| !replaced.deleted.iter().any(|gone| gone == **stream)) {
            if let Some(contents) = contents(jetstream, account, stream).await? {
                replaced.conflict = format!(
                    "MQTT clients have used this site, and its own {stream} has {contents}; to discard that state, point \
                     the clients at {site} and delete the $MQTT_ streams here"
                );
                return Ok(replaced);
            }
        }
        let stream = replaced.kept.remove(0);
        if mode == Mode::Delete {
            jetstream.local_api.send::<IgnoredAny>(account, Endpoint::StreamDelete, &stream, &()).await?;
            tracing::info!("deleted the unused stream '{stream}' to make room for a standby of site {site}");
        }
        replaced.deleted.push(stream);
    }
    Ok(replaced)
}

/// Whether `site` has a different origin of this name.
async fn is_in_the_way(
    jetstream: &Arc<JetStream>,
    account: &AccountName,
    site: &str,
    stream: &str,
) -> Result<bool, ApiError> {
    let other: Replication = match request_at(
        &jetstream.server,
        RemoteAccount { site, account },
        Endpoint::SiteInfo,
        stream,
        &json!({}),
    )
    .await
    {
        Err(error) if error.err_code == ApiError::stream_not_found().err_code => return Ok(false),
        other => other?,
    };
    if other.role != Role::Origin {
        return Ok(false);
    }
    let own: Replication = jetstream.local_api.send(account, Endpoint::SiteInfo, stream, &()).await?;
    let identity = |stream: Replication| stream.lineage.map(|lineage| lineage.identity);
    Ok(identity(own) != identity(other))
}

/// What the deletion of a stream would lose.
async fn contents(
    jetstream: &Arc<JetStream>,
    account: &AccountName,
    stream: &str,
) -> Result<Option<&'static str>, ApiError> {
    let own: Replication = jetstream.local_api.send(account, Endpoint::SiteInfo, stream, &()).await?;
    let info: StreamInfo = jetstream.local_api.send(account, Endpoint::StreamInfo, stream, &()).await?;
    let what = match stream {
        _ if !own.standbys.is_empty() => return Ok(Some("a standby")),
        _ if info.state.consumer_count > 0 => return Ok(Some("consumers")),
        MQTT_MESSAGES => return Ok((info.state.messages > 0).then_some("messages")),
        MQTT_SESSIONS => "sessions",
        _ => "retained messages",
    };
    // An empty message only deletes its predecessor.
    let mut seq = Seq(1);
    for _ in 0..=MARKERS_MAX {
        let next = GetRequest::from(MessageSelector::NextFrom(seq, ">"));
        match jetstream.local_api.send::<MessageFound>(account, Endpoint::MessageGet, stream, &next).await {
            Err(error) if error.err_code == code::NO_MESSAGE_FOUND => return Ok(None),
            Err(error) => return Err(error),
            Ok(MessageFound { message }) if message.payload.is_empty() => seq = message.seq.next(),
            Ok(_) => break,
        }
    }
    Ok(Some(what))
}
