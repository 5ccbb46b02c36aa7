//! Refuses a mirror or source whose messages would come back to the stream through other sites, and go round for ever.
//!
//! No meta group knows the streams of two sites, so the reader follows the origins' configurations when it subscribes. Streams
//! may source each other as long as no subject passes all filters on the way. Subjects that are rewritten are not followed,
//! as within a cluster.

use levee_meta::remote_request::{RemoteAccount, request_at};
use levee_meta::server::Server;
use levee_protocol::api::endpoints::Endpoint;
use levee_protocol::api::{ApiError, StreamConfig, StreamInfo, StreamSource};
use levee_protocol::ids::{AccountName, StreamName};
use levee_protocol::subject::Filter;

/// Streams that one check visits.
const VISITS_MAX: usize = 256;

/// A chain of origins, and filters that one subject can pass together.
#[derive(Clone, Debug)]
struct Path {
    /// Site and name, from the reader on.
    streams: Vec<(String, String)>,
    filters: Vec<Filter>,
}

/// Fails if `source`, an origin of the local stream `reader`, leads back to it.
pub(super) async fn check(
    server: &Server,
    account: &AccountName,
    reader: &str,
    source: &StreamSource,
) -> Result<(), ApiError> {
    let start = (server.nodes.domain().to_owned(), reader.to_owned());
    let mut paths = Path { streams: vec![start.clone()], filters: Vec::new() }.extended(source);
    for _ in 0..VISITS_MAX {
        let Some(path) = paths.pop() else { break };
        let Some((last, before)) = path.streams.split_last() else { continue };
        if *last == start {
            let names: Vec<_> = path.streams.iter().map(|(site, name)| format!("{name} in {site}")).collect();
            return Err(ApiError::mirror_loop(names.join(" copies ")));
        }
        if before.contains(last) {
            continue;
        }
        let Some(config) = config_of(server, account, last).await else { continue };
        if config.subject_transform.is_none() && !config.sealed {
            paths.extend(config.origins().flat_map(|source| path.extended(source)));
        }
    }
    Ok(())
}

/// `None` if the stream does not exist, or its site can not be reached from here.
async fn config_of(
    server: &Server,
    account: &AccountName,
    (site, name): &(String, String),
) -> Option<StreamConfig> {
    let stream = StreamName::parse(name).ok()?;
    if site == server.nodes.domain() {
        return server.nodes.meta().read(|meta| Some(meta.stream(account, &stream)?.config.clone()));
    }
    let body = serde_json::json!({});
    let info =
        request_at::<StreamInfo>(server, RemoteAccount { site, account }, Endpoint::StreamInfo, name, &body)
            .await;
    info.ok().map(|info| info.config)
}

impl Path {
    /// The paths that go on to `source`, an origin of the last stream: one for each of its filters that a subject can pass.
    fn extended(&self, source: &StreamSource) -> Vec<Self> {
        let own_site = self.streams.last().map(|(site, _)| site.as_str()).filter(|site| source.is_near(site));
        let Some(site) = own_site.or_else(|| source.site()) else { return Vec::new() };
        let kept = source.subject_transforms.iter().filter(|one| one.dest.is_empty() || one.dest == one.src);
        let plain = source.subject_transforms.is_empty().then_some(&source.filter_subject);
        let filters = kept.map(|one| &one.src).chain(plain);
        let filters = filters.map(|text| Filter::parse(text).unwrap_or_else(|_| Filter::everything()));
        // Filters that overlap in pairs have a subject in common.
        let passable = filters.filter(|filter| self.filters.iter().all(|other| other.collides(filter)));
        let extend = |filter| {
            let mut path = self.clone();
            path.streams.push((site.to_owned(), source.name.clone()));
            path.filters.push(filter);
            path
        };
        passable.map(extend).collect()
    }
}
