//! Has meta keep the id of every partitioned topic, so that the id is known while the first partition is offline.
//!
//! Meta records the id of a topic that it creates. This task adds those that are older, grew from one partition, or were imported.

use std::sync::Arc;
use std::time::Duration;

use levee_protocol::api::site::Role;
use levee_protocol::command::MetaCommand;
use levee_protocol::ids::{AccountName, GroupId, StreamName};
use levee_replica::log;

use crate::server::Server;

const INTERVAL: Duration = Duration::from_secs(5);

/// Pins ids while this server leads meta. Runs until dropped.
pub(crate) async fn pin(server: Arc<Server>) {
    let nodes = &server.jetstream.nodes;
    loop {
        tokio::time::sleep(INTERVAL).await;
        if nodes.meta().leader() != Some(nodes.node()) {
            continue;
        }
        for (account, name, first) in unpinned(&server) {
            let position = log::positions(&server.jetstream.host, &[first]).await.remove(&first);
            let Some(position) = position.filter(|position| position.role == Role::Origin) else { continue };
            let command = MetaCommand::PinTopicId { account, name, born: position.lineage.born };
            if nodes.meta().propose(&command).await.is_err() {
                // The next leader continues.
                break;
            }
        }
    }
}

/// With their first partitions. A topic that is being restored or promoted has missing or differing partitions, and is left for later.
fn unpinned(server: &Server) -> Vec<(AccountName, StreamName, GroupId)> {
    server.jetstream.nodes.meta().read(|meta| {
        let found = meta.all_partitioned().filter(|whole| {
            whole.config.topic_born().is_none()
                && whole.config.mirror.is_none()
                && whole.differing.is_empty()
                && meta.partitions(&whole.account, whole.name()).filter(|one| !one.restoring).count()
                    == whole.groups.len()
        });
        found
            .filter_map(|whole| {
                Some((
                    whole.account.clone(),
                    StreamName::parse(whole.name()).ok()?,
                    (*whole.groups.first()?)?,
                ))
            })
            .collect()
    })
}
