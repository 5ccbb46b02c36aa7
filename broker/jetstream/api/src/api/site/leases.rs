//! How a rejoin consults a standby's lease. Equal terms do not rule out a snapshot of a server's memory (broker/design/mirrors.md).

use levee_broker_core::feed::standby;
use levee_meta::remote_request::{RemoteAccount, call_at};
use levee_protocol::api::site::witnesses::{LeaseReport, LeaseRequest};
use levee_protocol::api::site::{Replication, Role};
use levee_protocol::api::{ApiError, call};
use levee_protocol::command::site::RemoteStream;
use levee_protocol::feed::MessageStamp;

use crate::api::context::{ApiResult, Context};

/// On the stream's leader: checks another site's copy against its lease.
pub(super) fn handle(cx: &Context<'_>) -> ApiResult {
    let replica = cx.local_leader()?.replica;
    let LeaseRequest { lease_of, is_successor, last_seq, witnesses } = cx.decode()?;
    let is_in_doubt = replica.read_messages(|machine, view| {
        if is_successor {
            return machine.site().may_have_unsent(&lease_of, last_seq, witnesses.latest);
        }
        let newest = witnesses.at_or_before.map(|(seq, at)| MessageStamp { seq, at });
        standby::contradicts_lease(machine, view, newest, last_seq, &lease_of)
    });
    Ok(cx.request.endpoint.success(&LeaseReport { is_in_doubt }))
}

/// Whether `local` and the origin in `site` may differ up to `last_seq`, although their terms agree.
pub(super) async fn is_in_doubt(
    cx: &Context<'_>,
    local: &Replication,
    site: &str,
    last_seq: u64,
) -> Result<bool, ApiError> {
    let (jetstream, there) = (&cx.jetstream, RemoteAccount { site, account: cx.account });
    let around = call::site_witnesses(&local.stream, last_seq);
    let copy_in = |site: &str| RemoteStream { site: site.to_owned(), stream: local.stream.clone() };
    let report = if local.role == Role::Standby {
        // Only the origin that it has followed has its lease.
        if local.site != site {
            return Ok(true);
        }
        let witnesses = jetstream.local_api.call(cx.account, around).await?;
        let lease_of = copy_in(jetstream.nodes.domain());
        let request = LeaseRequest { lease_of, is_successor: false, last_seq, witnesses };
        call_at(&jetstream.server, there, call::site_lease(&local.stream, &request)).await?
    } else {
        let witnesses = call_at(&jetstream.server, there, around).await?;
        let request = LeaseRequest { lease_of: copy_in(site), is_successor: true, last_seq, witnesses };
        jetstream.local_api.call(cx.account, call::site_lease(&local.stream, &request)).await?
    };
    Ok(report.is_in_doubt)
}
