//! Copies carry a sweep as its rule. A standby keeps its origin's sweeps of the last cut in its own queue, where they hide the
//! purged messages. It takes no step, because the origin's arrive as removals, until a promotion lets it go on. Feature level 8.

use levee_protocol::feed;
use levee_protocol::subject::Filter;

use super::{Rule, Sweep, Sweeps};
use crate::old_rules::Rules;
use crate::stream::StreamMachine;

impl Sweep {
    /// `None` for a limit per subject, which a promotion or a restore enforces anyway.
    fn for_copy(&self) -> Option<feed::Sweep> {
        let (rule, subject, first) = match &self.rule {
            Rule::Purge { filter, keep: 0 } => (feed::Sweep::PURGE, filter.as_bytes(), 0),
            Rule::Truncate(_) => (feed::Sweep::PURGE, &b">"[..], 0),
            Rule::Rollup(subject) => (feed::Sweep::ROLLUP, &subject[..], 0),
            Rule::Unneeded(_) => (feed::Sweep::RELEASE, &b""[..], self.next),
            Rule::Purge { .. } | Rule::SubjectLimit => return None,
        };
        Some(feed::Sweep { rule, subject: subject.to_vec(), first, last: self.last })
    }

    fn of_origin(sweep: &feed::Sweep, last: u64) -> Option<Self> {
        let (rule, next) = match sweep.rule {
            feed::Sweep::PURGE => (Rule::Purge { filter: Filter::parse(&sweep.subject).ok()?, keep: 0 }, 0),
            feed::Sweep::ROLLUP => (Rule::Rollup(sweep.subject.as_slice().into()), 0),
            feed::Sweep::RELEASE => (Rule::Unneeded(None), sweep.first),
            _ => return None,
        };
        Some(Self { rule, next, last: sweep.last.min(last), entry: 0, removed: 0 })
    }
}

impl Sweeps {
    /// The queue, as a copy gets it.
    pub(crate) fn for_copies(&self) -> Vec<feed::Sweep> {
        self.queue.iter().filter_map(Sweep::for_copy).collect()
    }

    /// Replaces the queue of a standby that has reached a cut, and ends at `last`.
    pub(crate) fn follow(&mut self, sweeps: &[feed::Sweep], last: u64) {
        self.queue.clear();
        self.adopt(sweeps.iter(), last);
    }

    /// Adds sweeps of the origin to the queue of a copy that ends at `last`.
    pub(crate) fn adopt<'a>(&mut self, sweeps: impl Iterator<Item = &'a feed::Sweep>, last: u64) {
        self.queue.extend(sweeps.filter_map(|sweep| Sweep::of_origin(sweep, last)));
    }

    /// Puts a rollup into effect up to `last`, for a standby that has its message before it reaches the cut.
    pub(crate) fn follow_rollup(&mut self, rollup: &feed::Sweep, last: u64) {
        let is_same = |own: feed::Sweep| (own.rule, &own.subject) == (rollup.rule, &rollup.subject);
        match self.queue.iter_mut().find(|own| own.for_copy().is_some_and(is_same)) {
            Some(own) => own.last = own.last.max(last.min(rollup.last)),
            None => self.queue.extend(Sweep::of_origin(rollup, last)),
        }
    }
}

impl StreamMachine {
    /// Whether the queue has its origin's sweeps, and none of its own.
    #[must_use]
    pub fn follows_sweeps(&self) -> bool {
        self.level.carries_sweeps() && self.site().is_frozen()
    }

    /// The sweeps that a copy must get with the stored messages. A standby has those of its origin.
    #[must_use]
    pub fn sweeps(&self) -> Vec<feed::Sweep> {
        self.messages.sweeps.for_copies()
    }

    /// Whether a sweep has yet to find out which messages go. A backup or an archive waits for that, because it can only leave
    /// out the messages that are certain.
    #[must_use]
    pub fn is_releasing(&self) -> bool {
        let is_open = |sweep: &Sweep| !(sweep.is_purge() || matches!(sweep.rule, Rule::SubjectLimit));
        self.messages.sweeps.queue.iter().any(is_open)
    }
}
