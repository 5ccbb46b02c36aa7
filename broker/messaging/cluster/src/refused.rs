//! The refusals that keep this server apart from others, for the list of problems.
//!
//! Any host can dial the cluster port, so only two kinds count: those on this server's configured routes, and those of a server that
//! has the cluster's name and credentials but a store of another cluster.

use std::collections::BTreeMap;
use std::time::Duration;

use levee_runtime::clock;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::Peers;
use crate::refusal::REFUSALS_MAX;

/// A replacement, or a reload of all servers, causes shorter refusals.
const DURATION_MIN: Duration = Duration::from_secs(3);
/// A refused server dials about once a second, so after this time it has stopped.
const EXPIRY: Duration = Duration::from_secs(10);

/// In the order in which they are reported.
#[derive(Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) enum Refused {
    /// The name of a server whose store belongs to another cluster.
    Store(String),
    /// The address of a configured route.
    Route(String),
}

/// Holds up to [`REFUSALS_MAX`] current refusals, and ignores further ones.
#[derive(Default)]
pub(crate) struct RefusedPeers(Mutex<BTreeMap<Refused, Episode>>);

struct Episode {
    reason: String,
    first: Instant,
    last: Instant,
}

impl RefusedPeers {
    /// Records the outcome of a handshake. Without a reason, the refusal has ended.
    pub(crate) fn record(&self, peer: Refused, reason: Option<&str>) {
        let mut episodes = self.0.lock();
        let now = clock::monotonic();
        episodes.retain(|_, episode| now - episode.last < EXPIRY);
        let first = episodes.remove(&peer).map_or(now, |episode| episode.first);
        if let Some(reason) = reason.filter(|_| episodes.len() < REFUSALS_MAX) {
            episodes.insert(peer, Episode { reason: reason.to_owned(), first, last: now });
        }
    }

    fn lasting(&self) -> Option<String> {
        let episodes = self.0.lock();
        let (peer, Episode { reason, .. }) = episodes.iter().find(|(_, episode)| {
            episode.last - episode.first >= DURATION_MIN && episode.last.elapsed() < EXPIRY
        })?;
        Some(match peer {
            Refused::Store(_) => format!(
                "{reason}, so their clients see different streams; choose the cluster to keep, back up the other's streams, and \
                 restart its servers with empty store directories"
            ),
            Refused::Route(address) => format!("its route to {address} is refused: {reason}"),
        })
    }
}

impl Peers {
    /// The cause and the remedy of a refusal that has lasted for some seconds. The log has all of them.
    #[must_use]
    pub fn lasting_refusal(&self) -> Option<String> {
        self.refused.lasting()
    }

    pub(crate) fn record_dial(&self, address: &str, refusal: Option<&str>) {
        self.refused
            .record(Refused::Route(address.to_owned()), refusal.filter(|_| self.is_configured(address)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_refusal_is_listed_only_while_it_repeats() {
        let refused = RefusedPeers::default();
        let record = |reason| refused.record(Refused::Route("n2:6222".to_owned()), reason);
        let refuse_twice = async || {
            record(Some("wrong name"));
            tokio::time::sleep(DURATION_MIN).await;
            assert_eq!(refused.lasting(), None);
            record(Some("wrong name"));
            assert_eq!(refused.lasting().unwrap(), "its route to n2:6222 is refused: wrong name");
        };

        refuse_twice().await;
        tokio::time::sleep(EXPIRY).await;
        assert_eq!(refused.lasting(), None);

        refuse_twice().await;
        record(None);
        assert_eq!(refused.lasting(), None);
    }
}
