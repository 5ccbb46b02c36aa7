//! Adapts the meta state machine to `raft`.

use std::sync::Arc;

use levee_broker_core::meta::MetaMachine;
use levee_broker_core::rows::StateRow;
use levee_protocol::command::MetaCommand;
use levee_protocol::ids::GroupId;
use levee_raft::{CommittedEntry, ReplicatedMachine, Reply};
use levee_runtime::blocking::run_blocking;
use levee_storage::{Batch, Error, Storage};

use crate::Meta;
use crate::checkpoint::{read_rows, require_store_format, write_rows};

/// The meta group's replicated machine.
pub struct Machine {
    meta: Arc<Meta>,
}

impl Machine {
    /// A machine that applies to `meta`.
    #[must_use]
    pub fn new(meta: Arc<Meta>) -> Self {
        Self { meta }
    }
}

/// Loads the machine as of the last checkpoint.
pub fn load(storage: &Storage) -> Result<MetaMachine, Error> {
    let mut rows = Vec::new();
    read_rows(storage, GroupId::META, |kind, key, value| {
        rows.push(StateRow::put(kind, key, value.to_vec()));
        Ok(())
    })?;
    MetaMachine::load(rows.into_iter()).map_err(|error| Error::Undecodable(format!("meta state: {error}")))
}

impl ReplicatedMachine for Machine {
    fn apply(&mut self, entry: CommittedEntry) -> Result<Reply, Error> {
        let command = MetaCommand::decode(&entry.payload)
            .map_err(|error| Error::Undecodable(format!("meta log entry {}: {error}", entry.index)))?;
        if let MetaCommand::RaiseLevel { level } = command {
            run_blocking(|| require_store_format(&self.meta.storage, level))?;
        }
        // These commands compare subjects with those of all streams of the account.
        let may_take_long =
            matches!(command, MetaCommand::CreateStream { .. } | MetaCommand::UpdateStream { .. });
        let applying = || self.meta.write(|machine| machine.apply(entry.index, &command));
        let reply = if may_take_long { run_blocking(applying) } else { applying() };
        Ok(Box::new(reply))
    }

    fn flushed(&mut self) {
        self.meta.changed.send_modify(|count| *count += 1);
    }

    fn checkpoint(&mut self, batch: &mut Batch) -> Result<(), Error> {
        let rows = self.meta.write(MetaMachine::dirty_rows);
        write_rows(batch, GroupId::META, rows);
        Ok(())
    }

    fn reload(&mut self) -> Result<(), Error> {
        let loaded = load(&self.meta.storage)?;
        require_store_format(&self.meta.storage, loaded.level())?;
        self.meta.write(|machine| *machine = loaded);
        self.meta.changed.send_modify(|count| *count += 1);
        Ok(())
    }
}
