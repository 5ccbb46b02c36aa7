//! What the gateway's accounts share, and how much of it there is. `deploy/docs/reference/security.md` has the same table.
//!
//! A task that holds part of one budget waits only for a budget that is declared after it, so waits form no cycle.

pub(crate) mod anonymous;
pub(crate) mod budget;
pub(crate) mod request;

use std::sync::Arc;

use levee_config::memory::Memory;
use levee_config::{Authorization, Config};
use levee_events::Event;
use levee_frontend::nats::Sessions;
use levee_runtime::net::descriptors;

use self::anonymous::Anonymous;
use self::budget::Budget;
use crate::block::GatewayBlock;

/// A response or a copy up to this size counts as part of its connection or its event.
pub(crate) const UNCOUNTED_BYTES_MAX: usize = 4 << 10;
const MIB: usize = 1 << 20;
/// Each connection to a sink also has buffers and a local port.
const SINK_CONNECTIONS_MAX: usize = 8192;
/// Name lookups block threads of the pool that the store's reads use too.
const LOOKUPS_MAX: usize = 64;

pub(crate) struct Shares {
    /// Bytes of the requests that have not authenticated.
    pub(crate) anonymous: Anonymous,
    /// HTTP connections that have authenticated.
    pub(crate) connections: Arc<Budget>,
    /// Open event streams.
    pub(crate) readers: Arc<Budget>,
    /// Bytes of the pages that were fetched for readers.
    pub(crate) pages: Arc<Budget>,
    /// Bytes that wait for HTTP clients to read them.
    pub(crate) responses: Arc<Budget>,
    /// Bytes of the events that triggers have pulled or asked for.
    pub(crate) events: Arc<Budget>,
    /// Bytes of the events that the transforms of triggers have made.
    pub(crate) transformed: Arc<Budget>,
    /// Bytes of the requests to sinks that are copies of events.
    pub(crate) encoded: Arc<Budget>,
    /// Connections to sinks, idle ones included.
    pub(crate) sink_connections: Arc<Budget>,
    /// Lookups of the names of sinks.
    pub(crate) lookups: Arc<Budget>,
    /// Bytes of request bodies, of the replies of sinks, and of what the transforms of buses make of them.
    pub(crate) bodies: Arc<Budget>,
}

impl Shares {
    pub(crate) fn new(config: &Config, options: &GatewayBlock, sessions: &Sessions) -> Self {
        let shares = Self {
            anonymous: Anonymous::default(),
            connections: Budget::new("connections"),
            readers: Budget::new("readers"),
            pages: Budget::new("pages"),
            responses: Budget::new("responses"),
            events: Budget::new("events"),
            transformed: Budget::new("transformed_events"),
            encoded: Budget::new("encoded_events"),
            sink_connections: Budget::new("sink_connections"),
            lookups: Budget::new("name_lookups"),
            bodies: Budget::new("bodies"),
        };
        shares.configure(config, options, sessions);
        shares
    }

    pub(crate) fn configure(&self, config: &Config, options: &GatewayBlock, sessions: &Sessions) {
        let (is_shared, max_payload) = (has_several_accounts(config), config.max_payload as usize);
        // The largest messages have to fit, also into a share.
        let memory = |mib: usize| (mib * MIB).max(max_payload.saturating_mul(mib / 16));
        let deliveries = Memory::of_process().delivery_buffer(256 * MIB).max(max_payload.saturating_mul(16));
        // With several accounts, a quarter of the descriptors is left for NATS clients whatever the gateway does.
        let files = if is_shared { descriptors::budget() / 2 } else { descriptors::budget() };
        let of_server = config.max_connections.and_then(|max| usize::try_from(max).ok());
        let capacities = [
            (&self.connections, options.max_connections.min(of_server.unwrap_or(usize::MAX)).min(files)),
            (&self.readers, options.max_open_streams),
            (&self.pages, deliveries),
            (&self.responses, deliveries),
            (&self.events, deliveries),
            (&self.transformed, memory(128)),
            (&self.encoded, memory(128)),
            (&self.sink_connections, SINK_CONNECTIONS_MAX.min(files / 2).max(1)),
            (&self.lookups, LOOKUPS_MAX),
            (&self.bodies, memory(256)),
        ];
        for (budget, capacity) in capacities {
            budget.configure(capacity, is_shared);
        }
        for budget in [&self.pages, &self.responses, &self.events, &self.transformed, &self.encoded] {
            budget.count_in(sessions.unread_share(), max_payload.max(MIB).saturating_mul(16));
        }
        self.anonymous.configure(memory(64));
    }

    /// How many connections may be open that have not authenticated.
    pub(crate) fn anonymous_connections_max() -> usize {
        (descriptors::budget() / 8).clamp(8, 1024)
    }
}

/// What a budget counts of an event that was made from another.
pub(crate) fn counted_bytes(event: &Event) -> usize {
    let attributes: usize = event.attributes().map(|(name, value)| name.len() + value.len()).sum();
    (event.data.len() + attributes).saturating_sub(UNCOUNTED_BYTES_MAX)
}

/// The system account is the operator's, and so no tenant.
fn has_several_accounts(config: &Config) -> bool {
    let system = config.system_account();
    let named = config.accounts.iter().filter(|account| account.name != system).count();
    config.operator.is_some() || named + usize::from(config.authorization != Authorization::Open) > 1
}
