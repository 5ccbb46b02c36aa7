//! The problems of the triggers and schedules that run on this server or on none, and of hooks, for the server's list.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use levee_protocol::ids::{AccountName, ConsumerName, NodeId};
use levee_reports::problemz::{Affected, Kind, Problem, kinds};

use super::{Route, buses, consumer, groups, status};
use crate::catalog::BusNode;
use crate::gateway::Gateway;

const SUSPENDED: Kind = kinds::error("trigger_suspended", "LeveeTriggerSuspended");
/// Any user can write a trigger whose sink is down, and its events wait, so that is no fault of the cluster.
const FAILING: Kind = kinds::warning("trigger_failing", "LeveeTriggerFailing");
const NOT_RUNNING: Kind = kinds::error("triggers_not_running", "LeveeTriggersNotRunning");
const HOOK_SUSPENDED: Kind = kinds::error("hook_suspended", "LeveeHookSuspended");
const DEAD_LETTERING: Kind = kinds::warning("trigger_dead_lettering", "LeveeTriggerDeadLettering");
/// How long a dead letter is listed after its trigger has recovered.
const DEAD_LETTER_AGE_MAX: Duration = Duration::from_secs(15 * 60);
const LEADER_CHECK_INTERVAL: Duration = Duration::from_secs(10);

pub(crate) fn list(gateway: &Gateway) -> Vec<Problem> {
    // Copied, so that no stream is read under the lock of the dispatchers.
    let running: Vec<_> = {
        let running = gateway.triggers.running.lock();
        running.values().map(|one| (Arc::clone(&one.route.borrow()), Arc::clone(&one.progress))).collect()
    };
    // A trigger has each of these once at most, however many of its partitions report it.
    let mut reported = BTreeSet::new();
    let problems = running.iter().filter_map(|(route, progress)| {
        let (kind, cause) = if let Some(reason) = progress.suspension() {
            (SUSPENDED, format!("is suspended: {reason}"))
        } else if let Some(cause) =
            obstacle(gateway, route).map(str::to_owned).or_else(|| progress.failing(route))
        {
            (FAILING, cause)
        } else {
            let age = progress.since_dead_letter().filter(|age| *age < DEAD_LETTER_AGE_MAX)?;
            (DEAD_LETTERING, format!("an event became a dead letter {} s ago", age.as_secs()))
        };
        let affected = affected(&route.account, &route.bus.value.name, route.name());
        reported
            .insert((route.account.clone(), route.consumer.clone(), kind.name))
            .then(|| kind.of(affected, cause))
    });
    let schedules = gateway.schedule_problems.lock().clone();
    problems.chain(schedules).chain(without_dispatcher(gateway)).chain(suspended_hooks(gateway)).collect()
}

/// A schedule is listed as a trigger, by the name that its consumer has.
pub(crate) fn of_schedule(account: &AccountName, bus: &str, name: &str, cause: String) -> Problem {
    FAILING.of(affected(account, bus, &format!("schedule:{name}")), cause)
}

pub(crate) fn of_suspended_schedule(account: &AccountName, bus: &str, name: &str, reason: &str) -> Problem {
    SUSPENDED.of(affected(account, bus, &format!("schedule:{name}")), format!("is suspended: {reason}"))
}

fn affected(account: &AccountName, bus: &str, trigger: &str) -> Affected {
    Affected {
        account: Some(account.to_string()),
        bus: Some(bus.to_owned()),
        trigger: Some(trigger.to_owned()),
        ..Affected::default()
    }
}

/// Finds the servers that should run triggers and have no event gateway, which they cannot report themselves. Runs until dropped.
pub(crate) async fn watch_leaders(gateway: Arc<Gateway>) {
    let mut before = BTreeSet::new();
    loop {
        tokio::time::sleep(LEADER_CHECK_INTERVAL).await;
        let (mut servers, mut lacking) = (BTreeSet::new(), BTreeSet::new());
        for (account, bus) in buses(&gateway.catalog.snapshot()) {
            servers.extend(leaders(&gateway, account, bus));
        }
        for server in servers {
            if status::lacks_gateway(&gateway, server).await {
                lacking.insert(server);
            }
        }
        // A server that starts or stops lacks it for a moment.
        *gateway.triggers.without_gateway.lock() = &before & &lacking;
        before = lacking;
    }
}

/// The servers that should run a bus's triggers.
fn leaders(gateway: &Gateway, account: &AccountName, bus: &BusNode) -> BTreeSet<NodeId> {
    let active = groups(gateway, account, &bus.bus.value).into_iter().filter(|_| bus.standby_of.is_none());
    active.filter_map(|(_, group)| gateway.jetstream.server.directory().leader(group)).collect()
}

fn without_dispatcher(gateway: &Gateway) -> Vec<Problem> {
    let lacking = gateway.triggers.without_gateway.lock().clone();
    let (catalog, mut found) = (gateway.catalog.snapshot(), Vec::new());
    for (account, bus) in buses(&catalog) {
        let Some(server) = leaders(gateway, account, bus).intersection(&lacking).next().copied() else {
            continue;
        };
        let server = gateway.jetstream.nodes.name(server);
        let name = &bus.bus.value.name;
        let cause = format!(
            "the triggers and schedules of bus {name} wait: {server} leads its stream, and has no event_gateway"
        );
        let affected =
            Affected { account: Some(account.to_string()), bus: Some(name.clone()), ..Affected::default() };
        found.push(NOT_RUNNING.of(affected, cause));
    }
    found
}

fn suspended_hooks(gateway: &Gateway) -> Vec<Problem> {
    let (catalog, settings, mut found) = (gateway.catalog.snapshot(), gateway.settings(), Vec::new());
    for (account, resources) in &catalog.0 {
        for (name, hook) in &resources.hooks {
            // A standby takes no events in any case.
            if resources.buses.get(&hook.value.bus).is_some_and(|bus| bus.standby_of.is_none())
                && let Some(reason) = settings.access.known_suspension(account, &hook.document)
            {
                let (account, hook) = (Some(account.to_string()), Some(name.clone()));
                let affected = Affected { account, hook, ..Affected::default() };
                found.push(HOOK_SUSPENDED.of(affected, format!("refuses events: {reason}")));
            }
        }
    }
    found
}

/// Why the trigger's consumer delivers nothing. A pause that an operator has set is no problem.
fn obstacle(gateway: &Gateway, route: &Route) -> Option<&'static str> {
    let group = gateway.jetstream.server.directory().group(&route.account, route.stream())?;
    let (led, name) =
        (gateway.jetstream.host.local_leader(group)?, ConsumerName::parse(&route.consumer).ok()?);
    led.replica.read(|machine, _| match machine.consumer(&name) {
        None => Some("its consumer was deleted; PUT the trigger to create it again"),
        Some(ledger) => (ledger.config().pause_until == Some(consumer::PAUSED_UNTIL))
            .then_some("is paused, because its sink responded with 410"),
    })
}
