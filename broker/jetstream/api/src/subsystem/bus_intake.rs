//! What a frontend does with the publishes for a stream of buses, on the server at which they arrive.

use std::sync::Arc;

use levee_protocol::ids::AccountName;
use levee_router::Sink;
use parking_lot::RwLock;

/// Stands before the sinks of such streams.
pub trait SinkWrapper: Send + Sync {
    /// The sink that takes the publishes in place of `sink`. It must have the same id.
    fn wrap(self: Arc<Self>, account: &AccountName, stream: &str, sink: Arc<dyn Sink>) -> Arc<dyn Sink>;
}

/// The wrapper of this server, if it has one.
#[derive(Default)]
pub struct BusIntake(RwLock<Option<Arc<dyn SinkWrapper>>>);

impl BusIntake {
    /// Replaces the wrapper.
    pub fn set(&self, wrapper: Arc<dyn SinkWrapper>) {
        *self.0.write() = Some(wrapper);
    }

    /// See [`SinkWrapper::wrap`].
    pub(crate) fn wrap(&self, account: &AccountName, stream: &str, sinks: &mut [Arc<dyn Sink>]) {
        let Some(wrapper) = self.0.read().clone() else { return };
        for sink in sinks {
            *sink = Arc::clone(&wrapper).wrap(account, stream, Arc::clone(sink));
        }
    }
}
