//! The program's allocator. Many threads allocate and free buffers of many sizes, and the system allocator does not return
//! that memory (broker/design/performance.md).

#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// jemalloc's options, as a C string. The variable `MALLOC_CONF` overrides them.
///
/// By default there are four arenas for each core, and each keeps its freed pages for ten seconds. A flood then takes about
/// twice the memory that the server's budgets account for.
#[allow(unsafe_code, reason = "jemalloc finds its options by this symbol")]
#[unsafe(export_name = "malloc_conf")]
static OPTIONS: &u8 = &c"narenas_ratio:1,dirty_decay_ms:1000".to_bytes_with_nul()[0];
