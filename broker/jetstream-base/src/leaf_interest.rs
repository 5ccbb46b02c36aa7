//! The subjects of JetStream that are announced on leaf links: its API under the domain, and those of each stream.
//!
//! A hub with a link to every node of this cluster sends a stream's messages, acks, pulls and direct gets to the
//! stream's leader. They stay in order that way, and follow the interest in their reply subjects on the same link.

use std::collections::BTreeSet;
use std::sync::Arc;

use levee_protocol::api::{Endpoint, call};
use levee_protocol::ids::{AccountName, GroupId, NodeId};
use levee_router::Router;
use levee_router::leaf::Served;

use crate::directory::Directory;

/// Filters for the API without pulls and direct gets, which are announced for each stream. They are as short as that allows.
fn api_filters() -> BTreeSet<String> {
    let for_all = |endpoint: &&Endpoint| !matches!(endpoint, Endpoint::ConsumerNext | Endpoint::DirectGet);
    let filter = |endpoint: &Endpoint| match endpoint.words().split('.').collect::<Vec<_>>()[..] {
        [kind @ "CONSUMER", operation, ..] => format!("{kind}.{operation}.>"),
        [kind, _, ..] => format!("{kind}.>"),
        _ => endpoint.words().to_owned(),
    };
    Endpoint::ALL.iter().filter(for_all).map(filter).collect()
}

/// Announces the streams of a directory.
pub struct LeafInterest {
    router: Arc<Router>,
    node: NodeId,
    /// `$JS.<domain>.API.`, if there is a domain.
    domain_prefix: Option<String>,
}

impl LeafInterest {
    /// Follows the directory's changes. `domain` may be empty.
    pub fn follow(directory: &Directory, router: &Arc<Router>, node: NodeId, domain: &str) -> Arc<Self> {
        let domain_prefix = (!domain.is_empty()).then(|| format!("{}.", call::domain_prefix(domain)));
        let interest = Arc::new(Self { router: Arc::clone(router), node, domain_prefix });
        let observer = Arc::downgrade(&interest);
        directory.observe(Box::new(move |directory, account, group| {
            if let Some(interest) = observer.upgrade() {
                interest.announce_stream(directory, account, group);
            }
        }));
        interest
    }

    /// Announces everything of an account that has got its first link.
    pub fn announce(&self, directory: &Directory, account: &AccountName) {
        let api = api_filters().into_iter().flat_map(|request| self.api_subjects(&request));
        let api = api.map(|filter| Served { filter, is_preferred_here: true });
        self.router.leaves().serve(account, ("JetStream API", 0), || api.collect());
        for group in directory.groups_of(account) {
            self.announce_stream(directory, account, group);
        }
    }

    fn announce_stream(&self, directory: &Directory, account: &AccountName, group: GroupId) {
        self.router.leaves().serve(account, ("stream", group.0), || {
            let is_preferred_here = directory.leader(group) == Some(self.node);
            let filters = self.stream_subjects(directory, group).into_iter();
            filters.map(|filter| Served { filter, is_preferred_here }).collect()
        });
    }

    fn stream_subjects(&self, directory: &Directory, group: GroupId) -> Vec<String> {
        let Some(stream) = directory.subjects(group) else { return Vec::new() };
        let (name, mut filters) = (stream.name, stream.subjects);
        if let Some(prefix) = &self.domain_prefix {
            let of_stores =
                filters.iter().filter(|filter| filter.starts_with("$KV.") || filter.starts_with("$OBJ."));
            let in_domain: Vec<String> = of_stores.map(|filter| format!("{prefix}{filter}")).collect();
            filters.extend(in_domain);
        }
        filters.extend(["ACK", "FC", "SNAPSHOT.*"].map(|kind| format!("$JS.{kind}.{name}.>")));
        filters.extend(self.api_subjects(&format!("{}.{name}.*", Endpoint::ConsumerNext.words())));
        if stream.allows_direct {
            filters.extend(self.api_subjects(&format!("{}.{name}", Endpoint::DirectGet.words())));
            filters.extend(self.api_subjects(&format!("{}.{name}.>", Endpoint::DirectGet.words())));
        }
        filters
    }

    /// The subjects of a request. The one without a domain is announced only on links that share JetStream.
    fn api_subjects(&self, request: &str) -> Vec<String> {
        let prefixes = self.domain_prefix.as_deref().into_iter().chain([call::SUBJECT_START]);
        prefixes.map(|prefix| format!("{prefix}{request}")).collect()
    }
}
