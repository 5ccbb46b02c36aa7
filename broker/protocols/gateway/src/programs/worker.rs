//! The inside of a worker process: it reads requests from its standard input, and compiles and runs their programs.

use std::collections::HashMap;
use std::io::{self, Read as _, Write as _};
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use levee_events::schema::{Schema, check_compatible};
use levee_events::transform::Transform;
use levee_events::{Invalid, json};
use levee_runtime::clock;
use prost::Message as _;
use serde_json::Value;

use super::sandbox::{self, CpuLimit};
use super::wire::{self, Input, Kind, Outcome, Request, Response};

/// The name under which a server starts its own binary as a worker.
pub(super) const NAME: &str = "levee-worker";
/// The compilers of programs and schemas recurse.
pub(super) const STACK_BYTES: usize = 64 << 20;
/// After this time or this much output, a worker responds with the outcomes that it has, so that others get a turn.
const TURN: Duration = Duration::from_millis(10);
const TURN_BYTES: usize = 256 << 10;
/// The limit on the compiled programs that a worker keeps.
const CACHED_MAX: usize = 1024;

static HAS_ENTRY_POINT: AtomicBool = AtomicBool::new(false);

/// Serves as a worker if a server started this process as one, and returns its exit code. Call it first in `main`.
///
/// A program that embeds a server and does not call this runs transforms and schemas on its own threads, where only trusted
/// users should be able to store them.
#[must_use]
pub fn run_if_worker() -> Option<ExitCode> {
    let mut arguments = std::env::args_os();
    if arguments.next().is_none_or(|name| name != NAME) {
        HAS_ENTRY_POINT.store(true, Ordering::Relaxed);
        return None;
    }
    let memory_bytes = arguments.next().and_then(|limit| limit.to_str()?.parse().ok());
    let served = memory_bytes.ok_or_else(|| io::Error::other("only a server starts a worker")).and_then(
        |memory_bytes| {
            let thread =
                std::thread::Builder::new().stack_size(STACK_BYTES).spawn(move || serve(memory_bytes))?;
            // The panic hook has written the reason.
            thread.join().unwrap_or_else(|_| std::process::abort())
        },
    );
    Some(served.map_or_else(
        |error| {
            eprintln!("{error}");
            ExitCode::FAILURE
        },
        |()| ExitCode::SUCCESS,
    ))
}

/// Whether this binary can be started as a worker.
pub(super) fn has_entry_point() -> bool {
    HAS_ENTRY_POINT.load(Ordering::Relaxed)
}

/// Serves until the server closes the pipe.
fn serve(memory_bytes: u64) -> io::Result<()> {
    // Not `Stdout`, which looks for line ends.
    let mut responses = std::fs::File::from(std::os::fd::AsFd::as_fd(&io::stdout()).try_clone_to_owned()?);
    let (mut requests, mut runner, mut cpu) = (io::stdin().lock(), Runner::default(), CpuLimit::default());
    sandbox::limit_resources(memory_bytes)?;
    let mut seccomp_error = sandbox::filter_system_calls().err().map(|error| error.to_string());
    loop {
        let mut length = [0; 4];
        match requests.read_exact(&mut length) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(()),
            read => read?,
        }
        let mut request = vec![0; u32::from_be_bytes(length) as usize];
        requests.read_exact(&mut request)?;
        let response = runner.respond(&Request::decode(Bytes::from(request))?, || cpu.renew())?;
        responses.write_all(&wire::frame(&Response { seccomp_error: seccomp_error.take(), ..response }))?;
    }
}

/// Runs programs, and keeps them compiled.
#[derive(Default)]
pub(super) struct Runner(HashMap<(Kind, Bytes), Compiled>);

enum Compiled {
    Transform(Transform),
    Schema(Schema),
    Comparison(Value),
}

impl Runner {
    /// Calls `before_step` before it compiles, and before each input.
    pub(super) fn respond(
        &mut self,
        request: &Request,
        mut before_step: impl FnMut() -> io::Result<()>,
    ) -> io::Result<Response> {
        let (mut response, mut bytes) = (Response::default(), 0);
        let key = (request.kind(), request.text.clone());
        if !self.0.contains_key(&key) {
            before_step()?;
            let compiled = match Compiled::new(request.kind(), &request.text) {
                Ok(compiled) => compiled,
                Err(error) => return Ok(Response { compile_error: Some(error.into()), ..response }),
            };
            if self.0.len() == CACHED_MAX {
                self.0.clear();
            }
            // A copy, which does not keep the request's inputs in memory.
            self.0.insert((key.0, Bytes::copy_from_slice(&key.1)), compiled);
        }
        let (compiled, began) = (&self.0[&key], clock::monotonic());
        for input in &request.inputs {
            before_step()?;
            let outcome = compiled.run(input);
            bytes += outcome.encoded_len();
            response.outcomes.push(outcome);
            if bytes > TURN_BYTES || clock::monotonic() > began + TURN {
                break;
            }
        }
        Ok(response)
    }
}

impl Compiled {
    fn new(kind: Kind, text: &[u8]) -> Result<Self, Invalid> {
        Ok(match kind {
            Kind::Transform => Self::Transform(Transform::compile_on_this_thread(
                str::from_utf8(text).map_err(Invalid::new)?,
            )?),
            Kind::Schema => Self::Schema(Schema::compile(&json::parse(text)?)?),
            Kind::Comparison => Self::Comparison(json::parse(text)?),
        })
    }

    fn run(&self, input: &Input) -> Outcome {
        let (output, errors) = match self {
            Self::Transform(transform) => match transform.apply_to_json(&input.bytes) {
                Ok(output) => (output.map(Bytes::from), Vec::new()),
                Err(error) => (None, vec![error]),
            },
            Self::Schema(schema) => (None, schema.violations_of_data(&input.bytes, input.may_be_json)),
            Self::Comparison(old) => (
                None,
                Vec::from_iter(json::parse(&input.bytes).and_then(|new| check_compatible(old, &new)).err()),
            ),
        };
        Outcome { output, errors: errors.into_iter().map(Into::into).collect() }
    }
}
