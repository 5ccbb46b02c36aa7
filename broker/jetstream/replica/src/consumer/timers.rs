//! Timers of consumers that have no task: for ack wait expiry, request expiry, the end of a pause, and the
//! deletion of an inactive consumer. One task per stream serves all of them, so an idle consumer needs no
//! task or runtime timer of its own.

use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Weak};
use std::time::Duration;

use levee_protocol::ids::ConsumerName;
use levee_protocol::time::{Nanos, Timestamp};
use levee_runtime::clock::Clock;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::consumer::Consumers;
use crate::consumer::host::Host;

/// The maximum sleep, in case the wall clock is changed.
const LONGEST_SLEEP: Duration = Duration::from_secs(60);

/// The timers of one stream's consumers, at most one per consumer.
#[derive(Default)]
pub(crate) struct Timers {
    set: Mutex<Set>,
    sooner: Notify,
}

#[derive(Default)]
struct Set {
    by_time: BTreeSet<(Timestamp, ConsumerName)>,
    by_name: HashMap<ConsumerName, Timestamp>,
    is_watched: bool,
}

impl Set {
    fn remove(&mut self, name: &ConsumerName) {
        if let Some(due) = self.by_name.remove(name) {
            self.by_time.remove(&(due, name.clone()));
        }
    }

    fn take_due(&mut self, now: Timestamp) -> Vec<ConsumerName> {
        let mut names = Vec::new();
        while self.by_time.first().is_some_and(|(due, _)| *due <= now)
            && let Some((_, name)) = self.by_time.pop_first()
        {
            self.by_name.remove(&name);
            names.push(name);
        }
        names
    }
}

impl Timers {
    /// Sets or replaces the consumer's timer, unless its driver has ended and the name may be reused. Returns
    /// true for the first timer; the caller must then spawn [`watch`](Self::watch).
    #[must_use]
    pub(crate) fn set(
        &self,
        name: &ConsumerName,
        due: Option<Timestamp>,
        is_over: impl FnOnce() -> bool,
    ) -> bool {
        let mut set = self.set.lock();
        if is_over() {
            return false;
        }
        set.remove(name);
        let Some(due) = due else { return false };
        set.by_name.insert(name.clone(), due);
        set.by_time.insert((due, name.clone()));
        if set.by_time.first().is_some_and(|(_, first)| first == name) {
            self.sooner.notify_one();
        }
        !std::mem::replace(&mut set.is_watched, true)
    }

    /// Cancels the timer of a deleted consumer.
    pub(crate) fn remove(&self, name: &ConsumerName) {
        self.set.lock().remove(name);
    }

    /// Wakes consumers when their timers expire, until they are dropped.
    pub(crate) async fn watch<H: Host>(self: Arc<Self>, consumers: Weak<Consumers<H>>, clock: Clock) {
        loop {
            let now = clock.now();
            let (due, next) = {
                let mut set = self.set.lock();
                (set.take_due(now), set.by_time.first().map(|(due, _)| *due))
            };
            {
                let Some(consumers) = consumers.upgrade() else { return };
                for driver in due.iter().filter_map(|name| consumers.driver(name)) {
                    driver.wake();
                }
            }
            let wait = next.map_or(LONGEST_SLEEP, |next| next.since(now).max(Nanos::ZERO).to_std());
            tokio::select! {
                () = self.sooner.notified() => {}
                () = tokio::time::sleep(wait.min(LONGEST_SLEEP)) => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(text: &str) -> ConsumerName {
        ConsumerName::parse(text).expect("a valid name")
    }

    fn due(alarms: &Timers, now: i64) -> Vec<String> {
        alarms.set.lock().take_due(Timestamp(now)).iter().map(ToString::to_string).collect()
    }

    #[test]
    fn each_consumer_has_one_timer_and_the_first_starts_the_timer_task() {
        let alarms = Timers::default();
        let set = |who: &str, at: i64| alarms.set(&name(who), Some(Timestamp(at)), || false);
        assert!(set("a", 5), "no timer task yet");
        assert!(!set("b", 3));
        assert!(!set("a", 9), "replaces 5");
        assert!(!set("c", 4));
        alarms.remove(&name("c"));
        assert!(!set("d", 4));
        assert!(!alarms.set(&name("d"), None, || false), "never");
        assert!(!alarms.set(&name("a"), Some(Timestamp(1)), || true), "the driver has ended");

        assert_eq!(due(&alarms, 2), [""; 0]);
        assert_eq!(due(&alarms, 8), ["b"]);
        assert_eq!(due(&alarms, 9), ["a"]);
        assert_eq!(due(&alarms, 99), [""; 0]);
    }
}
