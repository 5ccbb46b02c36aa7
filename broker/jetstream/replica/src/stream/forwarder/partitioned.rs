//! Hot path: splits the publishes for a partitioned stream by their keys. One hash per message.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::future::{BoxFuture, FutureExt, join_all};
use levee_meta::directory::Partitions;
use levee_protocol::ids::GroupId;
use levee_router::{ClientInfo, Inbound, InboundItem, Sink, SinkId};

use crate::stream::forwarder::Forwarder;

/// Publishes into the partitions of one stream.
pub(super) struct PartitionedSink {
    pub(super) forwarder: Arc<Forwarder>,
    /// Any of them, and the same for all routes.
    pub(super) group: GroupId,
    pub(super) partitions: Arc<Partitions>,
}

impl Sink for PartitionedSink {
    fn id(&self) -> SinkId {
        SinkId::Stream(self.group)
    }

    fn accept(&self, from: &Arc<ClientInfo>, batch: Inbound) -> Option<BoxFuture<'static, ()>> {
        let mut parts: BTreeMap<Option<GroupId>, Vec<InboundItem>> = BTreeMap::new();
        let has_bindings = self.forwarder.directory.has_bindings(&from.account, &self.partitions.stream);
        for item in &batch.items {
            let (subject, header) = (batch.subject(item), batch.header(item));
            let group = if has_bindings {
                self.partitions.choose_for_event(subject, header, batch.payload(item))
            } else {
                self.partitions.choose(subject, header)
            };
            parts.entry(group).or_default().push(*item);
        }
        let mut full = Vec::new();
        for (group, items) in parts {
            let part = Inbound { chunk: batch.chunk.clone(), items }.compacted();
            match group {
                Some(group) => full.extend(self.forwarder.publish(group, from, part)),
                None => self.forwarder.answer_unavailable(&from.account, self.group, &part),
            }
        }
        (!full.is_empty()).then(|| join_all(full).map(drop).boxed())
    }

    fn stream(&self) -> Option<String> {
        Some(self.partitions.stream.clone())
    }
}
