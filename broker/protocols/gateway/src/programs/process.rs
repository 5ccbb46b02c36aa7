//! The server's end of one worker process.

use std::io;
use std::os::unix::process::ExitStatusExt as _;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use bytes::Bytes;
use prost::Message as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::process::{Child, ChildStderr, ChildStdin, ChildStdout, Command};

use super::wire::{self, RESPONSE_BYTES_MAX, Request, Response};
use super::worker;

/// A worker that is stopped or starved uses no CPU time, so only this ends the wait for it.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// All that a worker gets of the server's environment, which may hold secrets.
const INHERITED: [&str; 3] = ["LD_LIBRARY_PATH", "TZ", "TZDIR"];

/// Why a worker gave no response. It is of no further use.
#[derive(Debug)]
pub(super) enum Lost {
    /// The program ran into a limit, or crashed the worker.
    Program(Cause),
    /// The worker could not start, was killed, or did not get to run.
    Outside(String),
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Cause {
    Cpu,
    Memory,
    Stack,
    Output,
    Crash,
}

/// A worker process, which is killed when this is dropped.
pub(super) struct Process {
    child: Child,
    requests: ChildStdin,
    responses: BufReader<ChildStdout>,
    errors: ChildStderr,
}

impl Process {
    pub(super) fn start(memory_bytes: usize) -> io::Result<Self> {
        // The link stays valid when an upgrade replaces the file.
        let binary =
            if cfg!(target_os = "linux") { "/proc/self/exe".into() } else { std::env::current_exe()? };
        let mut child = Command::new(binary)
            .arg0(worker::NAME)
            .arg(memory_bytes.to_string())
            .env_clear()
            .envs(INHERITED.into_iter().filter_map(|name| Some((name, std::env::var_os(name)?))))
            // A worker may start no thread, and each of jemalloc's arenas would count towards its memory limit.
            .env("MALLOC_CONF", "background_thread:false,narenas:1")
            .current_dir("/")
            // Ctrl-C in a terminal is for the server, which finishes its requests first.
            .process_group(0)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true)
            .spawn()?;
        let pipes = child.stdin.take().zip(child.stdout.take()).zip(child.stderr.take());
        let ((requests, responses), errors) = pipes.expect("all three are piped");
        Ok(Self { child, requests, responses: BufReader::new(responses), errors })
    }

    /// Sends a request and reads its response. Not cancel safe: drop the process then.
    pub(super) async fn exchange(&mut self, request: &Request) -> Result<Response, Lost> {
        let exchange = async {
            match self.transfer(request).await {
                Ok(Some(frame)) => Response::decode(frame).map_err(|_| Lost::Program(Cause::Crash)),
                Ok(None) => Err(Lost::Program(Cause::Output)),
                Err(_) => Err(self.cause_of_exit().await),
            }
        };
        let timed_out =
            |_| Lost::Outside(format!("its worker process did not respond within {RESPONSE_TIMEOUT:?}"));
        tokio::time::timeout(RESPONSE_TIMEOUT, exchange).await.map_err(timed_out)?
    }

    /// `None` if the response is above its limit.
    async fn transfer(&mut self, request: &Request) -> io::Result<Option<Bytes>> {
        self.requests.write_all(&wire::frame(request)).await?;
        let length = self.responses.read_u32().await? as usize;
        if length > RESPONSE_BYTES_MAX {
            return Ok(None);
        }
        let mut frame = vec![0; length];
        self.responses.read_exact(&mut frame).await?;
        Ok(Some(frame.into()))
    }

    async fn cause_of_exit(&mut self) -> Lost {
        let mut printed = Vec::new();
        let read = (&mut self.errors).take(64 << 10).read_to_end(&mut printed).await;
        match read.and(self.child.wait().await) {
            Ok(status) => classify(status, &String::from_utf8_lossy(&printed)),
            Err(error) => Lost::Outside(format!("its worker process was lost: {error}")),
        }
    }
}

/// Rust aborts for a failed allocation and for a stack overflow alike, and prints which it was.
fn classify(status: ExitStatus, printed: &str) -> Lost {
    match status.signal() {
        Some(libc::SIGXCPU) => Lost::Program(Cause::Cpu),
        Some(libc::SIGABRT) if printed.contains("memory allocation of") => Lost::Program(Cause::Memory),
        Some(libc::SIGABRT) if printed.contains("overflowed its stack") => Lost::Program(Cause::Stack),
        Some(libc::SIGABRT | libc::SIGSEGV | libc::SIGBUS | libc::SIGILL | libc::SIGTRAP) => {
            Lost::Program(Cause::Crash)
        }
        Some(_) => Lost::Outside(format!("its worker process was killed ({status})")),
        None => Lost::Outside(format!(
            "its worker process failed ({status}): {:?}",
            printed.lines().last().unwrap_or_default()
        )),
    }
}
