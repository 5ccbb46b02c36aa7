//! Applies a trigger's filter to one event.

use std::sync::Arc;

use levee_events::Event;
use levee_events::budget::{Budget, Exhausted};
use levee_events::filter::Candidate;

use super::Route;
use crate::filters::{Evaluation, budget_on_arrival};
use crate::gateway::Gateway;

/// Whether an event matches, if that takes little work.
pub(super) fn matches_quickly(route: &Route, event: &Event, subject: &str) -> Result<bool, Exhausted> {
    let subject = route.bus.value.filtered_subject(event, subject);
    route
        .trigger
        .value
        .filter
        .evaluate(&Candidate::new(event, &subject), &budget_on_arrival(event.data.len()))
}

/// Whether an event matches, within the full budget.
pub(super) async fn matches(
    gateway: &Gateway,
    route: &Arc<Route>,
    event: &Event,
    subject: &str,
) -> Result<bool, Exhausted> {
    let subject = route.bus.value.filtered_subject(event, subject).into_owned();
    let test = Test { route: Arc::clone(route), event: event.clone(), subject, is_match: false };
    let (test, outcome) = gateway.filters.run(&route.account, test).await;
    outcome.map(|()| test.is_match)
}

struct Test {
    route: Arc<Route>,
    event: Event,
    subject: String,
    is_match: bool,
}

impl Evaluation for Test {
    fn resume(&mut self, budget: &Budget) -> Result<(), Exhausted> {
        self.is_match =
            self.route.trigger.value.filter.evaluate(&Candidate::new(&self.event, &self.subject), budget)?;
        Ok(())
    }

    fn data_bytes(&self) -> usize {
        self.event.data.len()
    }
}
