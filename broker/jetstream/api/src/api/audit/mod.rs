//! What the audit log records of API requests (broker/design/operations.md). The server that handles a request makes the record.
//!
//! | file | contents |
//! |---|---|
//! | this one | the table of recorded endpoints, and the facts that their requests and responses give |
//! | `declarations` | creates and updates, which are recorded where they are known to change something |
//! | `merges` | merges from a backup, whose many requests get one record |
//! | `list` | `$JS.API.LEVEE.AUDIT` |

pub(super) mod declarations;
pub(super) mod list;
pub(crate) mod merges;

use std::fmt::Display;
use std::time::Duration;

use levee_broker_core::stream::ObjectChunks;
use levee_meta::audit;
use levee_protocol::api::audit::{Actor, Change, STREAM_DELETE, STREAM_REPLACE};
use levee_protocol::api::endpoints::Endpoint;
use levee_protocol::api::envelope::{Strictness, parse_request};
use levee_protocol::api::site::IMPORT_SITE;
use levee_protocol::api::{AckPolicy, BucketKind, ConsumerConfig, MessageDeleteRequest, PurgeRequest, code};
use levee_protocol::command::meta::StreamAssignment;
use levee_protocol::ids::{AccountName, StreamName};
use levee_protocol::subject::has_wildcard;
use levee_replica::stream::{members, remote_info};
use serde_json::Value;

use crate::api::context::{ApiResult, Context};
use crate::api::unavailable::{is_read, is_unavailable};

const STREAM_RESTORE: &str = "stream.restore";
/// How long a deletion waits for the number of its stream's messages.
const COUNT_TIMEOUT: Duration = Duration::from_millis(500);

/// The action of an endpoint whose response says whether it has changed something. Its body must hold no payload or secret.
const fn action(endpoint: Endpoint) -> Option<&'static str> {
    Some(match endpoint {
        Endpoint::StreamDelete | Endpoint::SitePrune => STREAM_DELETE,
        Endpoint::BackupReplace => STREAM_REPLACE,
        Endpoint::StreamPurge => "stream.purge",
        Endpoint::MessageDelete => "message.delete",
        Endpoint::SkipLost => "stream.skip",
        Endpoint::EraseStart => "stream.erase",
        Endpoint::ConsumerDelete => "consumer.delete",
        Endpoint::ConsumerPause => "consumer.pause",
        Endpoint::ConsumerReset => "consumer.reset",
        Endpoint::StreamStepDown | Endpoint::ConsumerStepDown => "stream.step_down",
        Endpoint::StreamPeerRemove
        | Endpoint::StreamPeerEvacuate
        | Endpoint::AccountStreamMove
        | Endpoint::RebalanceMove => "stream.move",
        Endpoint::StreamCancelMove | Endpoint::AccountStreamCancelMove => "stream.cancel_move",
        Endpoint::AccountPurge => "account.purge",
        Endpoint::ServerRemove => "server.remove",
        Endpoint::ServerEvacuate => "server.drain",
        Endpoint::MetaStepDown => "cluster.step_down",
        Endpoint::MetaRescue | Endpoint::RecoverStart => "cluster.recover",
        Endpoint::UpgradeFinalize => "cluster.finalize",
        Endpoint::TierAdopt => "tier.adopt",
        Endpoint::SiteProtect | Endpoint::SitePolicy | Endpoint::SiteLaterAccounts => "site.protect",
        Endpoint::SiteFence => "site.fence",
        Endpoint::SiteReclaim => "site.reclaim",
        Endpoint::SitePromote => "site.promote",
        Endpoint::SiteRejoin => "site.rejoin",
        Endpoint::SiteSync => "site.zero_loss",
        Endpoint::ClientsMove => "site.move_clients",
        _ => return None,
    })
}

/// The sender of a request, unless the server has made it for its own work.
fn actor(cx: &Context<'_>) -> Option<Actor> {
    cx.client.is_user().then(|| Actor::from(cx.client))
}

/// Records a change that a handler has made in an account, without delaying its response.
pub(super) fn record(cx: &Context<'_>, account: &AccountName, change: Change) {
    if let Some(actor) = actor(cx) {
        audit::record_later(&cx.jetstream.server, account, actor, change);
    }
}

/// The record of a request that is about to be handled.
pub(super) struct Intent {
    endpoint: Endpoint,
    account: AccountName,
    change: Change,
}

impl Intent {
    /// Notes what the request would destroy. `None` for reads and routine work.
    pub(super) async fn of(cx: &Context<'_>) -> Option<Box<Self>> {
        if is_read(cx.request.endpoint) || !cx.client.is_user() {
            return None;
        }
        let endpoint = cx.request.identify(cx.body).endpoint;
        let mut change = Change::new(action(endpoint)?, cx.request.stream);
        cx.request.consumer.clone_into(&mut change.name);
        let mut account = AccountName::parse(cx.request.account).unwrap_or_else(|_| cx.account.clone());
        let body: Value = serde_json::from_slice(cx.body).unwrap_or_default();
        change.detail = parameters(&body);
        match endpoint {
            Endpoint::StreamDelete | Endpoint::SitePrune | Endpoint::BackupReplace => {
                change = Box::pin(deletion(cx, &account, Change { detail: String::new(), ..change })).await;
            }
            Endpoint::StreamPurge => {
                let PurgeRequest { filter, seq, keep } = parse_request(cx.body, Strictness::Lenient).ok()?;
                // Clients remove the chunks that an upload has replaced. For a listed object, the stream refuses only this form.
                if BucketKind::of_name(cx.request.stream) == Some(BucketKind::ObjectStore)
                    && ObjectChunks::is_subject(filter.as_bytes())
                    && !has_wildcard(filter.as_bytes())
                    && (seq, keep) == (0, 0)
                {
                    return None;
                }
            }
            Endpoint::MessageDelete => {
                let MessageDeleteRequest { seq, .. } = parse_request(cx.body, Strictness::Lenient).ok()?;
                (change.messages, change.detail) = (Some(1), format!("seq={seq}"));
            }
            Endpoint::ConsumerDelete | Endpoint::ConsumerPause | Endpoint::ConsumerReset => {
                // Any server resets a consumer of a partitioned stream, also one without a replica.
                if consumer(cx).is_some_and(|config| is_routine(endpoint, &config, &body)) {
                    return None;
                }
            }
            Endpoint::RebalanceMove => {
                account = AccountName::parse(body["account"].as_str()?).ok()?;
                body["stream"].as_str()?.clone_into(&mut change.stream);
            }
            // A restore fills a standby, and this is its last step.
            Endpoint::SitePromote if body["from"] == IMPORT_SITE => {
                change = Change::new(STREAM_RESTORE, cx.request.stream);
            }
            Endpoint::ClientsMove => change.stream.clear(),
            Endpoint::SiteRejoin if body["dry_run"] == true => return None,
            _ => {}
        }
        Some(Box::new(Self { endpoint, account, change }))
    }

    /// Makes the record, if the request has changed something or may have.
    pub(super) async fn conclude(self: Box<Self>, cx: &Context<'_>, answer: &ApiResult) {
        let Self { endpoint, account, mut change } = *self;
        match answer {
            Ok(response) => {
                let response: Value = serde_json::from_slice(response).unwrap_or_default();
                if has_changed_nothing(endpoint, &response) {
                    return;
                }
                let count = if endpoint == Endpoint::EraseStart { "removed" } else { "purged" };
                change.messages = change.messages.or_else(|| response[count].as_u64());
                if endpoint == Endpoint::ConsumerPause && response["paused"] == false {
                    (change.action, change.detail) = ("consumer.resume".to_owned(), String::new());
                }
            }
            // Such an error is not retried, and says how far the request may have got.
            Err(error) if error.err_code == code::NOT_AVAILABLE && !is_unavailable(answer) => {
                change.detail = outcome_unknown(&error.description, &change.detail);
            }
            Err(_) => return,
        }
        // Applications delete single messages as often as they publish.
        if endpoint == Endpoint::MessageDelete {
            record(cx, &account, change);
        } else {
            audit::record(&cx.jetstream.server, &account, Actor::from(cx.client), change).await;
        }
    }
}

/// The detail of a request that has failed, and may have taken effect.
fn outcome_unknown(cause: &dyn Display, detail: &str) -> String {
    format!("outcome unknown ({cause}) {detail}").trim_end().to_owned()
}

fn has_changed_nothing(endpoint: Endpoint, response: &Value) -> bool {
    match endpoint {
        Endpoint::StreamPurge => response["purged"].as_u64().unwrap_or(0) == 0,
        Endpoint::SkipLost => response["skipped"] != true,
        Endpoint::UpgradeFinalize => response["previous_level"] == response["level"],
        _ => response["changed"] == false,
    }
}

/// The fields of a request that are set, such as `filter="orders.7" keep=1`.
fn parameters(body: &Value) -> String {
    let is_set = |value: &Value| !(value.is_null() || *value == "" || *value == 0 || *value == false);
    let fields = body.as_object().into_iter().flatten().filter(|(_, value)| is_set(value));
    fields.map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>().join(" ")
}

/// Adds what is about to be lost with a stream to the record of its deletion.
async fn deletion(cx: &Context<'_>, account: &AccountName, change: Change) -> Change {
    let (nodes, name) = (&cx.jetstream.nodes, &change.stream);
    let streams: Vec<StreamAssignment> = nodes.meta().read(|meta| {
        let single = StreamName::parse(name).ok().and_then(|name| meta.stream(account, &name));
        single.map_or_else(|| meta.partitions(account, name).cloned().collect(), |one| vec![one.clone()])
    });
    let led = streams.iter().filter(|stream| members::has_quorum(nodes, stream));
    let wanted = led.map(|stream| (stream.group, 0)).collect();
    let infos = remote_info::from_leaders(&cx.jetstream.host, wanted, COUNT_TIMEOUT).await;
    Change {
        messages: (infos.len() == streams.len())
            .then(|| infos.values().map(|info| info.state.messages).sum()),
        created: streams.iter().map(|stream| stream.created).min(),
        ..change
    }
}

/// The consumer in the request, if this server has its stream or the partition that defines it.
fn consumer(cx: &Context<'_>) -> Option<ConsumerConfig> {
    let (jetstream, stream, name) = (cx.jetstream, cx.request.stream, cx.consumer().ok()?);
    let first_partition =
        || jetstream.nodes.meta().read(|meta| Some(meta.partitions(cx.account, stream).next()?.group));
    let group = jetstream.server.directory().group(cx.account, stream).or_else(first_partition)?;
    jetstream.host.replica(group)?.read(|machine, _| Some(machine.consumer(&name)?.config().clone()))
}

fn is_routine(endpoint: Endpoint, config: &ConsumerConfig, body: &Value) -> bool {
    !config.is_durable()
        || match endpoint {
            // A mirror or a source resets its consumer whenever it connects.
            Endpoint::ConsumerReset => config.ack_policy == AckPolicy::FlowControl,
            Endpoint::ConsumerPause => config.pause_until.is_none() && body["pause_until"].is_null(),
            _ => false,
        }
}
