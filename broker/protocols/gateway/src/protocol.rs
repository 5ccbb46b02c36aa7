//! The event gateway as one of a node's protocols.

use std::sync::Arc;

use levee_config::Config;
use levee_config::frontends::{BlockReader, FrontendBlock as _};
use levee_extension::{FrontendParts, Protocol};
use levee_frontend::Frontend;
use levee_jetstream::JetStream;
use levee_runtime::tasks;

use crate::block::{self, GatewayBlock};
use crate::catalog::Catalog;
use crate::ingest::rules::BusRules;

/// The event gateway, for a program's list of protocols.
#[derive(Clone, Copy, Debug, Default)]
pub struct EventGateway;

impl Protocol for EventGateway {
    fn key(&self) -> &'static str {
        GatewayBlock::KEY
    }

    fn block_reader(&self) -> Option<BlockReader> {
        Some(BlockReader::new(GatewayBlock::KEY, block::read))
    }

    fn frontend(&self, parts: FrontendParts) -> Option<Box<dyn Frontend>> {
        crate::frontend(parts)
    }

    /// The rules of buses also hold on a server without the gateway's port. One that has it replaces this catalog with its own.
    fn attach(&self, jetstream: &Arc<JetStream>, tasks: &tasks::Scope) {
        let catalog = Arc::new(Catalog::new(Config::default().max_payload as usize));
        tasks.spawn("idle rule workers", Arc::clone(&catalog.workers).prune());
        BusRules::install(jetstream, &catalog);
        crate::manage::confirm::register_rpc(jetstream);
        crate::trigger::devices::register_rpc(jetstream);
        tasks.spawn("directory of buses", crate::bus_directory::follow(Arc::clone(jetstream)));
    }
}
