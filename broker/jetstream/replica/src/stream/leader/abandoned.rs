//! Makes room for a new consumer by deleting the *abandoned* ones (broker/design/consumers.md): disposable consumers from before this
//! leader, whose clients have not come back. nats-server keeps such consumers in memory, so a restart frees their places.

use futures::future::try_join_all;
use levee_protocol::command::StreamCommand;
use levee_protocol::ids::ConsumerName;
use levee_raft::ProposeError;

use crate::stream::LeaderHandle;

/// The deletions that are proposed together.
const DELETIONS_PER_STEP: usize = 1024;

impl LeaderHandle {
    /// Whether [`delete_abandoned_consumers`](Self::delete_abandoned_consumers) has succeeded under this leader.
    #[must_use]
    pub fn has_deleted_abandoned_consumers(&self) -> bool {
        self.leader.abandoned_deleted.initialized()
    }

    /// Returns when the abandoned consumers are deleted. Concurrent calls share the work.
    pub async fn delete_abandoned_consumers(&self) -> Result<(), ProposeError> {
        let delete = async || {
            for step in self.inherited_disposable_consumers().chunks(DELETIONS_PER_STEP) {
                try_join_all(
                    step.iter().map(|(name, incarnation)| self.delete_if_unused(name, *incarnation)),
                )
                .await?;
            }
            Ok(())
        };
        self.leader.abandoned_deleted.get_or_try_init(delete).await.copied()
    }

    /// Each with its incarnation. The part of a spanning consumer is left out, because its client may use the other parts.
    fn inherited_disposable_consumers(&self) -> Vec<(ConsumerName, u64)> {
        self.replica.read(|machine, _| {
            let inherited = machine.consumers().filter(|(name, ledger)| {
                ledger.config().is_disposable()
                    && self.leader.predates_leadership(ledger.incarnation())
                    && machine.span(name).is_none()
            });
            inherited.map(|(name, ledger)| (name.clone(), ledger.incarnation())).collect()
        })
    }

    async fn delete_if_unused(&self, name: &ConsumerName, incarnation: u64) -> Result<(), ProposeError> {
        if self.leader.consumers.wait_for_driver(name).await.is_some_and(|driver| !driver.has_had_client()) {
            let now = self.replica.now(&self.leader.clock);
            let command =
                StreamCommand::DeleteConsumer { now, name: name.clone(), incarnation: Some(incarnation) };
            self.replica.commit(&command).await?;
        }
        Ok(())
    }
}
