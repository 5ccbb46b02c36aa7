//! INFO and CONNECT of the leaf protocol. Unknown fields are ignored.

use levee_config::account_hash::AccountHashes;
use levee_protocol::permission::{GroupFilter, PublishGrant, SubscribeGrant};
use levee_protocol::subject::Filter;
use serde::{Deserialize, Serialize};

use crate::server_link::error::HandshakeError;

/// What a hub says of itself: before CONNECT, after it, and when its cluster changes.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(super) struct Info {
    pub(super) server_id: String,
    pub(super) server_name: String,
    pub(super) version: String,
    pub(super) proto: u32,
    pub(super) host: String,
    pub(super) port: u16,
    pub(super) headers: bool,
    pub(super) auth_required: bool,
    pub(super) tls_required: bool,
    pub(super) tls_verify: bool,
    pub(super) max_payload: u64,
    pub(super) jetstream: bool,
    /// With `leafnode_urls`, it tells a leaf port from other ports.
    pub(super) client_id: u64,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) nonce: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) cluster: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) domain: String,
    /// Whether another INFO follows CONNECT.
    pub(super) info_on_connect: bool,
    pub(super) leafnode_urls: Option<Vec<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) ws_connect_urls: Option<Vec<String>>,
    /// Marks the INFO that follows CONNECT.
    pub(super) connect_info: bool,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) remote_account: String,
    #[serde(flatten)]
    pub(super) permissions: LinkPermissions,
}

/// The permissions of the link's user, as the leaf sees them.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub(super) struct LinkPermissions {
    /// What the leaf may receive.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) import: Option<SubjectLists>,
    /// What the leaf may send.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) export: Option<SubjectLists>,
}

/// Allowed and denied subjects, each of which may name a queue group after a space.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub(super) struct SubjectLists {
    #[serde(skip_serializing_if = "Option::is_none")]
    allow: Option<Vec<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    deny: Option<Vec<String>>,
}

/// What a leaf says of itself. It holds secrets, and so has no `Debug`.
#[derive(Clone, Default, Deserialize, Serialize)]
#[serde(default)]
pub(super) struct Connect {
    pub(super) version: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) user: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) pass: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) auth_token: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) jwt: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) nkey: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) sig: String,
    pub(super) server_id: String,
    pub(super) name: String,
    pub(super) cluster: String,
    pub(super) domain: String,
    pub(super) remote_account: String,
    pub(super) headers: bool,
    pub(super) jetstream: bool,
    /// Whether the dialing server takes the role of the hub.
    pub(super) is_hub: bool,
    pub(super) isolate: bool,
    /// Subjects that the leaf does not want.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) deny_pub: Option<Vec<String>>,
    /// Only clients send it.
    #[serde(skip_serializing)]
    pub(super) lang: String,
    /// Only cluster gateways send it.
    #[serde(skip_serializing)]
    pub(super) gateway: String,
}

impl SubjectLists {
    /// `None` if the grant allows everything.
    pub(super) fn of(grant: &SubscribeGrant) -> Option<Self> {
        let texts =
            |list: &[GroupFilter]| (!list.is_empty()).then(|| list.iter().map(ToString::to_string).collect());
        Some(Self { allow: texts(&grant.allow), deny: texts(&grant.deny) })
            .filter(|lists| *lists != Self::default())
    }

    /// The error names an entry that is no subject.
    pub(super) fn grant(&self) -> Result<SubscribeGrant, HandshakeError> {
        Ok(SubscribeGrant {
            allow: parse_filters(self.allow.as_deref())?,
            deny: parse_filters(self.deny.as_deref())?,
        })
    }
}

/// Parses entries of the form `subject` or `subject queue`.
fn parse_filters(texts: Option<&[String]>) -> Result<Vec<GroupFilter>, HandshakeError> {
    let parse = |text: &String| {
        let (filter, queue) =
            text.split_once(' ').map_or((&**text, None), |(filter, queue)| (filter, Some(queue)));
        let parsed = Filter::parse(filter).and_then(|filter| {
            Ok(GroupFilter { filter, queue: queue.map(|queue| Filter::parse(queue.trim())).transpose()? })
        });
        parsed.map_err(|_| HandshakeError::Permission(text.clone()))
    };
    texts.unwrap_or_default().iter().map(parse).collect()
}

/// Parses a deny list of the dialing side, whose account is `own`. The accepting side's account is `remote`.
pub(super) fn deny_list(
    entries: impl IntoIterator<Item = impl AsRef<str>>,
    own: &str,
    remote: &str,
) -> Result<Vec<GroupFilter>, HandshakeError> {
    let hashes = AccountHashes { leaf_remote: Some(remote), ..AccountHashes::of(own) };
    let expand = |entry: &str| match entry.split_once(' ') {
        Some((subject, queue)) => hashes.expand(subject).map(|subject| format!("{subject} {queue}")),
        None => hashes.expand(entry),
    };
    let expanded: Result<Vec<_>, _> = entries.into_iter().map(|entry| expand(entry.as_ref())).collect();
    parse_filters(Some(expanded?.as_slice()))
}

/// Entries that apply to all subscribers.
fn without_queues(filters: &[Filter]) -> Vec<GroupFilter> {
    filters.iter().map(|filter| GroupFilter { filter: filter.clone(), queue: None }).collect()
}

/// Publish permissions in the form of both directions of a link.
pub(super) fn as_subscribe_grant(publish: &PublishGrant) -> SubscribeGrant {
    SubscribeGrant { allow: without_queues(&publish.allow), deny: without_queues(&publish.deny) }
}
