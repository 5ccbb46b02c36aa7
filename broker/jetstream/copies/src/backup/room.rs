//! Lets the restore of a tiered stream wait for the uploader when the server's disk or storage limit is full.

use std::time::Duration;

use levee_protocol::ids::Seq;
use levee_protocol::time::Timestamp;
use levee_replica::stream::Replica;
use levee_runtime::clock;
use tokio::time::Instant;

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long messages may be due without an object being committed.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(60);
/// How long space may take to be freed and counted after the last upload.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(3);

/// One wait for room.
pub(crate) struct UploadWait {
    tiered_through: Option<Seq>,
    progressed_at: Instant,
}

/// Why no room will come.
#[derive(Debug, Eq, PartialEq)]
pub(crate) enum NoRoom {
    /// The stream is not tiered, or all its local messages are within its local retention.
    NothingToUpload,
    /// The uploader makes no progress, or this server no longer leads.
    UploadsStalled,
}

impl UploadWait {
    pub(crate) fn begin() -> Self {
        Self { tiered_through: None, progressed_at: clock::monotonic() }
    }

    /// Waits until it is worth asking for room again.
    pub(crate) async fn pause(&mut self, replica: &Replica, now: Timestamp) -> Result<(), NoRoom> {
        let tier = replica.read_messages(|machine, view| {
            machine.local_retention().and_then(|_| machine.tier_info(now, view))
        });
        let tier = tier.ok_or(NoRoom::NothingToUpload)?;
        if self.tiered_through.replace(tier.last_seq) != Some(tier.last_seq) {
            self.progressed_at = clock::monotonic();
        }
        let waited = self.progressed_at.elapsed();
        if tier.upload_lag_bytes == 0 && waited > RELEASE_TIMEOUT {
            return Err(NoRoom::NothingToUpload);
        }
        if waited > UPLOAD_TIMEOUT || replica.leader().is_none() {
            return Err(NoRoom::UploadsStalled);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        Ok(())
    }
}
