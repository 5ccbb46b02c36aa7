//! Placement of stream leaders and replicas after a stream is created (broker/design/membership.md).
//!
//! Each server plans for the streams that it leads, offers leaderships to their targets, and transfers those that are
//! accepted by a planned handover. The rules are in [`levee_broker_core::balance`].
//!
//! | file | is |
//! |---|---|
//! | `driver` | the task that watches the other servers and plans transfers |
//! | `survey` | its copy of who leads what |
//! | `transfer` | the source's side of a transfer |
//! | `offer` | the target's side |
//! | `pins` | leaderships that an operator chose |
//! | `replicas` | the meta leader's side of `levee rebalance` |

mod driver;
mod offer;
mod pins;
pub mod replicas;
mod survey;
mod transfer;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use levee_config::Config;
use levee_copies::backup::Backups;
use levee_replica::stream::StreamHost;

pub use self::driver::run;
pub use self::pins::{on_pinned, pin};
pub use self::transfer::{is_current, successor_by_tags};
use crate::balance::offer::Incoming;
use crate::balance::pins::{Drain, Pins};

/// How long a stop waits for transfers that are in flight.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The state of leader placement that the driver shares with request handlers.
pub struct Balancer {
    host: Arc<StreamHost>,
    backups: Arc<Backups>,
    /// `levee.balance_leaders` of the configuration.
    is_enabled: AtomicBool,
    /// This server has been up, with room on its disk, for long enough to be given leaderships.
    is_settled: AtomicBool,
    is_stopping: AtomicBool,
    drain: Drain,
    /// Held while the driver transfers leaderships.
    transferring: tokio::sync::Mutex<()>,
    incoming: Incoming,
    pins: Pins,
}

impl Balancer {
    /// Creates it for the streams of `host`.
    pub fn new(host: Arc<StreamHost>, backups: Arc<Backups>) -> Arc<Self> {
        Arc::new(Self {
            host,
            backups,
            is_enabled: AtomicBool::default(),
            is_settled: AtomicBool::default(),
            is_stopping: AtomicBool::default(),
            drain: Drain::default(),
            transferring: tokio::sync::Mutex::default(),
            incoming: Incoming::default(),
            pins: Pins::default(),
        })
    }

    /// Takes on a configuration, at the start or after a reload.
    pub fn configure(&self, config: &Config) {
        self.is_enabled.store(config.levee.balance_leaders, Ordering::Relaxed);
    }
}

/// Ends transfers to and from this server, which is about to stop. Waits for those in flight, so that the handover that
/// follows finds every stream that this server leads.
pub async fn stop(balancer: &Balancer) {
    balancer.is_stopping.store(true, Ordering::SeqCst);
    let finished = async {
        drop(balancer.transferring.lock().await);
        while balancer.incoming.is_any_pending(balancer.host.replicas()) {
            tokio::time::sleep(STOP_POLL_INTERVAL).await;
        }
    };
    let _ = tokio::time::timeout(STOP_TIMEOUT, finished).await;
}

/// Serves this module's requests from other servers.
pub fn register_rpcs(balancer: &Arc<Balancer>) {
    offer::register_rpcs(balancer);
    replicas::register_rpcs(balancer);
}
