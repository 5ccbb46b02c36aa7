//! Counts the state of this server's replicas against its memory (broker/design/streams.md).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use levee_broker_core::stream::{Composition, StreamMachine};
use levee_config::Config;
use levee_config::memory::Memory;
use levee_protocol::api::ApiError;
use levee_runtime::tasks;

use crate::stream::{Replica, StreamHost};

const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// A stream with fewer subjects is never refused one. Those of a work queue are new again whenever it has been empty.
const SUBJECTS_MIN: usize = 1000;

/// The memory that the replicas' state takes, as of the last sample.
#[derive(Default)]
pub struct StateMemory {
    bytes: AtomicUsize,
    may_refuse: AtomicBool,
}

impl StateMemory {
    /// Applies the operator's choice, at the start or at a reload.
    pub fn configure(&self, config: &Config) {
        self.may_refuse.store(config.levee.low_memory_refuses_subjects, Ordering::Relaxed);
    }

    /// The estimate for all replicas.
    pub fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Whether this server's leaders refuse new subjects.
    pub fn is_refusing(&self) -> bool {
        self.may_refuse.load(Ordering::Relaxed) && self.bytes() >= Memory::of_process().state_max()
    }

    /// Whether that applies to this stream. Clients of other protocols could not even consume without their `$` streams.
    pub(crate) fn restricts(&self, machine: &StreamMachine) -> bool {
        self.is_refusing()
            && machine.subject_count() >= SUBJECTS_MIN
            && !machine.site().is_frozen()
            && machine.config().is_some_and(|config| !config.name.starts_with('$'))
    }

    /// Sends the publishes of a restricted stream through the composer, which can refuse single messages.
    pub(crate) fn composition(&self, machine: &StreamMachine) -> Option<Arc<Composition>> {
        self.restricts(machine).then(|| machine.verbatim_composition()).flatten().map(Arc::new)
    }
}

/// Admits a message to a [restricted](StateMemory::restricts) stream, by the subject that it was published to.
pub(crate) fn check_subject(machine: &StreamMachine, subject: &[u8]) -> Result<(), ApiError> {
    let stored = machine.composition().map(|composition| composition.subject(subject, &mut || 0));
    if machine.has_subject(stored.as_deref().unwrap_or(subject)) {
        return Ok(());
    }
    let description = "insufficient resources: the server is low on memory, and refuses new subjects".into();
    Err(ApiError { description, ..ApiError::insufficient_resources() })
}

/// The estimate for one replica. Never waits for it.
pub fn of_replica(replica: &Replica) -> usize {
    replica.memory_bytes.load(Ordering::Relaxed) as usize
}

/// Samples the replicas and resizes the caches for as long as the node runs.
pub async fn watch(host: Arc<StreamHost>) {
    let mut cache_percent = 100;
    loop {
        tokio::time::sleep(SAMPLE_INTERVAL).await;
        let bytes = host.replicas().all().iter().map(|replica| of_replica(replica)).sum();
        host.memory.bytes.store(bytes, Ordering::Relaxed);
        let memory = Memory::of_process();
        let percent = memory.cache_percent(bytes, memory.spare_bytes());
        if percent != cache_percent {
            let server = Arc::clone(&host.server);
            if tasks::offload(move || server.storage().set_cache_percent(percent)).await.is_ok() {
                cache_percent = percent;
            }
        }
    }
}
