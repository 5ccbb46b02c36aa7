//! How an account's resources reach another site. Their documents hold secrets, so the request is no API endpoint: its
//! subject is one that no client can send over a link, and the response goes straight into the channel, past the router and
//! the audit advisories.

use std::collections::BTreeSet;
use std::time::Duration;

use levee_broker_core::meta::Resource;
use levee_protocol::api::ApiError;
use levee_protocol::ids::AccountName;
use serde::{Deserialize, Serialize};

use super::{Request, call_leader};
use crate::nodes::Nodes;
use crate::remote_request;
use crate::server::Server;

/// Every subject that crosses a link for a client starts with `$JS.`, `$KV.` or `$OBJ.`.
pub const SUBJECT: &str = "$LEVEE.RESOURCES";
/// Longer than the other site waits for its meta leader, so that it can say why it sends no page.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(6);
/// The size at which a page is closed.
const PAGE_BYTES: usize = 1 << 20;
/// Enough for the 64 MiB of an account, and for changes meanwhile.
const PAGES_MAX: usize = 256;

/// Tells apart the states of an account's resources in one cluster: every change raises the highest revision or lowers the
/// count.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Deserialize, Serialize)]
pub(super) struct Version {
    count: usize,
    revision_max: u64,
}

impl Version {
    pub(super) fn of<'a>(resources: impl Iterator<Item = &'a Resource>) -> Self {
        resources.fold(Self::default(), |version, resource| Self {
            count: version.count + 1,
            revision_max: version.revision_max.max(resource.revision),
        })
    }
}

/// The field names of this, [`Version`] and [`Response`] are part of the protocol between sites.
#[derive(Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
enum Response {
    Page(Page),
    Failed(ApiError),
}

/// What has changed since the version in the request.
#[derive(Deserialize, Serialize)]
struct Page {
    cluster: String,
    /// The revisions of all resources. Absent if nothing has changed.
    revisions: Option<BTreeSet<u64>>,
    /// The oldest of the resources that are newer than that version.
    resources: Vec<Resource>,
}

/// Another site's resources, as of the last update. They are only kept in memory.
#[derive(Default)]
pub(super) struct Fetched {
    pub(super) cluster: String,
    pub(super) resources: Vec<Resource>,
}

impl Fetched {
    /// Fetches what has changed. Cancel safe: it always holds all resources up to some revision.
    pub(super) async fn update(
        &mut self,
        server: &Server,
        account: &AccountName,
        site: &str,
    ) -> Result<(), ApiError> {
        for _ in 0..PAGES_MAX {
            let page = request(server, account, site, Version::of(self.resources.iter())).await?;
            if std::mem::replace(&mut self.cluster, page.cluster) != self.cluster
                && !self.resources.is_empty()
            {
                // The revisions are those of another log.
                self.resources.clear();
                continue;
            }
            let Some(revisions) = page.revisions else { return Ok(()) };
            let has_progress = !page.resources.is_empty();
            self.resources.retain(|resource| revisions.contains(&resource.revision));
            self.resources.extend(page.resources);
            if self.resources.len() == revisions.len() {
                return Ok(());
            }
            if !has_progress {
                // The site has gone back in time.
                self.resources.clear();
            }
        }
        self.resources.clear();
        Err(ApiError::remote_request_failed(site, "its resources keep changing"))
    }
}

async fn request(
    server: &Server,
    account: &AccountName,
    site: &str,
    known: Version,
) -> Result<Page, ApiError> {
    let body = serde_json::to_vec(&known).expect("a version is plain JSON");
    let response =
        remote_request::request_as_server(server.links(), site, account, SUBJECT, &body, REQUEST_TIMEOUT);
    match serde_json::from_slice(&response.await?) {
        Ok(Response::Page(page)) => Ok(page),
        Ok(Response::Failed(error)) => Err(error),
        // The parser's message could quote a document.
        Err(_) => Err(ApiError::remote_request_failed(site, "its response is malformed")),
    }
}

/// Responds to a server of another site, which the link has authenticated and allowed the account.
pub async fn respond(nodes: &Nodes, account: &AccountName, request: &[u8]) -> Vec<u8> {
    let response = match serde_json::from_slice(request) {
        Err(_) => Response::Failed(ApiError::bad_request()),
        Ok(known) => page(nodes, account, known).await.map_or_else(Response::Failed, Response::Page),
    };
    serde_json::to_vec(&response).expect("a response is plain JSON")
}

/// Includes every change that found its stream writable before the call.
async fn page(nodes: &Nodes, account: &AccountName, known: Version) -> Result<Page, ApiError> {
    call_leader(nodes, Request::Settle { settle: account.clone() }).await?;
    let cluster = nodes.cluster_uid().ok_or_else(ApiError::not_available)?;
    let mut page = Page { cluster, revisions: None, resources: Vec::new() };
    nodes.meta().read(|meta| {
        if Version::of(meta.resources_of(account)) == known {
            return;
        }
        page.revisions = Some(meta.resources_of(account).map(|resource| resource.revision).collect());
        let mut newer: Vec<&Resource> =
            meta.resources_of(account).filter(|resource| resource.revision > known.revision_max).collect();
        newer.sort_by_key(|resource| resource.revision);
        let mut bytes = 0;
        for resource in newer {
            if bytes >= PAGE_BYTES {
                break;
            }
            bytes += resource.body.len();
            page.resources.push(resource.clone());
        }
    });
    Ok(page)
}
