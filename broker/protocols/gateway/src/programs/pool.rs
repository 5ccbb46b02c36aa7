//! The workers of a server. They are started on demand, and accounts take turns with them.

use std::sync::{Arc, Once};
use std::time::Duration;

use levee_protocol::ids::AccountName;
use levee_runtime::net::descriptors;
use levee_runtime::{clock, tasks};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::process::{Cause, Lost, Process};
use super::wire::{Request, Response};
use super::worker::{self, Runner};
use crate::turns::{Turn, Turns, cores};

const WORKERS_MAX: usize = 32;
/// The least memory of a worker.
const MEMORY_BYTES_MIN: usize = 256 << 20;
/// Parsed JSON can take this many times the memory of its text.
const MEMORY_PER_PAYLOAD_BYTE: usize = 64;
/// A worker is replaced at this age, which frees the programs that are no longer used.
const LIFETIME: Duration = Duration::from_secs(240);
const PRUNE_INTERVAL: Duration = Duration::from_secs(10);

/// The workers of a server.
pub(crate) struct Pool {
    size: usize,
    pub(super) memory_bytes: usize,
    turns: Turns,
    workers: Mutex<Workers>,
    warning: Once,
}

#[derive(Default)]
struct Workers {
    /// Those that were used longest ago come first.
    idle: Vec<Worker>,
    leased: usize,
}

struct Worker {
    backend: Backend,
    started_at: Instant,
    /// The account that used it last, whose programs it has compiled.
    account: AccountName,
}

enum Backend {
    Process(Box<Process>),
    /// In a binary that can not be started as a worker.
    Thread(Arc<Mutex<Runner>>),
}

/// The right to use one worker.
pub(super) struct Lease<'a> {
    pool: &'a Pool,
    account: &'a AccountName,
    /// `None` until one is started, and after it is lost.
    worker: Option<Worker>,
    _turn: Turn,
}

impl Pool {
    pub(crate) fn new(max_payload: usize) -> Arc<Self> {
        // Each takes four descriptors from those that are kept for the store.
        let size = cores().min(descriptors::budget() / 64).clamp(4, WORKERS_MAX);
        let memory_bytes = MEMORY_BYTES_MIN.max(max_payload * MEMORY_PER_PAYLOAD_BYTE);
        Arc::new(Self {
            size,
            memory_bytes,
            turns: Turns::new(size),
            workers: Mutex::default(),
            warning: Once::new(),
        })
    }

    /// Half of an account's share, so that one runaway program does not hold up the account's others.
    pub(super) const fn workers_per_program(&self) -> usize {
        self.size / 4
    }

    /// Waits for the account's turn. Cancel safe.
    pub(super) async fn lease<'a>(&'a self, account: &'a AccountName) -> Lease<'a> {
        let turn = self.turns.take(account).await;
        let mut workers = self.workers.lock();
        let is_full = workers.idle.len() + workers.leased >= self.size;
        // Another account's worker is the last choice, because it may be lost with that account's compiled programs.
        let own = workers.idle.iter().rposition(|worker| worker.account == *account);
        let worker = own.or_else(|| is_full.then_some(0)).map(|at| workers.idle.remove(at));
        workers.leased += 1;
        Lease { pool: self, account, worker, _turn: turn }
    }

    /// Ends old workers that are idle. Runs until dropped.
    pub(crate) async fn prune(self: Arc<Self>) {
        loop {
            tokio::time::sleep(PRUNE_INTERVAL).await;
            self.workers.lock().idle.retain(Worker::is_young);
        }
    }

    fn start(&self, account: &AccountName) -> Result<Worker, Lost> {
        let backend = if worker::has_entry_point() {
            let failed = |error| Lost::Outside(format!("a worker process can not be started: {error}"));
            Backend::Process(Process::start(self.memory_bytes).map_err(failed)?.into())
        } else {
            self.warn("transforms and schemas run inside the server, because its program does not call run_if_worker");
            Backend::Thread(Arc::default())
        };
        Ok(Worker { backend, started_at: clock::monotonic(), account: account.clone() })
    }

    fn warn(&self, warning: &str) {
        self.warning.call_once(|| tracing::warn!("{warning}"));
    }
}

impl Lease<'_> {
    /// Has a worker serve a request. A used one may have died while it was idle, or be full of other programs. That is not
    /// the fault of this request, which is then repeated on a new worker.
    pub(super) async fn exchange(&mut self, request: &Arc<Request>) -> Result<Response, Lost> {
        if let Some(used) = self.worker.take() {
            match self.exchange_with(used, request).await {
                Err(Lost::Program(Cause::Memory) | Lost::Outside(_)) => {}
                outcome => return outcome,
            }
        }
        self.exchange_with(self.pool.start(self.account)?, request).await
    }

    async fn exchange_with(&mut self, mut worker: Worker, request: &Arc<Request>) -> Result<Response, Lost> {
        let response = match &mut worker.backend {
            Backend::Process(process) => process.exchange(request).await?,
            Backend::Thread(runner) => {
                let (runner, request) = (Arc::clone(runner), Arc::clone(request));
                let response = tasks::offload(move || runner.lock().respond(&request, || Ok(()))).await;
                response.ok().and_then(Result::ok).ok_or(Lost::Program(Cause::Crash))?
            }
        };
        if let Some(error) = &response.seccomp_error {
            self.pool.warn(&format!(
                "worker processes have resource limits, but no system call filter: {error:?}"
            ));
        }
        self.worker = Some(Worker { account: self.account.clone(), ..worker });
        Ok(response)
    }
}

impl Drop for Lease<'_> {
    fn drop(&mut self) {
        let worker = self.worker.take().filter(Worker::is_young);
        let mut workers = self.pool.workers.lock();
        workers.leased -= 1;
        workers.idle.extend(worker);
    }
}

impl Worker {
    fn is_young(&self) -> bool {
        clock::monotonic() < self.started_at + LIFETIME
    }
}
