//! A gap in the sequences of a promoted stream (broker/design/sites.md). Feature level 6.

/// Has a stream's leader record that its next promotion leaves a gap.
#[derive(Clone, Copy, Debug)]
pub struct GapRequest;
