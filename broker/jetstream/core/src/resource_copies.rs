//! Copies of another site's resources: which stream a resource fails over with, and the changes that bring the copies up to
//! date. See broker/design/failover.md.
//!
//! A resource here is replaced or deleted only if that loses nothing: it is a copy, it equals the other site's, or the other
//! site has copied this revision before. Any other is a conflict, and stays.

use std::collections::{BTreeMap, BTreeSet};

use levee_protocol::api::site::resources::{ResourceState, ResourceStatus};
use levee_protocol::command::meta::ResourceChange;
use levee_protocol::ids::AccountName;
use serde::{Deserialize, Serialize};

use crate::meta::{MetaMachine, Resource};

/// The collection of [`Receipt`]s, by stream. Stored from feature level 3 on, like [`COPY_PREFIX`].
pub const RECEIPTS: &str = "receipts";
/// The document of a copy starts with this instead of its opening brace. A change through the event gateway drops the member.
const COPY_PREFIX: &str = r#"{"copy":true,"#;
pub(crate) const BUSES: &str = "buses";
const HOOKS: &str = "hooks";

/// The resources of an account in one site.
#[derive(Clone, Copy)]
pub struct SiteResources<'a> {
    /// The site.
    pub site: &'a str,
    /// The uid of its cluster, in whose meta log the revisions are indexes.
    pub cluster: &'a str,
    /// The resources, in any order.
    pub resources: &'a [Resource],
}

/// What a stream here is to the other site.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum LocalStream {
    /// A standby of that site.
    Standby,
    /// Any other stream.
    Other,
}

/// How to bring the copies up to date.
#[derive(Debug, Default)]
pub struct Plan {
    /// In the order in which they must be applied. After a failure, the later steps of its stream must be left out.
    pub steps: Vec<Step>,
    /// The deletions of receipts whose streams are gone.
    pub obsolete: Vec<ResourceChange>,
    /// The state before the steps, in the order of the paths.
    pub statuses: Vec<ResourceStatus>,
    /// The streams whose resources have been copied from this very cluster before.
    pub known_streams: BTreeSet<String>,
}

/// One change of a [`Plan`].
#[derive(Debug)]
pub struct Step {
    /// The standby that it is for.
    pub stream: String,
    /// The change.
    pub change: ResourceChange,
}

/// Records that a stream's resources were copied from a cluster up to a revision. When the roles are reversed, that cluster
/// learns from it which of its resources the promoted site has had. The field names are stored.
#[derive(Debug, Eq, PartialEq, Deserialize, Serialize)]
struct Receipt {
    cluster: String,
    through: u64,
}

/// One site's resources by path, each with its stream.
struct Index<'a> {
    resources: BTreeMap<&'a [String], (&'a Resource, String)>,
    /// By stream, with their revisions.
    receipts: BTreeMap<&'a str, (Receipt, u64)>,
}

struct Planner<'a> {
    account: &'a AccountName,
    here: SiteResources<'a>,
    there: SiteResources<'a>,
    local: Index<'a>,
    remote: Index<'a>,
    streams: &'a BTreeMap<String, LocalStream>,
}

/// What becomes of one path.
enum Verdict {
    Current,
    Copy,
    Delete,
    Conflict(String),
    Unprotected,
}

impl Resource {
    /// Whether it was copied from another site, and has not been changed here since.
    #[must_use]
    pub fn is_copy(&self) -> bool {
        self.body.starts_with(COPY_PREFIX)
    }

    /// Its document as the event gateway wrote it, without the opening brace.
    pub(crate) fn members(&self) -> &str {
        self.body.strip_prefix(COPY_PREFIX).or_else(|| self.body.strip_prefix('{')).unwrap_or_default()
    }
}

impl MetaMachine {
    /// The streams that a resource belongs to before and after a change.
    #[must_use]
    pub fn streams_of_change(&self, change: &ResourceChange) -> BTreeSet<String> {
        let body = |path: &[String]| Some(self.resource(&change.account, path)?.body.as_str());
        let of_bus = |bus: &str| stream_of_bus(bus, body(&[BUSES.to_owned(), bus.to_owned()]));
        let bodies = [body(&change.path), change.body.as_deref()];
        bodies.into_iter().flatten().filter_map(|body| stream_of(&change.path, body, of_bus)).collect()
    }

    /// Whether a bus keeps its events, its dead letters or its attempts under this name, whether or not the stream exists.
    #[must_use]
    pub fn is_stream_of_bus(&self, account: &AccountName, stream: &str) -> bool {
        let owner = ["DEAD_", "ATTEMPTS_"].into_iter().find_map(|prefix| stream.strip_prefix(prefix));
        self.resources_of(account).any(|resource| match &resource.path[..] {
            [kind, bus] if kind == BUSES => {
                owner == Some(bus.as_str()) || stream_of_bus(bus, Some(&resource.body)) == stream
            }
            _ => false,
        })
    }
}

/// Compares the resources of two sites. `streams` are all streams of the account here.
#[must_use]
pub fn plan(
    account: &AccountName,
    here: SiteResources<'_>,
    there: SiteResources<'_>,
    streams: &BTreeMap<String, LocalStream>,
) -> Plan {
    let (local, remote) = (Index::new(here.resources), Index::new(there.resources));
    Planner { account, here, there, local, remote, streams }.plan()
}

/// The resources here that belong to standbys, for when those of their origins are unknown.
#[must_use]
pub fn unverified(resources: &[Resource], streams: &BTreeMap<String, LocalStream>) -> Vec<ResourceStatus> {
    let all = Index::new(resources).resources.into_iter();
    all.filter(|(_, (_, stream))| streams.get(stream) == Some(&LocalStream::Standby))
        .map(|(path, (_, stream))| ResourceStatus {
            resource: path.join("/"),
            stream,
            state: ResourceState::Unverified,
            detail: String::new(),
        })
        .collect()
}

impl<'a> Planner<'a> {
    fn plan(&self) -> Plan {
        let paths: BTreeSet<&[String]> =
            self.local.resources.keys().chain(self.remote.resources.keys()).copied().collect();
        let mut verdicts: BTreeMap<&[String], (&str, Verdict)> =
            paths.into_iter().filter_map(|path| Some((path, self.judge(path)?))).collect();
        self.spread_conflicts(&mut verdicts);

        let mut plan = Plan::default();
        // Children are deleted before their bus, and copied after it.
        let deletions = verdicts.iter().rev().filter(|(_, (_, verdict))| matches!(verdict, Verdict::Delete));
        let copies = verdicts.iter().filter(|(_, (_, verdict))| matches!(verdict, Verdict::Copy));
        for (path, (stream, verdict)) in deletions.chain(copies) {
            let original = self.remote.resources.get(path).filter(|_| matches!(verdict, Verdict::Copy));
            let body = original.map(|(original, _)| format!("{COPY_PREFIX}{}", original.members()));
            let revision = self.local.resources.get(path).map_or(0, |(local, _)| local.revision);
            let change = self.change(path.to_vec(), revision, body);
            plan.steps.push(Step { stream: (*stream).to_owned(), change });
        }
        plan.steps.extend(self.receipts(&verdicts));
        for (stream, (receipt, revision)) in &self.local.receipts {
            if !self.streams.contains_key(*stream) {
                plan.obsolete.push(self.change(receipt_path(stream), *revision, None));
            } else if receipt.cluster == self.there.cluster {
                plan.known_streams.insert((*stream).to_owned());
            }
        }
        plan.statuses = verdicts
            .into_iter()
            .map(|(path, (stream, verdict))| self.status(path, stream, verdict))
            .collect();
        plan
    }

    /// `None` if the resource is not one that this site would take over from the other.
    fn judge(&self, path: &[String]) -> Option<(&str, Verdict)> {
        let (local, remote) = (self.local.resources.get(path), self.remote.resources.get(path));
        let is_standby = |stream: &str| self.streams.get(stream) == Some(&LocalStream::Standby);
        let site = self.there.site;
        let diverged = || {
            Verdict::Conflict(format!(
                "this site has a version that never reached {site}; apply it there to keep it, or delete it here"
            ))
        };
        match (local, remote) {
            (None, Some((_, stream))) if is_standby(stream) => Some((stream, Verdict::Copy)),
            (Some((local, own)), Some((remote, stream))) if is_standby(stream) => {
                let is_equal = local.members() == remote.members();
                let is_orphaned_copy = local.is_copy() && !self.streams.contains_key(own);
                // The stream of a hook changes with its bus, which may be copied in the same plan.
                let is_same_hook = is_equal && path[0] == HOOKS;
                let verdict = if !(is_standby(own) || is_orphaned_copy || is_same_hook) {
                    Verdict::Conflict(format!(
                        "this site has one of that name for its stream {own}; delete it here, or rename one of them"
                    ))
                } else if is_equal && local.is_copy() {
                    Verdict::Current
                } else if is_equal || self.is_replaceable(local, own) {
                    Verdict::Copy
                } else {
                    diverged()
                };
                Some((stream, verdict))
            }
            (Some((local, own)), _) if is_standby(own) => {
                Some((own, if self.is_replaceable(local, own) { Verdict::Delete } else { diverged() }))
            }
            (_, Some((_, stream))) if !self.is_origin_here(stream) => Some((stream, Verdict::Unprotected)),
            _ => None,
        }
    }

    fn is_replaceable(&self, local: &Resource, stream: &str) -> bool {
        let receipt = self.remote.receipt(stream, self.here.cluster);
        local.is_copy() || receipt.is_some_and(|receipt| local.revision <= receipt.through)
    }

    /// Whether the two sites have shared a stream's resources, and the stream is no standby here now.
    fn is_origin_here(&self, stream: &str) -> bool {
        let receipt = self.remote.receipt(stream, self.here.cluster);
        self.streams.contains_key(stream)
            && receipt.or_else(|| self.local.receipt(stream, self.there.cluster)).is_some()
    }

    /// Keeps a bus whose deletion would take a conflicting child along, and adds nothing to a different bus of the same name.
    fn spread_conflicts(&self, verdicts: &mut BTreeMap<&'a [String], (&str, Verdict)>) {
        let conflicts = verdicts.iter().filter(|(_, (_, verdict))| matches!(verdict, Verdict::Conflict(_)));
        let conflicts: BTreeSet<&[String]> = conflicts.map(|(path, _)| *path).collect();
        let parents: BTreeSet<&[String]> = conflicts.iter().filter_map(|path| path.get(..2)).collect();
        for (path, (stream, verdict)) in verdicts {
            let bus = self.remote.resources.get(path).and_then(|(remote, _)| bus_of(path, &remote.body));
            let bus = [BUSES.to_owned(), bus.unwrap_or_default()];
            let is_foreign = conflicts.contains(&bus[..])
                && self.local.resources.get(&bus[..]).is_some_and(|(_, own)| own != stream);
            match verdict {
                Verdict::Delete if parents.contains(path) => {
                    *verdict = Verdict::Conflict("one of its triggers or types is a conflict".to_owned());
                }
                Verdict::Copy | Verdict::Current if is_foreign => {
                    *verdict = Verdict::Conflict("its bus is a conflict".to_owned());
                }
                _ => {}
            }
        }
    }

    /// The receipts that are true once the other steps of their streams have been applied.
    fn receipts(&self, verdicts: &BTreeMap<&'a [String], (&str, Verdict)>) -> Vec<Step> {
        // For each stream, the highest revision that is copied and the lowest that is not.
        let mut bounds: BTreeMap<&str, (u64, u64)> = BTreeMap::new();
        for (path, (remote, stream)) in &self.remote.resources {
            if self.streams.get(stream) != Some(&LocalStream::Standby) {
                continue;
            }
            let (copied, left_out) = bounds.entry(stream).or_insert((0, u64::MAX));
            match verdicts.get(path) {
                Some((_, Verdict::Current | Verdict::Copy)) => *copied = remote.revision.max(*copied),
                _ => *left_out = remote.revision.min(*left_out),
            }
        }
        let step = |(stream, (copied, left_out)): (&str, (u64, u64))| {
            let through = copied.min(left_out.saturating_sub(1));
            let receipt = Receipt { cluster: self.there.cluster.to_owned(), through };
            let known = self.local.receipts.get(stream);
            known.is_none_or(|(known, _)| *known != receipt).then(|| {
                let body = serde_json::to_string(&receipt).expect("a receipt is plain JSON");
                let revision = known.map_or(0, |(_, revision)| *revision);
                Step {
                    stream: stream.to_owned(),
                    change: self.change(receipt_path(stream), revision, Some(body)),
                }
            })
        };
        bounds.into_iter().filter_map(step).collect()
    }

    fn change(&self, path: Vec<String>, revision: u64, body: Option<String>) -> ResourceChange {
        ResourceChange { account: self.account.clone(), path, revision, body }
    }

    fn status(&self, path: &[String], stream: &str, verdict: Verdict) -> ResourceStatus {
        let site = self.there.site;
        let (state, detail) = match verdict {
            Verdict::Current => (ResourceState::Current, String::new()),
            Verdict::Copy => (ResourceState::Behind, format!("its version in {site} has not been copied")),
            Verdict::Delete => (ResourceState::Behind, format!("its deletion in {site} has not been copied")),
            Verdict::Conflict(detail) => (ResourceState::Conflict, detail),
            Verdict::Unprotected => (ResourceState::Unprotected, "its stream has no standby here".to_owned()),
        };
        ResourceStatus { resource: path.join("/"), stream: stream.to_owned(), state, detail }
    }
}

impl<'a> Index<'a> {
    fn new(all: &'a [Resource]) -> Self {
        let (mut buses, mut receipts) = (BTreeMap::new(), BTreeMap::new());
        for Resource { path, body, revision, .. } in all {
            match &path[..] {
                [kind, bus] if kind == BUSES => {
                    drop(buses.insert(bus.as_str(), stream_of_bus(bus, Some(body))))
                }
                [kind, stream] if kind == RECEIPTS => {
                    // One that does not parse vouches for nothing.
                    let unreadable = |_| Receipt { cluster: String::new(), through: 0 };
                    let receipt = serde_json::from_str(body).unwrap_or_else(unreadable);
                    receipts.insert(stream.as_str(), (receipt, *revision));
                }
                _ => {}
            }
        }
        let of_bus = |bus: &str| buses.get(bus).cloned().unwrap_or_else(|| stream_of_bus(bus, None));
        let entry =
            |one: &'a Resource| Some((&one.path[..], (one, stream_of(&one.path, &one.body, of_bus)?)));
        Self { resources: all.iter().filter_map(entry).collect(), receipts }
    }

    fn receipt(&self, stream: &str, cluster: &str) -> Option<&Receipt> {
        self.receipts.get(stream).map(|(receipt, _)| receipt).filter(|receipt| receipt.cluster == cluster)
    }
}

/// The members of the event gateway's documents that tie a resource to a stream.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Spec {
    stream: Option<String>,
    bus: Option<String>,
}

impl Spec {
    fn of(body: &str) -> Self {
        #[derive(Deserialize)]
        struct Document {
            spec: Spec,
        }
        serde_json::from_str(body).map(|document: Document| document.spec).unwrap_or_default()
    }
}

/// The stream that a resource fails over with: that of its bus. `None` if it is not a resource of the event gateway.
fn stream_of(path: &[String], body: &str, of_bus: impl Fn(&str) -> String) -> Option<String> {
    match path {
        [kind, bus] if kind == BUSES => Some(stream_of_bus(bus, Some(body))),
        _ => Some(of_bus(&bus_of(path, body)?)),
    }
}

fn bus_of(path: &[String], body: &str) -> Option<String> {
    match path {
        [kind, bus] | [kind, bus, _, _] if kind == BUSES => Some(bus.clone()),
        [kind, _] if kind == HOOKS => Spec::of(body).bus,
        _ => None,
    }
}

/// A hook outlives its bus, and then belongs to the stream that such a bus would create.
pub(crate) fn stream_of_bus(bus: &str, body: Option<&str>) -> String {
    body.and_then(|body| Spec::of(body).stream).unwrap_or_else(|| format!("BUS_{bus}"))
}

fn receipt_path(stream: &str) -> Vec<String> {
    vec![RECEIPTS.to_owned(), stream.to_owned()]
}

#[cfg(test)]
mod tests;
