//! What the leader of an origin knows of its standbys: which are connected, and what each has committed.

use std::collections::BTreeMap;
use std::time::Duration;

use levee_broker_core::feed::standby::time_of;
use levee_broker_core::stream::{MessageView, StreamMachine};
use levee_protocol::api::site::Lag;
use levee_protocol::command::site::RemoteStream;
use levee_protocol::ids::Seq;
use levee_protocol::time::Nanos;
use levee_runtime::clock;
use parking_lot::Mutex;
use tokio::time::Instant;

/// A standby has this long to connect again, after a change of leader on either side, before it counts as unreachable.
const RECONNECT_GRACE: Duration = Duration::from_secs(3);

/// The standbys of one stream, for as long as one server leads it.
pub struct Standbys(Mutex<State>);

struct State {
    known: BTreeMap<RemoteStream, Standby>,
    /// When the leader started, or the stream's configuration last changed.
    since: Instant,
}

struct Standby {
    /// Open feeds. That of a dead leader stays open until its link times out.
    feeds: usize,
    seqs: StandbySeqs,
    last_contact: Instant,
}

/// How far a standby has got.
#[derive(Clone, Copy, Debug, Default)]
pub struct StandbySeqs {
    /// The last sequence that a promotion keeps. The lag begins there, because later messages would be set aside.
    pub kept: u64,
    /// Up to this sequence it has each message, or the one that replaced it.
    pub confirmed: u64,
    /// The version of the open transactions that a promotion keeps.
    pub transactions: u64,
}

/// One open feed to a standby.
pub struct Connected<'a> {
    standbys: &'a Standbys,
    standby: RemoteStream,
}

impl Default for Standbys {
    fn default() -> Self {
        Self(Mutex::new(State { known: BTreeMap::new(), since: clock::monotonic() }))
    }
}

impl Standbys {
    pub fn connect(&self, standby: RemoteStream) -> Connected<'_> {
        let new = || Standby { feeds: 0, seqs: StandbySeqs::default(), last_contact: clock::monotonic() };
        self.0.lock().known.entry(standby.clone()).or_insert_with(new).feeds += 1;
        Connected { standbys: self, standby }
    }

    /// Gives standbys time to connect, because zero-loss mode may have just begun.
    pub fn restart_grace(&self) {
        self.0.lock().since = clock::monotonic();
    }

    /// Up to this sequence, a promotion of a standby in `site` loses nothing.
    pub(crate) fn confirmed_seq(&self, site: &str) -> u64 {
        self.0.lock().in_site(site).map(|standby| standby.seqs.confirmed).max().unwrap_or(0)
    }

    /// The same for the version of the open transactions.
    pub(crate) fn confirmed_transactions(&self, site: &str) -> u64 {
        self.0.lock().in_site(site).map(|standby| standby.seqs.transactions).max().unwrap_or(0)
    }

    /// Whether a standby in `site` is connected, or may be about to.
    pub fn is_reachable(&self, site: &str) -> bool {
        let state = self.0.lock();
        let is_recent = |at: Instant| at.elapsed() < RECONNECT_GRACE;
        state.in_site(site).any(|standby| standby.feeds > 0 || is_recent(standby.last_contact))
            || is_recent(state.since)
    }

    /// How far each registered standby is behind.
    pub fn lags(&self, machine: &StreamMachine, view: &dyn MessageView) -> Vec<Lag> {
        let lag = |standby: &RemoteStream| {
            let lag = Lag { site: standby.site.clone(), stream: standby.stream.clone(), ..Lag::default() };
            let known = self
                .0
                .lock()
                .known
                .get(standby)
                .map(|known| (known.feeds, known.seqs.kept, known.last_contact));
            let Some((feeds, kept, last_contact)) = known else { return lag };
            let next = kept.saturating_add(1);
            let messages = machine.messages_from(Seq(next));
            let oldest = machine.stored().first_from(Seq(next)).and_then(|seq| time_of(seq, view));
            Lag {
                connected: feeds > 0,
                messages,
                bytes: messages.saturating_mul(machine.average_bytes()),
                time: oldest.map_or(Nanos::ZERO, |oldest| machine.last_time().since(oldest)),
                last_contact: Some(Nanos(
                    i64::try_from(last_contact.elapsed().as_nanos()).unwrap_or(i64::MAX),
                )),
                ..lag
            }
        };
        machine.site().standbys().iter().map(lag).collect()
    }
}

impl State {
    fn in_site<'a>(&'a self, site: &'a str) -> impl Iterator<Item = &'a Standby> {
        self.known.iter().filter(move |(name, _)| name.site == site).map(|(_, standby)| standby)
    }
}

impl Connected<'_> {
    /// Records what the standby has committed.
    pub fn confirm(&self, seqs: StandbySeqs) {
        if let Some(standby) = self.standbys.0.lock().known.get_mut(&self.standby) {
            // Not the maximum: a standby that was deleted and created again starts over.
            (standby.seqs, standby.last_contact) = (seqs, clock::monotonic());
        }
    }
}

impl Drop for Connected<'_> {
    fn drop(&mut self) {
        if let Some(standby) = self.standbys.0.lock().known.get_mut(&self.standby) {
            standby.feeds -= 1;
        }
    }
}
