//! Guards the stream of groups, in which a publish could overwrite the coordinator's state.

use std::sync::Arc;

use futures::future::BoxFuture;
use levee_protocol::ids::GroupId;
use levee_protocol::topic::{GROUPS_STREAM, groups};
use levee_router::{ClientInfo, Inbound, RequestOrigin, Sink, SinkId};

use crate::stream::forwarder::Forwarder;

/// Refuses all publishes except imported offsets.
pub(super) struct GroupsSink {
    pub(super) forwarder: Arc<Forwarder>,
    pub(super) group: GroupId,
}

impl Sink for GroupsSink {
    fn id(&self) -> SinkId {
        SinkId::Stream(self.group)
    }

    fn accept(&self, from: &Arc<ClientInfo>, batch: Inbound) -> Option<BoxFuture<'static, ()>> {
        // A message from another account has no user here whose permissions could be checked.
        let is_connected = matches!(from.origin(), RequestOrigin::Connection(_));
        let (items, refused): (Vec<_>, Vec<_>) = batch.items.iter().copied().partition(|item| {
            is_connected && groups::may_import(batch.subject(item), from.permissions.as_deref())
        });
        let refused = Inbound { chunk: batch.chunk.clone(), items: refused };
        self.forwarder.answer_error(&from.account, self.group, &refused, &groups::refusal());
        if items.is_empty() {
            return None;
        }
        self.forwarder.publish(self.group, from, Inbound { items, ..batch })
    }

    fn stream(&self) -> Option<String> {
        Some(GROUPS_STREAM.to_owned())
    }
}
