//! One task per stream fetches its new messages for all of this server's live readers.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use http::StatusCode;
use levee_protocol::ids::AccountName;
use levee_runtime::tasks;
use parking_lot::Mutex;
use tokio::sync::broadcast;

use super::page::{Page, RETRY_INTERVAL, Source};
use crate::shares::budget::Share;

/// The pages that a reader may be behind. Beyond them it fetches for itself.
const PAGES_KEPT: usize = 32;
/// After this long without a message, readers get an empty page.
const WAIT: Duration = Duration::from_secs(2);

type Senders = HashMap<(AccountName, String), broadcast::Sender<Arc<Page>>>;

/// The streams that have live readers.
#[derive(Default)]
pub(crate) struct Tails(Arc<Mutex<Senders>>);

impl Tails {
    /// Follows a stream. A new tail starts at `from`. The channel closes when the stream is deleted.
    pub(super) fn subscribe(
        &self,
        source: &Source,
        from: u64,
        pages: &Share,
    ) -> broadcast::Receiver<Arc<Page>> {
        let mut senders = self.0.lock();
        let key = (source.account.clone(), source.stream.clone());
        if let Some(sender) = senders.get(&key) {
            return sender.subscribe();
        }
        let (sender, receiver) = broadcast::channel(PAGES_KEPT);
        senders.insert(key, sender);
        tasks::spawn("stream tail", follow(Arc::clone(&self.0), source.clone(), from, pages.clone()));
        receiver
    }
}

async fn follow(senders: Arc<Mutex<Senders>>, source: Source, mut from: u64, pages: Share) {
    let key = (source.account.clone(), source.stream.clone());
    loop {
        let page = source.page(from, WAIT).await;
        let has_failed = page.is_err();
        {
            // Under the lock, so that no reader subscribes to a tail that is ending.
            let mut senders = senders.lock();
            let Some(sender) = senders.get(&key) else { return };
            let goes_on = match page {
                Ok(page) => {
                    // The stream may have been created again, with lower sequences.
                    from = page.through + 1;
                    let page = match pages.try_take(page.cost()) {
                        Ok(permit) => page.counted(permit),
                        Err(_) => page.skipped(),
                    };
                    sender.send(Arc::new(page)).is_ok()
                }
                Err(problem) => !problem.is(StatusCode::NOT_FOUND) && sender.receiver_count() > 0,
            };
            if !goes_on {
                senders.remove(&key);
                return;
            }
        }
        if has_failed {
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }
}
