//! `$JS.API.CONSUMER.CREATE.*` in its forms, and the old `$JS.API.CONSUMER.DURABLE.CREATE.*`.

use std::sync::Arc;
use std::time::Duration;

use levee_broker_core::consumer::Dispatch;
use levee_broker_core::mirror::terms;
use levee_broker_core::stream::Reply;
use levee_meta::{advisory, unavailable};
use levee_protocol::api::advisory::Action;
use levee_protocol::api::{
    Adjust, ApiError, ConsumerConfig, ConsumerCreateRequest, ConsumerInfo, SequenceInfo, envelope, key_token,
};
use levee_protocol::command::StreamCommand;
use levee_protocol::ids::{ConsumerName, Seq};
use levee_raft::ProposeError;
use levee_replica::stream::LeaderHandle;
use levee_replica::stream::members::cluster_info;
use levee_runtime::blocking::run_blocking;
use levee_runtime::nuid;
use tokio::time::{Instant, timeout_at};

use crate::api::context::{ApiResult, Context, non_idempotent_failure, non_retryable};
use crate::api::option_change::OptionChange;
use crate::api::site::declarations;
use crate::api::{LEADER_TIMEOUT, consumer_info, consumer_tiers, sourcing, stream_create, unchanged};

/// Ephemeral consumers get a name of this many characters.
const EPHEMERAL_NAME_CHARS: usize = 8;

/// Nearly the client's timeout, because counting pending messages may need a long scan. A create that is still
/// counting then responds with an upper bound.
const DRIVER_TIMEOUT: Duration = Duration::from_millis(3500);

pub(super) async fn handle(cx: &Context<'_>) -> ApiResult {
    let mut request: ConsumerCreateRequest = envelope::parse_request(cx.body, cx.strictness())?;
    let led = cx.local_leader()?;
    let given = request.bind(&cx.request)?;
    let page = sourcing::take_number(&mut request.config, terms::PAGE_KEY);
    if let Some(info) = sourcing::earlier_terms(&led, page) {
        return Ok(cx.request.endpoint.success(&info));
    }
    sourcing::place_durable(cx, &led, &mut request.config, given.as_ref()).await?;
    let given = sourcing::adapt(&led, &mut request.config, given)?;
    // Only a request that names the whole stream makes a consumer span its partitions.
    request.config.set_span(None);
    let name = given.clone().unwrap_or_else(generate_name);
    let mut info = create_making_room(cx, &led, request, &name, given.as_ref()).await?;
    if let Some(config) = info.config.as_mut().filter(|config| config.sourcing) {
        sourcing::show_origin(config, &led, page);
    }
    Ok(cx.request.endpoint.success(&info))
}

/// Like [`create`]. At the limit of consumers, it deletes those whose clients were lost in a restart, and tries again.
async fn create_making_room(
    cx: &Context<'_>,
    led: &LeaderHandle,
    request: ConsumerCreateRequest,
    name: &ConsumerName,
    given: Option<&ConsumerName>,
) -> Result<ConsumerInfo, ApiError> {
    if !led.has_deleted_abandoned_consumers() {
        match create(cx, led, request.clone(), name, given).await {
            Err(error) if error == ApiError::maximum_consumers_reached() => {}
            result => return result,
        }
        let deleted = led.delete_abandoned_consumers().await;
        deleted.map_err(|error| unavailable::failed("deleting abandoned consumers", &error))?;
    }
    create(cx, led, request, name, given).await
}

/// The name of a consumer whose request has none.
pub(super) fn generate_name() -> ConsumerName {
    ConsumerName::parse(&nuid::generate(EPHEMERAL_NAME_CHARS)).expect("letters and digits")
}

/// Creates or updates a consumer. `given` is its name, unless that was generated.
pub(super) async fn create(
    cx: &Context<'_>,
    led: &LeaderHandle,
    mut request: ConsumerCreateRequest,
    name: &ConsumerName,
    given: Option<&ConsumerName>,
) -> Result<ConsumerInfo, ApiError> {
    let action = request.action;
    let options = OptionChange::of_consumer(cx, led, name, &mut request.config);
    let (mut config, tier) = validated(cx, led, name, request)?;
    let guard = options.lock(cx).await?;
    // Of two concurrent creates of one consumer, the second must see the first's deliver subject. A generated
    // name can't conflict.
    let claim = match given {
        Some(given) if config.is_push() => Some(led.leader.claim(given).ok_or_else(ApiError::not_available)?),
        _ => None,
    };
    let default_max = admitted(cx, led, name, &config, tier)?;
    let is_restarted = sourcing::is_restarted(&config);
    let resumes_watcher = declarations::resumes_watcher(&config);
    config.store_metadata();
    let command = StreamCommand::CreateConsumer {
        now: cx.jetstream.server.clock().now(),
        name: name.clone(),
        config: Box::new(config),
        action,
        default_max,
    };
    let decided = unchanged::decide_consumer(cx, led, name, &command).await;
    drop((claim, guard));
    let info =
        match decided {
            Ok(Reply::Consumer(consumer)) if consumer.created => {
                advisory::consumer_action(
                    &cx.jetstream.server,
                    cx.account,
                    cx.request.stream,
                    name.as_str(),
                    Action::Create,
                );
                wait_for_info(cx, led, name, InfoOf::NewConsumer).await
            }
            Ok(Reply::Consumer(_)) if is_restarted => {
                sourcing::restart(cx, led, name, Seq::NONE).await?;
                consumer_info::of(cx.jetstream, led, name)
            }
            Ok(Reply::Consumer(_)) => {
                let info = wait_for_info(cx, led, name, InfoOf::ExistingConsumer).await;
                info.map(|info| {
                    if is_from_earlier_attempt(led, name, &info) { before_deliveries(info) } else { info }
                })
            }
            Ok(Reply::Rejected(error)) if resumes_watcher => {
                return Err(declarations::refusal_for_watcher(error));
            }
            Ok(Reply::Rejected(error)) => return Err(error),
            Ok(_) => return Err(ApiError::not_available()),
            Err(error) => return Err(not_created(given, &error)),
        };
    let mut info = info.ok_or_else(|| match given {
        Some(_) => ApiError::not_available(),
        None => non_retryable(&format!("consumer '{name}' was created, but its state is not available now")),
    })?;
    info.config = info.config.map(|config| config.shown());
    Ok(info)
}

/// The requested configuration with its defaults, and the tier whose limits apply to it.
pub(super) fn validated(
    cx: &Context<'_>,
    led: &LeaderHandle,
    name: &ConsumerName,
    mut request: ConsumerCreateRequest,
) -> Result<(ConsumerConfig, usize), ApiError> {
    declarations::fit_consumer(cx, led, name, &mut request);
    let mut config = request.config;
    stream_create::check_replicas(cx, config.num_replicas)?;
    stream_create::check_wildcards(config.filter_subjects.iter())?;
    // Apply validates too; here it can be pedantic, and a rejection costs no log entry.
    let stream =
        led.replica.read(|machine, _| machine.config().cloned()).ok_or_else(ApiError::not_available)?;
    let adjust = Adjust::from_pedantic(request.pedantic);
    let inactive_threshold = config.inactive_threshold;
    let tier = consumer_tiers::tier_of(&cx.jetstream.server.accounts(), cx.account, &config, &stream);
    let limits = cx.limits(tier);
    config.apply_defaults_and_validate(&stream, &limits, adjust)?;
    led.replica.read(|machine, _| {
        let existing = machine.consumer(name).map(|ledger| ledger.config());
        // The key of an existing consumer cannot change, and its application must still be able to start.
        if existing.is_none()
            && let Some(reason) = key_token::of_consumer(&config, &stream)
        {
            return Err(ApiError::consumer_extension_invalid(reason));
        }
        if let Some(reason) = key_token::of_lanes(&config, existing, &stream) {
            return Err(ApiError::consumer_extension_invalid(reason));
        }
        config.inherit_max_ack_pending(existing, &stream, &limits, adjust)
    })?;
    // Its default depends on whether there is a durable consumer of this name, which apply knows.
    config.inactive_threshold = inactive_threshold;
    if let Some(subject) = config.extensions()?.dead_letter
        && cx.jetstream.server.directory().capturing(cx.account, subject.as_bytes()).is_none()
        && !keeps_dead_letter(led, name, &subject)
    {
        return Err(ApiError::consumer_extension_invalid(format!(
            "metadata levee.dead_letter is \"{subject}\", which no stream captures: create one for it first"
        )));
    }
    Ok((config, tier))
}

/// A kept subject whose stream is gone must not keep an application from starting. Its dead letters wait, and the status says so.
fn keeps_dead_letter(led: &LeaderHandle, name: &ConsumerName, subject: &str) -> bool {
    led.replica.read(|machine, _| {
        let Some(ledger) = machine.consumer(name) else { return false };
        let stored = ledger.config().extensions().unwrap_or_default().dead_letter;
        stored.as_deref() == Some(subject)
    })
}

/// Checks what the log does not know: the subscribers, and the account's limit. Returns `default_max` for the command.
pub(super) fn admitted(
    cx: &Context<'_>,
    led: &LeaderHandle,
    name: &ConsumerName,
    config: &ConsumerConfig,
    tier: usize,
) -> Result<i64, ApiError> {
    let moved = led.replica.read(|machine, _| {
        let before = machine.consumer(name)?.config();
        let moves = before.is_push() && config.is_push() && before.deliver_subject != config.deliver_subject;
        moves.then(|| (before.deliver_subject.clone(), before.deliver_group.clone()))
    });
    let router = cx.jetstream.server.router();
    if moved.filter(|_| !sourcing::is_restarted(config)).is_some_and(|(subject, group)| {
        router.has_group_interest(cx.account, subject.as_bytes(), group.as_bytes())
    }) {
        return Err(ApiError::consumer_name_in_use());
    }
    led.replica.read(|machine, _| consumer_tiers::default_max(cx, machine, name, config, tier))
}

/// The error for a failed create. Without an explicit name, one that may have committed is not retried: the
/// retry would generate a new name and create a second consumer.
fn not_created(given: Option<&ConsumerName>, error: &ProposeError) -> ApiError {
    match given {
        Some(name) => unavailable::failed(format_args!("creating consumer '{name}'"), error),
        None => non_idempotent_failure(error, "a consumer may have been created"),
    }
}

/// Whether an earlier attempt of this request may have created the consumer, on a leader that failed before
/// it responded.
fn is_from_earlier_attempt(led: &LeaderHandle, name: &ConsumerName, info: &ConsumerInfo) -> bool {
    let is_new = info.ts.since(info.created).to_std() < LEADER_TIMEOUT;
    let incarnation =
        led.replica.read(|machine, _| machine.consumer(name).map(|ledger| ledger.incarnation()));
    is_new && incarnation.is_some_and(|log_index| led.leader.predates_leadership(log_index))
}

/// A consumer's info as it was before its first delivery: watchers rely on `num_pending` covering all
/// messages to come, and take zero for an empty bucket.
pub(super) fn before_deliveries(info: ConsumerInfo) -> ConsumerInfo {
    if info.delivered.consumer_seq == 0 {
        return info;
    }
    ConsumerInfo {
        num_pending: info.num_pending + info.delivered.consumer_seq,
        delivered: SequenceInfo::default(),
        ack_floor: SequenceInfo::default(),
        num_ack_pending: 0,
        num_redelivered: 0,
        num_deferred: 0,
        ..info
    }
}

/// Which info a response has.
#[derive(Clone, Copy, Eq, PartialEq)]
enum InfoOf {
    /// That from before the first delivery.
    NewConsumer,
    /// The current one.
    ExistingConsumer,
}

/// Waits for a consumer's info. Its driver starts when the applied entry's events are dispatched, which may be just after the
/// reply, and only once the pending messages are counted.
async fn wait_for_info(
    cx: &Context<'_>,
    led: &LeaderHandle,
    name: &ConsumerName,
    of: InfoOf,
) -> Option<ConsumerInfo> {
    let with_cluster =
        |info| ConsumerInfo { cluster: cluster_info(&cx.jetstream.server, &led.replica), ..info };
    let deadline = Instant::now() + DRIVER_TIMEOUT;
    if let Ok(Some(driver)) = timeout_at(deadline, led.leader.consumers.wait_for_driver(name)).await {
        let first = if of == InfoOf::NewConsumer { driver.take_first_info().map(with_cluster) } else { None };
        let info = first.or_else(|| consumer_info::by_deadline(cx.jetstream, led, name, Some(deadline)));
        if info.is_some() {
            return info;
        }
    }
    // A deposed leader's ledger may be stale.
    led.replica.leader().filter(|leader| Arc::ptr_eq(leader, &led.leader))?;
    run_blocking(|| info_from_ledger(cx, led, name)).map(with_cluster)
}

/// The info of a consumer whose driver has not counted its pending messages.
fn info_from_ledger(cx: &Context<'_>, led: &LeaderHandle, name: &ConsumerName) -> Option<ConsumerInfo> {
    let now = led.replica.now(cx.jetstream.server.clock());
    led.replica.read_messages(|machine, view| {
        Dispatch::taking_over(machine.consumer(name)?, machine, now).info_at_once(machine, view, now).ok()
    })
}

#[cfg(test)]
mod tests {
    use levee_protocol::api::StreamConfig;
    use levee_protocol::api::endpoints::Endpoint;
    use levee_protocol::ids::AccountName;
    use levee_protocol::record::BlockBuilder;
    use levee_router::local_client::LocalClient;
    use levee_runtime::testing::wait_until;
    use levee_storage::kind::BLOCK;
    use serde_json::{Value, json};

    use super::*;
    use crate::api::tests::{ask, leading};
    use crate::testing::{lead, serving};

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_concurrent_create_of_a_push_consumer_has_to_retry() {
        let jetstream = leading().await;
        let group = jetstream.server.directory().group(&AccountName::global(), "S").unwrap();
        let leader = jetstream.host.local_leader(group).unwrap().leader;
        let create = async |deliver_subject: &str| {
            let config = json!({ "durable_name": "C", "deliver_subject": deliver_subject });
            let body = json!({ "stream_name": "S", "config": config }).to_string();
            ask(&jetstream, Endpoint::ConsumerCreate, &body).await
        };

        let claim = leader.claim(&ConsumerName::parse("C").unwrap()).unwrap();
        assert_eq!(create("first").await, Err(ApiError::not_available()));
        drop(claim);

        assert_eq!(create("first").await.err(), None);
        assert_eq!(create("second").await.err(), None, "nobody listens to what the first wanted");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_create_retried_on_the_next_leader_reports_the_initial_pending_count() {
        let (jetstream, account) = (leading().await, AccountName::global());
        let group = jetstream.server.directory().group(&account, "S").unwrap();
        let LeaderHandle { replica, leader } = jetstream.host.local_leader(group).unwrap();
        let mut block = BlockBuilder::default();
        (0..3).for_each(|_| block.push(b"S", b"", b"x"));
        let block = block.finish(replica.now(jetstream.server.clock()));
        replica.group().propose(BLOCK, block.as_bytes().clone()).await.unwrap();
        let _watcher = LocalClient::subscribe(jetstream.server.router(), &account, b"watcher", 1 << 20);
        let create = async || {
            let config = json!({ "durable_name": "C", "deliver_subject": "watcher" });
            let body = json!({ "stream_name": "S", "config": config }).to_string();
            let answer = ask(&jetstream, Endpoint::ConsumerCreate, &body).await.unwrap();
            let info: Value = serde_json::from_slice(&answer).unwrap();
            (info["num_pending"].as_u64().unwrap(), info["delivered"]["consumer_seq"].as_u64().unwrap())
        };
        let name = ConsumerName::parse("C").unwrap();
        let delivered = || {
            replica.read(|machine, _| {
                machine.consumer(&name).map(|ledger| ledger.ack_state().delivered().consumer)
            })
        };

        assert_eq!(create().await, (3, 0));
        wait_until("all is delivered and in the log", || delivered() == Some(3)).await;
        assert_eq!(create().await, (0, 3), "another call of the same");

        leader.leadership_lost();
        let is_led_again = || {
            let next = jetstream.host.local_leader(group).map(|led| led.leader);
            next.is_some_and(|next| !Arc::ptr_eq(&next, &leader) && next.has_driver("C"))
        };
        wait_until("there is another leader", is_led_again).await;
        assert_eq!(create().await, (3, 0));
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_create_that_is_still_counting_responds_with_an_upper_bound() {
        let jetstream = serving().await;
        let (subjects, max_msgs) = (vec!["s.*".into()], -1);
        let config = StreamConfig { name: "S".into(), subjects, max_msgs, ..StreamConfig::default() };
        let replica = lead(&jetstream.host, &AccountName::global(), config).await.replica;
        let scans = &jetstream.server.permits().scans;
        let _no_spans = scans.subject_spans.acquire().await.unwrap();
        let stopped = scans.background.acquire_many(4).await.unwrap();
        for _ in 0..4 {
            let mut block = BlockBuilder::default();
            for subject in [b"s.a", b"s.b", b"s.b"].into_iter().cycle().take(30_000) {
                block.push(subject, b"", b"");
            }
            let block = block.finish(replica.now(jetstream.server.clock()));
            replica.group().propose(BLOCK, block.as_bytes().clone()).await.unwrap();
        }
        let create = async || {
            let config = json!({
                "durable_name": "C", "ack_policy": "explicit", "filter_subject": "s.a",
                "deliver_policy": "by_start_sequence", "opt_start_seq": 60_001,
            });
            let body = json!({ "stream_name": "S", "config": config }).to_string();
            let answer = ask(&jetstream, Endpoint::ConsumerCreate, &body).await.unwrap();
            serde_json::from_slice::<Value>(&answer).unwrap()["num_pending"].as_u64()
        };

        assert_eq!(create().await, Some(40_000));

        drop(stopped);
        wait_until("it is counted", || replica.leader().is_some_and(|leader| leader.has_driver("C"))).await;
        assert_eq!(create().await, Some(20_000));
    }

    #[test]
    fn a_consumer_without_a_name_that_may_be_there_is_not_created_again() {
        let named = ConsumerName::parse("C").expect("a valid name");
        let check = |given, error: ProposeError, is_tried_again| {
            let answer = not_created(given, &error);
            assert_eq!(answer == ApiError::not_available(), is_tried_again, "{given:?}: {error}");
        };

        check(None, ProposeError::Unknown { leader: None }, false);
        check(None, ProposeError::Stopped, false);
        check(None, ProposeError::NotLeader { leader: None }, true);
        check(Some(&named), ProposeError::Unknown { leader: None }, true);
    }
}
