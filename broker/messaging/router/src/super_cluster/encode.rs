//! Hot path: interest and messages in the gateway protocol. No allocation but the growth of the buffer.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use levee_protocol::ids::AccountName;
use levee_protocol::wire::encode::CRLF;

use super::{ClusterEnd, EVERY_CLUSTER_QUEUE, QUEUES_BYTES_MAX, SERVICE_QUEUE};
use crate::leaf;
use crate::stage::Staged;

/// The `gateway_cmd` of an INFO around the first list of an account's interest.
#[derive(Clone, Copy)]
pub(crate) enum Bracket {
    Start = 2,
    End = 3,
}

/// The parts of a message's line that differ from a leaf link's.
pub(crate) struct Address<'a> {
    pub(crate) account: &'a AccountName,
    /// The subject that the other cluster routes it by, in parts.
    pub(crate) subject: [&'a [u8]; 2],
    /// Whether the response must return to this server even if its interest has not arrived.
    pub(crate) is_reply_routed: bool,
}

impl ClusterEnd {
    /// Appends that INFO. Without it, nats-server ignores an account's plain interest.
    pub(crate) fn put_bracket(&self, out: &mut Vec<u8>, account: &AccountName, bracket: Bracket) {
        let info = serde_json::json!({
            "gateway": self.local.name,
            "gateway_cmd": bracket as u8,
            "gateway_cmd_payload": BASE64_STANDARD.encode(account.as_str()),
        });
        out.extend_from_slice(format!("INFO {info}\r\n").as_bytes());
    }

    /// Appends `RS+` or `RS-`. A queue group always has the weight 1, because clusters are chosen by distance.
    pub(crate) fn put_interest(
        &self,
        out: &mut Vec<u8>,
        account: &AccountName,
        (filter, queue): (&[u8], &[u8]),
        exists: bool,
    ) {
        for part in [if exists { b"RS+ " } else { b"RS- " }, account.as_str().as_bytes(), b" ", filter] {
            out.extend_from_slice(part);
        }
        // Each cluster stores a frontend's messages for its own sessions.
        let is_for_every_cluster =
            queue == SERVICE_QUEUE && self.local.frontends.published_topic(filter).is_some();
        let queue = if is_for_every_cluster { EVERY_CLUSTER_QUEUE } else { queue };
        if !queue.is_empty() {
            out.push(b' ');
            out.extend_from_slice(queue);
            if queue == EVERY_CLUSTER_QUEUE {
                out.extend_from_slice(self.local.name.as_bytes());
            }
            if exists {
                out.extend_from_slice(b" 1");
            }
        }
        out.extend_from_slice(CRLF);
    }

    /// Appends a message for the other cluster's plain subscribers and for one member of each of `queues`.
    #[inline]
    pub(crate) fn put_message<'a>(
        &self,
        out: &mut Vec<u8>,
        address: &Address<'_>,
        staged: &Staged<'_>,
        header: &[u8],
        queues: impl Iterator<Item = &'a [u8]>,
    ) {
        out.extend_from_slice(if header.is_empty() { b"RMSG " } else { b"HMSG " });
        out.extend_from_slice(address.account.as_str().as_bytes());
        out.push(b' ');
        for part in address.subject {
            out.extend_from_slice(part);
        }
        let mut named = 0;
        let queues = queues.take_while(|queue| {
            named += queue.len() + 1;
            named <= QUEUES_BYTES_MAX
        });
        let reply_prefix = if address.is_reply_routed { &self.local.reply_prefix[..] } else { &[] };
        leaf::encode::after_subject(out, staged, header, reply_prefix, queues);
    }
}
