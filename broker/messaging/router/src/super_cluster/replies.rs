//! Hot path: the subjects that lead a response or an ack back to one cluster.
//!
//! A request and the interest in its inbox use different connections, so the response can overtake the interest. While the
//! subscription is new, the reply subject therefore crosses as `_GR_.<cluster>.<server>.<reply>`. The receiver removes that
//! prefix, and keeps it as [early interest](super::interest::ClusterInterest::expect_response).

use std::sync::Arc;
use std::time::Duration;

use levee_protocol::api::AckReply;
use levee_protocol::subject::{has_wildcard, matches};
use levee_runtime::clock;
use sha2::{Digest as _, Sha256};

use crate::crossing::replies::REPLY_PREFIX;
use crate::{AccountTable, Subscription};

pub(super) const ROUTED_PREFIX: &[u8] = b"_GR_.";
pub(super) const ACK_PREFIX: &[u8] = AckReply::PREFIX.as_bytes();
/// How long interest may take to reach all servers of another cluster, as on nats-server.
pub(super) const RECENT: Duration = Duration::from_secs(2);
const HASH_BYTES: usize = 6;
const ROUTED_PREFIX_BYTES: usize = ROUTED_PREFIX.len() + 2 * (HASH_BYTES + 1);

/// nats-server's short form of a cluster's name or a server's id.
pub type NameHash = [u8; HASH_BYTES];

/// The hash of a name.
#[must_use]
pub fn name_hash(name: &str) -> NameHash {
    const DIGITS: &[u8; 62] = b"0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";
    let digest = Sha256::digest(name);
    std::array::from_fn(|at| DIGITS[usize::from(digest[at]) % DIGITS.len()])
}

pub(super) fn routed_prefix(cluster: &str, server_id: &str) -> Vec<u8> {
    [ROUTED_PREFIX, &name_hash(cluster), b".", &name_hash(server_id), b"."].concat()
}

pub(super) fn ack_prefix(cluster: &str) -> Vec<u8> {
    [ACK_PREFIX, b"_.", &name_hash(cluster), b"."].concat()
}

/// The prefix of a subject that leads back to a requester's server.
#[derive(Clone, Copy, Debug)]
pub struct ReturnPath<'a> {
    /// The whole prefix.
    pub prefix: &'a [u8],
    /// The hash of the cluster's name.
    pub cluster: &'a [u8],
    /// The hash of the server's id.
    pub server: &'a [u8],
}

impl<'a> ReturnPath<'a> {
    /// `None` if the subject does not begin with one.
    #[inline]
    #[must_use]
    pub fn of(subject: &'a [u8]) -> Option<Self> {
        let prefix = subject.get(..ROUTED_PREFIX_BYTES)?;
        let (cluster, server) = prefix.strip_prefix(ROUTED_PREFIX)?.split_at(HASH_BYTES + 1);
        Some(Self { prefix, cluster: &cluster[..HASH_BYTES], server: &server[..HASH_BYTES] })
    }
}

/// Whether a filter belongs to one requester, unlike `>` or `_INBOX.>`, which observe many.
pub(super) fn is_inbox(filter: &[u8]) -> bool {
    !filter.split(|byte| *byte == b'.').take(2).any(has_wildcard)
}

/// Whether one publisher's reply subjects have a new subscription. It keeps the last inbox, so that a client with one inbox
/// needs no lookup per request.
#[derive(Default)]
pub(crate) struct InboxAge {
    inbox: Option<Arc<Subscription>>,
    is_old: bool,
}

impl InboxAge {
    #[inline]
    pub(crate) fn is_recent(&mut self, table: &Arc<AccountTable>, reply: &[u8]) -> bool {
        // Services have announced these subjects since their start.
        if reply.is_empty() || reply.starts_with(b"$JS.") || reply.starts_with(REPLY_PREFIX) {
            return false;
        }
        let is_new = |subscription: &Subscription| clock::since(subscription.created) < RECENT;
        let is_same = |inbox: &Arc<Subscription>| {
            Arc::ptr_eq(&inbox.table, table) && inbox.is_open() && matches(&inbox.filter, reply)
        };
        if !self.inbox.as_ref().is_some_and(is_same) {
            let found = table.find_match(reply, |one| {
                one.is_open() && one.owner.cluster().is_none() && (is_inbox(&one.filter) || is_new(one))
            });
            let Some(found) = found else { return false };
            if !is_inbox(&found.filter) {
                return true;
            }
            *self = Self { inbox: Some(found), is_old: false };
        }
        self.is_old = self.is_old || !self.inbox.as_deref().is_some_and(is_new);
        !self.is_old
    }
}
