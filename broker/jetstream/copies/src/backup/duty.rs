//! The duty of a leader whose stream is being restored.

use std::sync::{Arc, Weak};

use levee_replica::stream::duty::Duty;
use levee_replica::stream::{Leader, Replica};

use crate::backup::{Backups, restore};

/// Makes every leader delete its stream if a restore into it was abandoned.
pub fn register_duty(backups: &Arc<Backups>) {
    let weak = Arc::downgrade(backups);
    backups.host.duties().register(move || RestoreWatch(weak.clone()));
}

struct RestoreWatch(Weak<Backups>);

impl Duty for RestoreWatch {
    fn start(&self, replica: &Arc<Replica>, leader: &Leader) {
        if replica.assignment().restoring
            && let Some(backups) = self.0.upgrade()
        {
            leader.spawn("abandoned restore", restore::delete_if_abandoned(backups, replica.group_id()));
        }
    }
}
