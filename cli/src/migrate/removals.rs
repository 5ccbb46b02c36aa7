//! Finds the messages that the source has removed between its first and its last sequence, and removes them from the standby.
//!
//! nats-server does not announce removals. The standby has every message that the source has up to its last sequence, so equal
//! counts mean that nothing is left to remove, and only a difference makes this work necessary.

use std::time::Duration;

use levee_protocol::api::StreamInfo;
use levee_protocol::feed::{Changes, Removals};
use tokio::time::Instant;

use super::reader::Reader;
use super::side::{Side, Transient};
use super::standby::Standby;

/// The source lists every removed sequence in one response. Above this many, the response could exceed the 64 MB that
/// nats-server buffers for a client, so the remaining messages are read instead.
const LISTED_MAX: u64 = 2_000_000;
const RUNS_PER_UPDATE: usize = 16_384;
const INTERVAL_MIN: Duration = Duration::from_secs(1);
/// The pause after a pass is this many times as long as the pass, which bounds the load on the source.
const PAUSE_FACTOR: u32 = 5;

/// The first and the last sequence of a gap.
type Gap = (u64, u64);

pub(super) struct RemovalSync {
    /// The gaps that the standby was told of in the last pass, ascending.
    sent: Vec<Gap>,
    due: Instant,
}

impl RemovalSync {
    pub(super) fn new() -> Self {
        Self { sent: Vec::new(), due: Instant::now() }
    }

    pub(super) fn is_due(&self) -> bool {
        Instant::now() >= self.due
    }

    pub(super) async fn run(
        &mut self,
        source: &Side,
        info: &StreamInfo,
        standby: &mut Standby<'_>,
    ) -> anyhow::Result<()> {
        if gap_count(info) == 0 {
            return Ok(());
        }
        let (started, last) = (Instant::now(), standby.state.last_seq);
        let mut gaps = match listed(source, info).await? {
            Some(gaps) => gaps,
            None => scanned(source, info, last).await?,
        };
        gaps.retain_mut(|(first, end)| {
            *end = last.min(*end);
            first <= end
        });
        let new: Vec<Gap> =
            gaps.iter().filter(|gap| self.sent.binary_search(gap).is_err()).copied().collect();
        for runs in new.chunks(RUNS_PER_UPDATE) {
            let removals = Removals { below: 0, runs: runs.iter().copied().collect() };
            standby.change(info, Changes { removals: Some(removals), ..Changes::default() }).await?;
        }
        self.sent = gaps;
        self.due = Instant::now() + INTERVAL_MIN.max(started.elapsed() * PAUSE_FACTOR);
        Ok(())
    }
}

/// Sequences without a message between the first and the last.
fn gap_count(info: &StreamInfo) -> u64 {
    let state = &info.state;
    let span = (state.last_seq.0 + 1).saturating_sub(state.first_seq.0);
    if state.messages == 0 { 0 } else { span.saturating_sub(state.messages) }
}

/// The gaps as the source lists them. `None` if they are too many, or if the list does not add up.
async fn listed(source: &Side, known: &StreamInfo) -> anyhow::Result<Option<Vec<Gap>>> {
    if gap_count(known) > LISTED_MAX {
        return Ok(None);
    }
    let info = source.stream_info_with_deleted(&known.config.name).await?;
    let Some(mut info) = info.filter(|info| info.created == known.created) else {
        return Err(Transient("the stream was deleted on the source".to_owned()).into());
    };
    info.state.deleted.sort_unstable();
    let is_complete = info.state.deleted.len() as u64 == gap_count(&info);
    // Gaps that the first sequence has passed since `known` are no longer listed.
    let passed = (known.state.first_seq.0, info.state.first_seq.0.saturating_sub(1));
    Ok(is_complete.then(|| std::iter::once(passed).chain(runs_of(&info.state.deleted)).collect()))
}

fn runs_of(seqs: &[u64]) -> impl Iterator<Item = Gap> {
    seqs.chunk_by(|one, next| one + 1 == *next).map(|run| (run[0], run[run.len() - 1]))
}

/// The gaps between the messages that the source has up to `last`.
async fn scanned(source: &Side, info: &StreamInfo, last: u64) -> anyhow::Result<Vec<Gap>> {
    let mut reader = Reader::new(source, &info.config.name);
    let scan = async {
        let (mut gaps, mut next, mut through) = (Vec::new(), 1, 0);
        while through < last {
            let batch = reader.read(info, through + 1..=last).await?;
            for seq in batch.messages.iter().map(|message| message.seq.0) {
                gaps.extend((next < seq).then(|| (next, seq - 1)));
                next = seq + 1;
            }
            through = batch.through;
        }
        gaps.push((next, last));
        Ok(gaps)
    };
    let gaps = scan.await;
    reader.close().await;
    gaps
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn consecutive_sequences_form_one_gap() {
        assert_eq!(runs_of(&[2, 3, 4, 7, 9, 10]).collect::<Vec<_>>(), [(2, 4), (7, 7), (9, 10)]);
        assert_eq!(runs_of(&[]).count(), 0);
    }
}
