//! Makes a change of a bus's rules take effect before its request is answered. Each server learns of the change at its own pace, and
//! a leader that is behind would store what the new rules mask.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use levee_cluster::calls::Call;
use levee_cluster::rpc::Rpc;
use levee_jetstream::JetStream;
use levee_meta::resources;
use levee_protocol::ids::{AccountName, NodeId, StreamName};

use crate::problem::Problem;

const TIMEOUT: Duration = Duration::from_secs(3);

/// Waits until all connected servers have the current rules. Fails only for a leader of the stream, because it refuses the events
/// that other servers have admitted by earlier rules.
pub(super) async fn rules(jetstream: &JetStream, account: &AccountName, stream: &str) -> Result<(), Problem> {
    let nodes = &jetstream.nodes;
    let servers = nodes.alive();
    let calls: Vec<_> =
        servers.iter().map(|node| nodes.peers().call(*node, BusRulesRpc, (), TIMEOUT)).collect();
    let responses = join_all(calls).await;
    let has_confirmed = |leader: NodeId| {
        servers.iter().zip(&responses).any(|(node, response)| *node == leader && matches!(response, Ok(true)))
    };
    leaders(jetstream, account, stream).into_iter().find(|leader| !has_confirmed(*leader)).map_or(Ok(()), |leader| {
        Err(Problem::unavailable(format_args!(
            "the change is stored, but server {}, which leads the stream {stream}, has not confirmed that it applies it; send the \
             request again",
            nodes.name(leader)
        )))
    })
}

fn leaders(jetstream: &JetStream, account: &AccountName, stream: &str) -> Vec<NodeId> {
    let directory = jetstream.server.directory();
    let groups = match directory.partitions(account, stream) {
        Some(partitions) => partitions.groups.clone(),
        None => {
            let name = StreamName::parse(stream).ok();
            vec![name.and_then(|name| {
                jetstream.nodes.meta().read(|meta| Some(meta.stream(account, &name)?.group))
            })]
        }
    };
    groups.into_iter().filter_map(|group| directory.leader(group?)).collect()
}

/// The response says whether the server has loaded all changes that preceded the request.
struct BusRulesRpc;

impl Rpc for BusRulesRpc {
    const CALL: Call = Call::BusRules;
    type Request = ();
    type Response = bool;
}

pub(crate) fn register_rpc(jetstream: &Arc<JetStream>) {
    jetstream.nodes.peers().serve(BusRulesRpc, jetstream, load);
}

async fn load(jetstream: Arc<JetStream>, (): ()) -> bool {
    let Some(runner) = jetstream.host.rule_runner() else { return false };
    resources::catch_up(&jetstream.nodes).await.is_ok() && runner.load().await.is_ok()
}
