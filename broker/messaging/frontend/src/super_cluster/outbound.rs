//! An open outbound connection. Publishers write their messages to it, and this task reads the other cluster's interest.

use std::sync::Arc;
use std::time::Duration;

use levee_protocol::ids::AccountName;
use levee_protocol::wire::encode;
use levee_router::closing::CloseReason;
use levee_router::super_cluster::interest::ClusterInterest;
use levee_router::yield_budget::YieldBudget;

use super::documents::{GOSSIP, Info};
use super::handle::{Direction, Handle, Registration};
use super::registry::ClusterGateway;
use crate::server_link::connection::Connection;
use crate::server_link::decode::{self, DecodeError, Decoded, Dialect, Op};
use crate::server_link::ending::Ending;
use crate::server_link::error::{parse_info, remote_error};
use crate::server_link::input::{Input, Step};

/// How often early interest is checked for its age.
const EXPIRY_INTERVAL: Duration = Duration::from_millis(500);

/// Serves a connection until it ends.
pub(super) async fn run(gateway: &Arc<ClusterGateway>, connection: Connection, info: Info) -> Ending {
    gateway.set_addresses(&info.gateway, &info.gateway_urls);
    let (registration, mut input) = match Registration::open(gateway, connection, info, Direction::Outbound) {
        Ok(opened) => opened,
        Err(ending) => return ending,
    };
    let handle = Arc::clone(&registration.handle);
    let interest = handle.interest.as_ref().expect("an outbound connection has interest");
    let reader = Reader { gateway, handle: &handle, interest };
    let work = async {
        // Cancel safe: the first only waits.
        tokio::select! {
            ending = reader.expire() => ending,
            ending = reader.read_loop(&mut input) => ending,
        }
    };
    registration.serve(work).await
}

struct Reader<'a> {
    gateway: &'a Arc<ClusterGateway>,
    handle: &'a Handle,
    interest: &'a ClusterInterest,
}

impl Reader<'_> {
    async fn expire(&self) -> Ending {
        loop {
            tokio::time::sleep(EXPIRY_INTERVAL).await;
            self.interest.expire();
        }
    }

    async fn read_loop(&self, input: &mut Input) -> Ending {
        loop {
            let resumed = match self.process(input) {
                Ok(step) => input.resume(step, &self.handle.keep_alive).await,
                Err(ending) => Err(ending),
            };
            if let Err(ending) = resumed {
                return ending;
            }
        }
    }

    /// Processes the buffer for at most one time slice.
    fn process(&self, input: &mut Input) -> Result<Step, Ending> {
        let (mut budget, mut at) = (YieldBudget::default(), 0);
        let step = loop {
            match decode::decode(&input.buf, at, 0, Dialect::Gateway)? {
                Decoded::NeedMore(missing) => break Step::NeedMore(missing),
                Decoded::Op(op, next) => {
                    self.operate(op, &input.buf)?;
                    at = next;
                }
            }
            if budget.should_yield_after(0) {
                break Step::Pause;
            }
        };
        input.skip(at);
        Ok(step)
    }

    fn operate(&self, op: Op, buf: &[u8]) -> Result<(), Ending> {
        match op {
            Op::Interest { account, filter, queue, weight } => {
                // No account here can have another kind of name.
                let account =
                    str::from_utf8(account.of(buf)).ok().and_then(|name| AccountName::parse(name).ok());
                let Some(account) = account else { return Ok(()) };
                if weight == 0 {
                    self.interest.remove(&account, filter.of(buf), queue.of(buf));
                } else if let Err(error) = self.interest.add(&account, filter.of(buf), queue.of(buf)) {
                    return Err(Ending::error(CloseReason::ProtocolViolation, &error.to_string()));
                }
            }
            Op::Ping => self.handle.send(encode::PONG.to_vec()),
            Op::Pong => {
                if let Some((nanos, cluster)) =
                    self.handle.keep_alive.on_pong().zip(self.handle.subscriber.cluster())
                {
                    cluster.set_round_trip(self.gateway.sessions.router(), nanos);
                }
            }
            Op::Info { json } => {
                let info: Info = parse_info(json, buf)
                    .map_err(|cause| Ending::silent(CloseReason::ParseError, cause.to_string()))?;
                if info.gateway_cmd == GOSSIP && !info.gateway_urls.is_empty() {
                    self.gateway.discover(&info.gateway, &info.gateway_urls);
                } else if info.gateway == self.handle.other.gateway {
                    self.gateway.set_addresses(&info.gateway, &info.gateway_urls);
                }
            }
            Op::Err { text } => {
                return Err(Ending::silent(
                    CloseReason::ProtocolViolation,
                    remote_error(text, buf).to_string(),
                ));
            }
            Op::Connect { .. } | Op::Message { .. } => return Err(DecodeError::UnknownOperation.into()),
            Op::Ok => {}
        }
        Ok(())
    }
}
