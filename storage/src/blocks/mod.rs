//! A stream's messages, read from the blocks in its log: the index from sequences to blocks, scans and caches.

pub(crate) mod block_cache;
pub(crate) mod block_index;
pub(crate) mod block_location;
pub(crate) mod block_row;
pub(crate) mod buffer_pool;
pub(crate) mod erasures;
pub(crate) mod index_records;
pub(crate) mod messages;
pub(crate) mod numbers;
pub(crate) mod plain_value;
pub(crate) mod read_ahead;
pub(crate) mod row_cache;
pub(crate) mod scan;
pub(crate) mod subject_spans;
pub(crate) mod tiered;
pub(crate) mod vacancies;
