//! The indexes of a stream's messages: by subject, and of removed sequences.

pub(crate) mod branches;
pub(crate) mod chunked;
pub(crate) mod deleted;
pub(crate) mod seq_set;
pub(crate) mod shards;
pub(crate) mod subject_rows;
pub(crate) mod subjects;
pub(crate) mod tallies;
pub(crate) mod tally;
pub(crate) mod token_index;
