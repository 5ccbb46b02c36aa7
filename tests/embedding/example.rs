//! A program that embeds a server with MQTT, the event gateway and the console. It takes the flags of `levee serve`:
//!
//! ```text
//! cargo run --release --example embedded -- -js -sd /tmp/embedded
//! ```
//!
//! It was written against the release 45c4bc61. Never edit it: if it stops compiling, so do the programs of users.
#![allow(deprecated, clippy::all, reason = "later lints must not force an edit")]

use std::error::Error;
use std::process::ExitCode;

use levee_broker::config::{Config, Disk, Flags};
use levee_broker::node::{Node, Protocols, Stopped};

fn main() -> Result<ExitCode, Box<dyn Error>> {
    // The event gateway runs transforms in further processes of this program.
    if let Some(code) = levee_gateway::run_if_worker() {
        return Ok(code);
    }
    tokio::runtime::Runtime::new()?.block_on(async {
        let node = start(std::env::args().skip(1)).await?;
        println!("clients connect to {}", node.addresses().client);
        let code = tokio::select! {
            Ok(()) = tokio::signal::ctrl_c() => ExitCode::SUCCESS,
            why = node.stopped() => match why {
                Stopped::Removed => ExitCode::SUCCESS,
                Stopped::Failed => ExitCode::FAILURE,
            },
        };
        node.stop().await;
        Ok(code)
    })
}

pub(crate) async fn start(arguments: impl IntoIterator<Item = String>) -> Result<Node, Box<dyn Error>> {
    let protocols =
        Protocols::default().with(levee_mqtt::Mqtt::default()).with(levee_gateway::EventGateway::default());
    let config = protocols.load_config(Config::levee_defaults(), &Flags::parse(arguments)?, &Disk)?;
    Ok(Node::start_with_protocols(config, protocols, Some(levee_console::routes)).await?)
}
