//! Notices an origin that runs on an older copy of its store (broker/design/mirrors.md).
//!
//! No fork records that, because the origin cannot know. So a reader keeps a *witness*: the time at which the origin stored the
//! newest message that the reader has. A later message at or below the reader's position has taken another's sequence. Both
//! times are from the origin's clock. A lagging standby or a deposed leader has no such message, and causes no alarm.

use levee_protocol::ids::Seq;
use levee_protocol::mirror::{FetchAnswer, FetchRequest};
use levee_protocol::time::Timestamp;

use crate::feed::standby::time_of;
use crate::stream::mirror::Origin;
use crate::stream::{MessageView, ReadFailed, StreamMachine};

/// The consumer metadata in which a reader sends its witness through the client protocol. Levee does not store it.
pub const KEY: &str = "_levee.reader.witness";

/// On the origin: where a reader starts that asks for `from`. That is earlier if the stream ends before it, or has messages
/// before it that are later than the witness.
pub fn start(
    origin: &StreamMachine,
    view: &dyn MessageView,
    from: u64,
    witness: i64,
) -> Result<u64, ReadFailed> {
    let last = Seq(from.saturating_sub(1));
    let is_known =
        || origin.stored().contains(last) && time_of(last, view).is_some_and(|time| time.0 <= witness);
    if from <= 1 || !is_of_stream(witness, origin.site().born()) || is_known() {
        return Ok(from);
    }
    Ok(origin.first_since(Timestamp(witness.saturating_add(1)), view)?.0.min(from))
}

/// On the origin: moves a request to its [`start`], so that a work queue settles nothing beyond that. It takes the witness out,
/// because a request goes on being used for the following messages.
pub fn apply(
    origin: &StreamMachine,
    view: &dyn MessageView,
    request: &mut FetchRequest,
) -> Result<(), ReadFailed> {
    let from = start(origin, view, request.from, std::mem::take(&mut request.witness))?;
    let from = from.max(request.start_seq);
    if from < request.from
        && (request.identity.is_empty() || request.identity == origin.site().lineage().identity)
    {
        request.from = from;
        request.reader.iter_mut().for_each(|reader| reader.stored = reader.stored.min(from - 1));
    }
    Ok(())
}

/// On the reader: the last sequence that the origin still shares with `has`, if the response shows that it has used later ones
/// again.
#[must_use]
pub fn reused_after(answer: &FetchAnswer, has: &Origin) -> Option<u64> {
    let passed = &answer.seqs[..answer.seqs.partition_point(|seq| *seq <= has.seq)];
    // Below feature level 4, a mirror that reads through the client protocol learns no identity.
    let is_same = if has.identity.is_empty() {
        answer.lineage.as_ref().is_some_and(|lineage| is_of_stream(has.witness, lineage.born))
    } else {
        has.witness != 0 && has.identity == answer.identity
    };
    if passed.is_empty() || !is_same {
        return None;
    }
    let block = answer.messages().ok()??;
    let (_, seq) = (0..).zip(passed).find(|(at, _)| block.record(*at).timestamp.0 > has.witness)?;
    Some(seq.saturating_sub(1))
}

/// A witness from before the stream was created is of an earlier stream with its name.
fn is_of_stream(witness: i64, born: i64) -> bool {
    witness != 0 && witness >= born
}
