//! What tests do to a driver.

use crate::consumer::driver::Driver;
use crate::stream::Replica;
use crate::stream::leader::ConsumerHost;

impl Driver<ConsumerHost> {
    /// Stops the driver's task from processing anything.
    pub fn stop_task(&self) {
        self.inbox.lock().ended = true;
    }

    /// Whether the dispatcher has the applied configuration.
    pub fn is_up_to_date(&self, replica: &Replica) -> bool {
        let dispatch = self.dispatch.lock();
        replica
            .read(|machine, _| machine.consumer(&self.name).is_some_and(|ledger| dispatch.is_current(ledger)))
    }
}
