//! Users' programs: jq transforms and JSON Schemas. The server never compiles or runs one. Worker processes do, so that a
//! program which crashes, or takes too much memory or time, fails one event.
//!
//! | file | contents |
//! |---|---|
//! | this one | what can be asked of a program |
//! | [`queue`] | sends a program's inputs in batches, and finds the one that a worker was lost to |
//! | [`pool`], [`process`] | the workers, and the server's end of one |
//! | [`worker`], [`sandbox`] | the inside of a worker, and its limits |
//! | [`wire`] | requests and responses |

mod pool;
mod process;
mod queue;
mod sandbox;
mod wire;
mod worker;

use std::sync::Arc;

use bytes::Bytes;
use http::StatusCode;
use levee_events::transform::decode_output;
use levee_events::{Event, Invalid};
use levee_protocol::ids::AccountName;
use serde_json::Value;
use tokio::sync::OnceCell;

pub(crate) use self::pool::Pool;
use self::process::{Cause, Lost};
use self::queue::Queue;
use self::sandbox::CPU_TIME;
use self::wire::{Input, Kind, RESPONSE_BYTES_MAX, Request};
pub use self::worker::run_if_worker;
use crate::problem::Problem;

/// A transform or a schema of an account.
pub(crate) struct Program {
    pool: Arc<Pool>,
    account: AccountName,
    kind: Kind,
    text: Bytes,
    /// Whether it compiles, once a worker has tried.
    validity: OnceCell<Result<(), Invalid>>,
    queue: Queue,
}

/// Why a program gave no result.
#[derive(Clone, Debug)]
pub(crate) enum Failure {
    /// The program is invalid, raised an error or exceeded a limit. It would do so again.
    Program(Invalid),
    /// There was no worker. Another attempt may succeed.
    Unavailable(String),
}

impl Failure {
    /// The response to a request that stores the program in this field.
    pub(crate) fn in_field(self, field: &str) -> Problem {
        match self {
            Self::Program(invalid) => invalid.within(field).into(),
            Self::Unavailable(reason) => {
                Problem::unavailable(format_args!("the {field} was not checked: {reason}"))
            }
        }
    }

    /// The response for an event. `program` names the program and its resource.
    pub(crate) fn of_event(self, program: impl std::fmt::Display) -> Problem {
        match self {
            Self::Program(invalid) => {
                Problem::new(StatusCode::UNPROCESSABLE_ENTITY, format_args!("{program} failed: {invalid}"))
            }
            Self::Unavailable(reason) => Problem::unavailable(format_args!("{program} failed: {reason}")),
        }
    }
}

impl Program {
    pub(crate) fn transform(pool: &Arc<Pool>, account: &AccountName, text: &str) -> Arc<Self> {
        Self::new(pool, account, Kind::Transform, text.to_owned())
    }

    pub(crate) fn schema(pool: &Arc<Pool>, account: &AccountName, schema: &Value) -> Arc<Self> {
        Self::new(pool, account, Kind::Schema, schema.to_string())
    }

    fn new(pool: &Arc<Pool>, account: &AccountName, kind: Kind, text: String) -> Arc<Self> {
        let (pool, account) = (Arc::clone(pool), account.clone());
        Arc::new(Self {
            pool,
            account,
            kind,
            text: text.into(),
            validity: OnceCell::new(),
            queue: Queue::default(),
        })
    }

    /// Whether the program compiles within a worker's limits.
    pub(crate) async fn check(&self) -> Result<(), Failure> {
        let compile = async || {
            let response = self.pool.lease(&self.account).await.exchange(&self.request(Vec::new())).await;
            match response.map_err(|lost| self.failure(lost)) {
                Ok(response) => Ok(response.compile_error.map_or(Ok(()), |error| Err(error.into()))),
                Err(Failure::Program(invalid)) => Ok(Err(invalid)),
                Err(unavailable) => Err(unavailable),
            }
        };
        self.validity.get_or_try_init(compile).await?.clone().map_err(Failure::Program)
    }

    /// The event that a transform makes of another; `None` if it drops it. The work is queued at the call.
    pub(crate) fn apply(
        self: &Arc<Self>,
        event: &Event,
    ) -> impl Future<Output = Result<Option<Event>, Failure>> + use<> {
        let mut json = Vec::new();
        levee_events::codec::structured::encode_for_transform(event, &mut json);
        let outcome = queue::submit(self, Input { bytes: json.into(), may_be_json: true });
        async move {
            let mut outcome = outcome.await?;
            match outcome.errors.pop() {
                Some(error) => Err(Failure::Program(error.into())),
                None => outcome.output.as_ref().map(decode_output).transpose().map_err(Failure::Program),
            }
        }
    }

    /// The ways in which an event violates a schema. The work is queued at the call.
    pub(crate) fn violations(
        self: &Arc<Self>,
        event: &Event,
    ) -> impl Future<Output = Result<Vec<Invalid>, Failure>> + use<> {
        let outcome =
            queue::submit(self, Input { bytes: event.data.clone(), may_be_json: event.may_have_json() });
        async move { Ok(outcome.await?.errors.into_iter().map(Into::into).collect()) }
    }

    /// Checks that this schema accepts all data that `old` accepted.
    pub(crate) async fn check_replaces(&self, old: &Value) -> Result<(), Failure> {
        let comparison = Self::new(&self.pool, &self.account, Kind::Comparison, old.to_string());
        let mut outcome =
            queue::submit(&comparison, Input { bytes: self.text.clone(), may_be_json: true }).await?;
        outcome.errors.pop().map_or(Ok(()), |error| Err(Failure::Program(error.into())))
    }

    fn request(&self, inputs: Vec<Input>) -> Arc<Request> {
        Arc::new(Request { kind: self.kind.into(), text: self.text.clone(), inputs })
    }

    /// Counts and describes the loss of a worker.
    fn failure(&self, lost: Lost) -> Failure {
        let subject = match self.kind {
            Kind::Transform => "the program",
            Kind::Schema => "the schema",
            Kind::Comparison => "the comparison with the old schema",
        };
        let exceeds = |limit: String| {
            Failure::Program(Invalid::new(format_args!("{subject} exceeds its limit on {limit}")))
        };
        let (cause, failure) = match lost {
            Lost::Outside(reason) => ("unavailable", Failure::Unavailable(reason)),
            Lost::Program(Cause::Cpu) => ("cpu", exceeds(format!("CPU time ({CPU_TIME:?})"))),
            Lost::Program(Cause::Memory) => {
                ("memory", exceeds(format!("memory ({} MiB)", self.pool.memory_bytes >> 20)))
            }
            Lost::Program(Cause::Stack) => ("stack", exceeds("recursion".to_owned())),
            Lost::Program(Cause::Output) => {
                ("output", exceeds(format!("output ({} MiB)", RESPONSE_BYTES_MAX >> 20)))
            }
            Lost::Program(Cause::Crash) => (
                "crash",
                Failure::Program(Invalid::new(format_args!("{subject} crashed its worker process"))),
            ),
        };
        crate::metrics::count_worker_failure(&self.account, cause);
        failure
    }
}
