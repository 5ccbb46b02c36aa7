//! When a reader asks for its origin's [terms](levee_broker_core::mirror::terms), and what it does with them.

use levee_broker_core::mirror::mirror_is_ahead;
use levee_broker_core::mirror::terms::{self, Comparison};
use levee_protocol::api::site::terms::TermReport;
use levee_protocol::mirror::FetchAnswer;
use levee_replica::stream::Replica;

use super::{NotStored, Proposer, Receiver, propose_claim};
use crate::mirror::confirmed::ConfirmedPosition;

const CAUSE: &str = "has returned to messages that an older copy of its store had lost";

/// What a reader knows of its origin's terms since it last failed.
#[derive(Default)]
pub(super) enum TermCheck {
    /// The next request asks for them.
    #[default]
    Due,
    /// They are recorded for this stream, up to a sequence. Later leaders do not matter, because they continue the same store.
    Done { identity: String, through: u64 },
    /// The origin has none.
    Unavailable,
}

impl Receiver {
    /// The [`until`](levee_protocol::mirror::FetchRequest::until) of the next request.
    pub(super) fn next_until(&self, replica: &Replica) -> u64 {
        let is_due = matches!(*self.terms.lock(), TermCheck::Due);
        let asks = is_due && replica.read(|machine, _| !machine.site().is_frozen());
        if asks { terms::REQUEST } else { 0 }
    }

    /// Whether a response must be fetched again, after the term of its messages is recorded.
    pub(super) fn lacks_terms(&self, answer: &FetchAnswer) -> bool {
        let mut check = self.terms.lock();
        let (next, lacks) = match &*check {
            TermCheck::Due => (TermCheck::Unavailable, false),
            TermCheck::Done { identity, through }
                if *identity != answer.identity || (answer.through > *through && !answer.seqs.is_empty()) =>
            {
                (TermCheck::Due, true)
            }
            TermCheck::Done { .. } | TermCheck::Unavailable => return false,
        };
        *check = next;
        lacks
    }

    /// Records the origin's terms. Fails if they make a source change its position, or stop a mirror.
    pub(super) async fn check_terms(
        &self,
        report: TermReport,
        proposer: &mut Proposer,
    ) -> Result<(), NotStored> {
        let (Some(host), Some(replica)) = (self.host.upgrade(), self.replica.upgrade()) else {
            return Err(NotStored(None));
        };
        let now = replica.now(host.server.clock());
        let Comparison { reposition, record, is_inconclusive } =
            replica.read(|machine, _| terms::compare(machine, self.key(), &report, now));
        *self.replaced_after.lock() =
            reposition.as_ref().filter(|_| self.mirrors()).map(|(has, seq)| has.seq.min(*seq));
        if let Some((has, seq)) = &reposition {
            if !self.mirrors() {
                *self.confirmed.lock() = ConfirmedPosition::default();
                let block = self.copier.reposition(has, *seq, now);
                propose_claim(&host, &replica, &block, &mut proposer.route, &mut proposer.rng).await?;
                self.warn_of_going_back(&replica, CAUSE, *seq);
            } else if *seq < has.seq {
                return Err(NotStored(Some(mirror_is_ahead(CAUSE, *seq, has.seq))));
            }
        }
        if let Some(block) = record {
            propose_claim(&host, &replica, &block, &mut proposer.route, &mut proposer.rng).await?;
        }
        if is_inconclusive {
            tracing::warn!(
                "stream '{}' cannot verify its position in '{}', which has changed its leader too often; it may lack messages if \
                 that stream has run on an older copy of its store",
                replica.assignment().config.name,
                self.origin()
            );
        }
        if reposition.is_some() {
            return Err(NotStored(None));
        }
        let through = if report.is_between_terms { report.last_seq } else { u64::MAX };
        let identity = report.lineage.map(|lineage| lineage.identity).unwrap_or_default();
        *self.terms.lock() = TermCheck::Done { identity, through };
        Ok(())
    }
}
