//! The object store behind tiered streams.
