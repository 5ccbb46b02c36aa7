//! The subjects of JetStream that are announced on leaf links and to other clusters: its API under the domain, and those of each stream.
//!
//! A hub with a link to every node of this cluster sends a stream's messages, acks, pulls and direct gets to the
//! stream's leader. They stay in order that way, and follow the interest in their reply subjects on the same link.

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};

use levee_meta::directory::Directory;
use levee_protocol::api::bucket::BucketKind;
use levee_protocol::api::call;
use levee_protocol::api::endpoints::Endpoint;
use levee_protocol::ids::{AccountName, GroupId, NodeId};
use levee_protocol::topic::PartitionName;
use levee_router::leaf::{Reach, Served};
use levee_router::{Router, buckets};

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
pub(crate) struct LeafInterest {
    router: Arc<Router>,
    node: NodeId,
    /// Unset without one, and on a server without JetStream until it has learned that of its cluster.
    domain: OnceLock<String>,
}

impl LeafInterest {
    /// Follows the directory's changes. `domain` may be empty.
    pub(crate) fn follow(
        directory: &Directory,
        router: &Arc<Router>,
        node: NodeId,
        domain: &str,
    ) -> Arc<Self> {
        let domain = if domain.is_empty() { OnceLock::new() } else { OnceLock::from(domain.to_owned()) };
        let interest = Arc::new(Self { router: Arc::clone(router), node, domain });
        let observer = Arc::downgrade(&interest);
        directory.observe(Box::new(move |directory, account, group| {
            if let Some(interest) = observer.upgrade() {
                interest.announce_stream(directory, account, group);
            }
        }));
        interest
    }

    /// The cluster's JetStream domain, if it is known to have one.
    pub(crate) fn domain(&self) -> Option<&str> {
        self.domain.get().map(String::as_str)
    }

    /// Sets the domain, unless it is empty or one is known.
    pub(crate) fn learn_domain(&self, directory: &Directory, domain: &str) {
        if !domain.is_empty() && self.domain.set(domain.to_owned()).is_ok() {
            self.router.invalidate_routes();
            self.router
                .leaves()
                .tracked_accounts()
                .iter()
                .for_each(|account| self.announce(directory, account));
        }
    }

    /// Announces everything of an account that has got its first link.
    pub(crate) fn announce(&self, directory: &Directory, account: &AccountName) {
        let api = api_filters().into_iter().flat_map(|request| self.api_subjects(&request, Reach::Leaves));
        let api = api.map(|(filter, reach)| Served { filter, is_preferred_here: true, reach });
        self.router.leaves().serve(account, ("JetStream API", 0), || api.collect());
        for group in directory.groups_of(account) {
            self.announce_stream(directory, account, group);
        }
    }

    fn announce_stream(&self, directory: &Directory, account: &AccountName, group: GroupId) {
        self.router.leaves().serve(account, ("stream", group.0), || {
            let is_preferred_here = directory.leader(group) == Some(self.node);
            let filters = self.stream_subjects(directory, group).into_iter();
            filters.map(|(filter, reach)| Served { filter, is_preferred_here, reach }).collect()
        });
    }

    fn stream_subjects(&self, directory: &Directory, group: GroupId) -> Vec<(String, Reach)> {
        let Some(stream) = directory.subjects(group) else { return Vec::new() };
        // Without a domain, other clusters reach only the stream that takes writes.
        let (name, reach) = (stream.name, if stream.is_passive { Reach::Leaves } else { Reach::OneCluster });
        let of_stores =
            stream.subjects.iter().filter(|filter| filter.starts_with("$KV.") || filter.starts_with("$OBJ."));
        let mut filters: Vec<_> = of_stores.filter_map(|filter| self.in_domain(filter)).collect();
        let whole = PartitionName::stream_of(&name);
        if !stream.is_passive && BucketKind::of_stream(whole, &stream.subjects).is_some() {
            filters.push((buckets::mark(whole), Reach::OneCluster));
        }
        filters.extend(stream.subjects.into_iter().map(|filter| (filter, reach)));
        filters.push((format!("$JS.ACK.{name}.>"), reach));
        filters.push((format!("$JS.SNAPSHOT.*.{name}.>"), Reach::OneCluster));
        // The subject names no cluster, and a consumer ignores a response to flow control that it has not requested.
        filters.push((format!("$JS.FC.{name}.>"), Reach::EveryCluster));
        filters.extend(self.api_subjects(&format!("{}.{name}.*", Endpoint::ConsumerNext.words()), reach));
        // Any server takes a pull for a whole partitioned stream, so each partition announces it.
        if let Some(whole) = directory.siblings(group) {
            filters.extend(
                self.api_subjects(&format!("{}.{}.*", Endpoint::ConsumerNext.words(), whole.stream), reach),
            );
        }
        if stream.allows_direct {
            filters
                .extend(self.api_subjects(&format!("{}.{name}", Endpoint::DirectGet.words()), Reach::Leaves));
            filters.extend(
                self.api_subjects(&format!("{}.{name}.>", Endpoint::DirectGet.words()), Reach::Leaves),
            );
        }
        // Only with the domain, or the mirror would also answer the clients that mean the origin itself.
        if let Some(origin) = directory.external_origin(group) {
            let get = format!("{}.{}", Endpoint::DirectGet.words(), origin.as_str());
            filters.extend([format!("{get}.>"), get].iter().filter_map(|request| self.in_domain(request)));
        }
        filters
    }

    /// The subjects of a request. The one without a domain has `reach`, and only leaf links that share JetStream carry it.
    fn api_subjects(&self, request: &str, reach: Reach) -> Vec<(String, Reach)> {
        self.in_domain(request)
            .into_iter()
            .chain([(format!("{}{request}", call::SUBJECT_START), reach)])
            .collect()
    }

    fn in_domain(&self, request: &str) -> Option<(String, Reach)> {
        Some((format!("{}.{request}", call::domain_prefix(self.domain()?)), Reach::OneCluster))
    }
}
