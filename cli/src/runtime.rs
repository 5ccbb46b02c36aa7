//! The tokio runtime of a server.

use std::io;
use std::time::Duration;

use tokio::runtime::{Builder, Runtime};

/// When a disk stalls, each stream blocked on it takes a thread, and the other streams need the rest.
const BLOCKING_THREADS_MAX: usize = 4096;
/// Idle blocking threads take turns, so with tokio's ten seconds a few operations a second would keep dozens of them alive, each
/// with its stack, allocator cache and compression contexts.
const BLOCKING_THREAD_IDLE: Duration = Duration::from_secs(1);
const WAKE_INTERVAL: Duration = Duration::from_millis(250);

/// Builds the runtime, and a thread that wakes an idle worker regularly until the process ends.
///
/// Only one idle worker polls the sockets and timers, and it wakes no other before it runs a task. If that task blocks, as a read of
/// RocksDB does on a disk that has just hung, nothing else runs. A worker that is woken takes the polling over.
pub(crate) fn start(mut builder: Builder) -> io::Result<Runtime> {
    builder.enable_all().max_blocking_threads(BLOCKING_THREADS_MAX).thread_keep_alive(BLOCKING_THREAD_IDLE);
    let runtime = builder.build()?;
    let handle = runtime.handle().clone();
    std::thread::Builder::new().name("wake workers".to_owned()).spawn(move || {
        loop {
            std::thread::sleep(WAKE_INTERVAL);
            handle.spawn(async {});
        }
    })?;
    Ok(runtime)
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use tokio::time::sleep;

    use super::*;

    #[test]
    fn timers_fire_while_a_task_blocks_its_worker() {
        let mut builder = Builder::new_multi_thread();
        builder.worker_threads(2);
        let runtime = start(builder).unwrap();
        let (fired, has_fired) = mpsc::channel();

        runtime.spawn(async move {
            sleep(Duration::from_millis(400)).await;
            fired.send(())
        });
        let blocked = runtime.spawn(async move {
            sleep(Duration::from_millis(100)).await;
            has_fired.recv_timeout(Duration::from_secs(10))
        });

        assert_eq!(runtime.block_on(blocked).unwrap(), Ok(()));
    }
}
