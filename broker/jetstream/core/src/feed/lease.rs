//! Keeps a feed within its standby's lease, and tells how far the standby's reports renew that (broker/design/mirrors.md).

use levee_protocol::command::site::{Registration, RemoteStream};

use crate::stream::StreamMachine;

/// The lease of one feed.
#[derive(Debug)]
pub(super) struct LeaseTracker {
    standby: RemoteStream,
    /// The standby has taken an update that was sent after this sequence was assigned.
    contact_seq: u64,
    probe: Probe,
    /// Sequences up to this one are sent without a lease.
    waived_seq: u64,
}

/// An update whose receipt proves a contact for sequences that have not been sent.
#[derive(Debug, Default)]
struct Probe {
    /// The size of the feed up to its end.
    sent_bytes: u64,
    /// The origin's last sequence when it was sent.
    last_seq: u64,
}

impl LeaseTracker {
    pub(super) fn new(standby: RemoteStream) -> Self {
        Self { standby, contact_seq: 0, probe: Probe::default(), waived_seq: 0 }
    }

    /// The last sequence that may be sent, if later ones wait for a renewal.
    pub(super) fn limit(&self, machine: &StreamMachine) -> Option<u64> {
        let limit = machine.site().lease_end(&self.standby)?.max(self.waived_seq);
        (limit < machine.last_seq().0 && self.is_registered(machine)).then_some(limit)
    }

    /// The feed of a removed standby is about to end. A renewal would register it again.
    fn is_registered(&self, machine: &StreamMachine) -> bool {
        machine.site().standbys().contains(&self.standby)
    }

    /// Whether no update so far can lead to a renewal beyond `limit`.
    pub(super) const fn needs_probe(&self, limit: u64) -> bool {
        self.probe.last_seq <= limit
    }

    pub(super) const fn on_probe(&mut self, sent_bytes: u64, last_seq: u64) {
        self.probe = Probe { sent_bytes, last_seq };
    }

    pub(super) fn on_progress(&mut self, consumed_bytes: u64, stored_seq: u64) {
        let probed_seq = if consumed_bytes >= self.probe.sent_bytes { self.probe.last_seq } else { 0 };
        self.contact_seq = self.contact_seq.max(stored_seq).max(probed_seq);
    }

    pub(super) fn renewal(&self, machine: &StreamMachine) -> Option<Registration> {
        (machine.site().is_lease_due(&self.standby, self.contact_seq) && self.is_registered(machine))
            .then(|| Registration { standby: self.standby.clone(), contact_seq: self.contact_seq })
    }

    pub(super) const fn waive(&mut self) {
        self.waived_seq = self.contact_seq;
    }
}
