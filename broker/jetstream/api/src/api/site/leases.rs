//! How a rejoin consults a standby's lease. Equal terms do not rule out a snapshot of a server's memory (broker/design/mirrors.md).

use levee_broker_core::feed::rejoin::Witnesses;
use levee_broker_core::feed::standby;
use levee_meta::remote_request::request_at;
use levee_protocol::api::ApiError;
use levee_protocol::api::endpoints::Endpoint;
use levee_protocol::api::site::{Replication, Role};
use levee_protocol::command::site::RemoteStream;
use levee_protocol::feed::MessageStamp;
use levee_replica::stream::Replica;
use serde::{Deserialize, Serialize};

use crate::api::context::Context;
use crate::api::site::rejoin::WitnessRequest;

/// A body of `INFO` that has a stream check another site's copy against its lease.
#[derive(Deserialize, Serialize)]
pub(super) struct LeaseRequest {
    lease_of: RemoteStream,
    /// Whether that site has taken over.
    is_successor: bool,
    last_seq: u64,
    /// Those of that site, around `last_seq`.
    witnesses: Witnesses,
}

#[derive(Deserialize, Serialize)]
pub(super) struct LeaseReport {
    #[serde(default)]
    is_in_doubt: bool,
}

impl LeaseRequest {
    pub(super) fn check(&self, replica: &Replica) -> LeaseReport {
        let is_in_doubt = replica.read_messages(|machine, view| {
            if self.is_successor {
                return machine.may_have_unsent(&self.lease_of, self.last_seq, self.witnesses.latest);
            }
            let newest = self.witnesses.at_or_before.map(|(seq, at)| MessageStamp { seq, at });
            standby::contradicts_lease(machine, view, (newest, self.last_seq), &self.lease_of)
        });
        LeaseReport { is_in_doubt }
    }
}

/// Whether `local` and the origin in `site` may differ up to `last_seq`, although their terms agree.
pub(super) async fn is_in_doubt(
    cx: &Context<'_>,
    local: &Replication,
    site: &str,
    last_seq: u64,
) -> Result<bool, ApiError> {
    let (jetstream, there) = (&cx.jetstream, (site, cx.account));
    let (info, around) =
        ((Endpoint::SiteInfo, local.stream.as_str()), WitnessRequest { witnesses_around: last_seq });
    let copy_in = |site: &str| RemoteStream { site: site.to_owned(), stream: local.stream.clone() };
    let report: LeaseReport = if local.role == Role::Standby {
        // Only the origin that it has followed has its lease.
        if local.site != site {
            return Ok(true);
        }
        let witnesses = jetstream.local_api.send(cx.account, info, &around).await?;
        let lease_of = copy_in(jetstream.nodes.domain());
        let request = LeaseRequest { lease_of, is_successor: false, last_seq, witnesses };
        request_at(&jetstream.server, there, info, &request).await?
    } else {
        let witnesses: Witnesses = request_at(&jetstream.server, there, info, &around).await?;
        let request = LeaseRequest { lease_of: copy_in(site), is_successor: true, last_seq, witnesses };
        jetstream.local_api.send(cx.account, info, &request).await?
    };
    Ok(report.is_in_doubt)
}
