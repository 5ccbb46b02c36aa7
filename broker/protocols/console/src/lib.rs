//! The web console: its pages, and the HTTP API that they call. The monitoring port serves both
//! (broker/design/operations.md). `README.md` describes the API's routes.
//!
//! | module | contents |
//! |---|---|
//! | `routes`, `assets` | the routes and the checks that all of them share; the pages that `web/` builds into `dist/` |
//! | `access` | logins, and who a request is from |
//! | `input` | queries and bodies, with their limits |
//! | `reports` | servers, streams, consumers and their workers, settings, clients, leaf links, other clusters, accounts and users, from monitoring data, and their last hour |
//! | `content` | messages, keys and objects, read and written as the user; searches, and watches of core subjects |
//! | `bridge` | requests to the JetStream API, the event gateway and the system account, sent as the user |
//! | `slots` | each account's share of searches and watches |
//! | `filter` | the tester of trigger filters |
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod access;
mod assets;
mod bridge;
mod console;
mod content;
mod filter;
mod input;
mod reports;
mod routes;
mod slots;

use std::sync::Arc;

use levee_monitor::Monitor;

use self::console::Console;

/// Builds the console of a node. Pass it to `Node::start_with_extensions`.
pub fn routes(monitor: Arc<Monitor>) -> axum::Router {
    let console = Console::new(monitor);
    reports::register_rpc(&console);
    routes::router(console)
}
