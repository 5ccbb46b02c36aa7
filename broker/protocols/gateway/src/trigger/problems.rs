//! The problems of the triggers that run on this server and of hooks, for the server's list.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use levee_protocol::ids::ConsumerName;
use levee_reports::problemz::{Affected, Kind, Problem, kinds};

use super::{Route, consumer};
use crate::gateway::Gateway;

const SUSPENDED: Kind = kinds::error("trigger_suspended", "LeveeTriggerSuspended");
const FAILING: Kind = kinds::error("trigger_failing", "LeveeTriggerFailing");
const HOOK_SUSPENDED: Kind = kinds::error("hook_suspended", "LeveeHookSuspended");
const DEAD_LETTERING: Kind = kinds::warning("trigger_dead_lettering", "LeveeTriggerDeadLettering");
/// How long a dead letter is listed after its trigger has recovered.
const DEAD_LETTER_AGE_MAX: Duration = Duration::from_secs(15 * 60);

pub(crate) fn list(gateway: &Gateway) -> Vec<Problem> {
    // Copied, so that no stream is read under the lock of the dispatchers.
    let running: Vec<_> = {
        let running = gateway.triggers.running.lock();
        running.values().map(|one| (Arc::clone(&one.route.borrow()), Arc::clone(&one.progress))).collect()
    };
    // A trigger has one error and one warning at most, however many of its partitions report it.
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
        let affected = Affected {
            account: Some(route.account.to_string()),
            bus: Some(route.bus.value.name.clone()),
            trigger: Some(route.name().to_owned()),
            ..Affected::default()
        };
        reported
            .insert((route.account.clone(), route.consumer.clone(), kind.severity))
            .then(|| kind.of(affected, cause))
    });
    problems.chain(suspended_hooks(gateway)).collect()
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
