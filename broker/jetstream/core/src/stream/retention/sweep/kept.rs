//! Finds the sequence below which a purge that keeps messages removes all its matches, so that it can take effect at its own
//! entry. Feature level 7.

use foldhash::HashMap;
use levee_protocol::ids::Seq;
use levee_protocol::subject::Filter;

use crate::stream::StreamMachine;
use crate::stream::reads::Reads;
use crate::stream::state::Settings;
use crate::stream::view::ReadFailed;

impl StreamMachine {
    /// The newest match that is not among the newest `keep`. It does not count the messages that earlier sweeps will remove.
    pub(in crate::stream) fn newest_unkept(
        &self,
        settings: &Settings,
        filter: &Filter,
        keep: u64,
        reads: &Reads<'_>,
    ) -> Result<Option<u64>, ReadFailed> {
        let messages = &self.messages;
        let limit = settings.limits.per_subject.filter(|_| messages.sweeps.has_subject_limit());
        let Some((first, mut last)) = messages.range_of(filter) else { return Ok(None) };
        let (first, sought) = (first.max(messages.purged_below()), messages.sought_by(filter));
        let mut kept_of: HashMap<u32, u64> = HashMap::default();
        // The ranges grow, because most purges keep few messages.
        let (mut left, mut len) = (keep, 1);
        while last >= first {
            let from = first.max(last.saturating_sub(len - 1));
            let found =
                messages.find(&sought, |subject| filter.matches(subject), (from, last), u64::MAX, reads)?;
            for (subject, held) in found.into_iter().rev() {
                if self.awaits_sweep(Seq(held.seq), messages.subjects.at(subject).subject()) {
                    continue;
                }
                if let Some(limit) = limit {
                    let kept = kept_of.entry(subject).or_default();
                    if *kept == limit {
                        continue;
                    }
                    *kept += 1;
                }
                if left == 0 {
                    return Ok(Some(held.seq));
                }
                left -= 1;
            }
            last = messages.deleted.previous_outside(from - 1);
            len = messages.sweeps.whole_max().min(2 * len);
        }
        Ok(None)
    }
}
