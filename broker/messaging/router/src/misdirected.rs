//! Counts the clients that write to a fenced stream or a standby. Only the routes to such streams pay for it.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use levee_protocol::ids::AccountName;
use levee_runtime::clock;
use parking_lot::Mutex;

use crate::Router;
use crate::local_client::FIRST_CID;
use crate::outbound::COARSE_TICKS;

/// A client counts for this long after its last such write, even if it has disconnected.
const WINDOW: Duration = Duration::from_secs(30);
/// Further pairs of a client and a stream are not counted.
const WRITERS_MAX: usize = 65_536;

/// By account, stream and connection, the [`clock::ticks`] of the last write.
#[derive(Default)]
pub(crate) struct Writers(Mutex<BTreeMap<(AccountName, String, u64), u64>>);

/// The mark of a route to such a stream.
pub(crate) struct Misdirection {
    stream: String,
    /// [`COARSE_TICKS`] when its publisher was last noted.
    noted_at: Option<u64>,
}

impl Misdirection {
    pub(crate) fn new(stream: String) -> Box<Self> {
        Box::new(Self { stream, noted_at: None })
    }

    #[cold]
    pub(crate) fn note(&mut self, router: &Router, account: &AccountName, cid: u64) {
        let now = COARSE_TICKS.load(Ordering::Relaxed);
        if self.noted_at.replace(now) != Some(now) && cid < FIRST_CID {
            router.note_misdirected(account, &self.stream, cid);
        }
    }
}

impl Router {
    /// Records that a connection has written to a fenced stream or a standby.
    pub fn note_misdirected(&self, account: &AccountName, stream: &str, cid: u64) {
        let mut writers = self.misdirected.0.lock();
        if writers.len() < WRITERS_MAX {
            writers.insert((account.clone(), stream.to_owned(), cid), clock::ticks());
        }
    }

    /// By account and stream, how many connections have done so recently. Forgets the others.
    pub fn count_misdirected(&self) -> BTreeMap<(AccountName, String), u64> {
        let mut counts = BTreeMap::<(AccountName, String), u64>::new();
        let mut writers = self.misdirected.0.lock();
        writers.retain(|_, at| clock::since(*at) < WINDOW);
        for (account, stream, _) in writers.keys() {
            *counts.entry((account.clone(), stream.clone())).or_default() += 1;
        }
        drop(writers);
        counts.retain(|(account, stream), _| {
            self.homes.refusal(account).is_none() && self.passive_stream(account, Some(stream)).is_some()
        });
        counts
    }

    /// See [`Services::passive_stream`](crate::Services::passive_stream).
    pub fn passive_stream(&self, account: &AccountName, only: Option<&str>) -> Option<String> {
        self.services.passive_stream(account, only)
    }
}
