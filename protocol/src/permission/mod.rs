//! Publish and subscribe permissions of a user.
//!
//! | file | contents |
//! |---|---|
//! | this one | [`Grant`], the configured form, and [`Permissions`], which evaluates it |
//! | `partitions` | rules on a stream also hold for its partitions |
//! | [`replies`] | reply subjects that a client may publish to because it received a request |
//!
//! Authorization happens at three points. A publish is checked once per subject, because the result cannot
//! change while the client's identity stays the same. A subscription is checked when it is created, against
//! its filter as a whole. If the filter is wider than a deny entry, each subject is checked again before
//! delivery ([`Permissions::needs_delivery_check`], [`Permissions::denies_delivery`]).
//!
//! The results match nats-server with one exception: a subscription that could receive more than is allowed
//! (`foo.>` where `foo.*` is allowed) is rejected here, but accepted by nats-server.

mod partitions;
mod replies;
#[cfg(test)]
mod tests;

use std::fmt;

use self::partitions::{holds_for_either, widened};
use crate::api::call::SUBJECT_START;
use crate::subject::{self, Filter, Trie};
use crate::time::Nanos;

pub use partitions::change_of_whole;
pub use replies::Replies;

/// The permissions configured for a user. The default allows everything.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Grant {
    /// Publish permissions.
    pub publish: PublishGrant,
    /// Subscribe permissions.
    pub subscribe: SubscribeGrant,
    /// Allows publishing to the reply subject of any received request. If set, all other publishes are denied
    /// unless `publish` allows them explicitly. Default: unset.
    pub responses: Option<Responses>,
}

/// Publish permissions.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct PublishGrant {
    /// The only subjects allowed. Empty allows everything, but see [`Grant::responses`].
    pub allow: Vec<Filter>,
    /// Denied subjects. Takes precedence over `allow`.
    pub deny: Vec<Filter>,
}

impl PublishGrant {
    /// Makes the deny entries that name a server's own JetStream domain hold, because the server checks its clients' requests
    /// without that domain. An entry with a wildcard in the domain's place is left to other domains.
    pub fn deny_without_domain(&mut self, domain: &str) {
        let plain: Vec<String> =
            self.deny.iter().flat_map(|rule| without_domain(rule.as_str(), domain)).collect();
        for filter in plain.iter().filter_map(|text| Filter::parse(text).ok()) {
            if !self.deny.contains(&filter) {
                self.deny.push(filter);
            }
        }
    }
}

/// The filters for the same requests and writes to buckets, if `filter` names the domain.
fn without_domain(filter: &str, domain: &str) -> Vec<String> {
    let rest = filter.strip_prefix("$JS.").and_then(|rest| rest.strip_prefix(domain));
    match rest.and_then(|rest| if rest == ".>" { Some(">") } else { rest.strip_prefix(".API.") }) {
        None => Vec::new(),
        Some(">") => [SUBJECT_START, "$KV.", "$OBJ."].map(|start| format!("{start}>")).into(),
        Some(write) if write.starts_with("$KV.") || write.starts_with("$OBJ.") => vec![write.to_owned()],
        Some(call) => vec![format!("{SUBJECT_START}{call}")],
    }
}

/// Subscribe permissions.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct SubscribeGrant {
    /// The only subjects allowed. Empty allows everything.
    pub allow: Vec<GroupFilter>,
    /// Denied subjects. Takes precedence over `allow`.
    pub deny: Vec<GroupFilter>,
}

/// A subject filter, optionally restricted to queue groups: `foo`, `foo workers`, `foo workers.*`.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct GroupFilter {
    /// The subjects.
    pub filter: Filter,
    /// The queue groups that the entry is restricted to, if any.
    pub queue: Option<Filter>,
}

/// Limits on responses to one request.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Responses {
    /// Maximum messages per reply subject; negative means unlimited. nats-server's default: 1.
    pub max: i64,
    /// Time allowed after the request; negative means forever. nats-server's default: 2 min.
    pub expires: Nanos,
}

impl Default for Responses {
    fn default() -> Self {
        Self { max: 1, expires: Nanos::from_secs(120) }
    }
}

impl GroupFilter {
    /// Whether the entry's queue filter matches `group`. False if there is no queue filter or no group.
    fn matches_queue(&self, group: &[u8]) -> bool {
        let queue = self.queue.as_ref().filter(|_| !group.is_empty());
        queue.is_some_and(|queue| subject::is_subset(group, queue.as_bytes()))
    }
}

impl fmt::Display for GroupFilter {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.queue {
            None => write!(out, "{}", self.filter),
            Some(queue) => write!(out, "{} {queue}", self.filter),
        }
    }
}

/// A [`Grant`] compiled for fast lookups.
#[derive(Debug)]
pub struct Permissions {
    grant: Grant,
    publish_allow: Option<Trie<()>>,
    publish_deny: Trie<()>,
    subscribe_allow: Option<Trie<GroupFilter>>,
    subscribe_deny: Trie<GroupFilter>,
}

impl PartialEq for Permissions {
    fn eq(&self, other: &Self) -> bool {
        // All other fields are derived from the grant.
        self.grant == other.grant
    }
}

impl Eq for Permissions {}

impl Permissions {
    /// Compiles a grant.
    #[must_use]
    pub fn new(grant: Grant) -> Self {
        let allows_some = !grant.publish.allow.is_empty() || grant.responses.is_some();
        Self {
            publish_allow: allows_some.then(|| filters(&grant.publish.allow)),
            publish_deny: filters(&grant.publish.deny),
            subscribe_allow: (!grant.subscribe.allow.is_empty())
                .then(|| group_filters(&grant.subscribe.allow)),
            subscribe_deny: group_filters(&grant.subscribe.deny),
            grant,
        }
    }

    /// The grant as configured.
    #[must_use]
    pub fn grant(&self) -> &Grant {
        &self.grant
    }

    /// Whether a message may be published on `subject`, which is taken literally.
    #[must_use]
    pub fn may_publish(&self, subject: &[u8]) -> bool {
        self.publish_allow.as_ref().is_none_or(|allow| has_rule(allow, subject))
            && !self.denies_publish(subject)
    }

    /// Whether the deny list has a rule for `subject`, which is taken literally.
    #[must_use]
    pub fn denies_publish(&self, subject: &[u8]) -> bool {
        has_rule(&self.publish_deny, subject)
    }

    /// Whether one allow rule covers all subjects that `filter` matches, and no deny rule matches any of them.
    #[must_use]
    pub fn may_publish_all(&self, filter: &[u8]) -> bool {
        let rules = &self.grant.publish;
        let covers = |rule: &Filter| subject::is_subset(filter, rule.as_bytes());
        (self.publish_allow.is_none() || rules.allow.iter().any(covers))
            && !rules.deny.iter().any(|rule| subject::collides(filter, rule.as_bytes()))
    }

    /// Whether a subscription to `filter` is allowed in queue group `queue` (empty for a plain subscription).
    ///
    /// If any allow entry for the filter names queue groups, only those groups may be joined. A plain
    /// subscription needs an entry without a group. A filter that is wider than a deny entry may pass; see
    /// [`Self::needs_delivery_check`].
    #[must_use]
    pub fn may_subscribe(&self, filter: &[u8], queue: &[u8]) -> bool {
        let allows = |allow: &Trie<GroupFilter>, filter: &[u8]| {
            let (mut plain, mut grouped, mut named) = (false, false, false);
            allow.for_each_match(filter, |entry| {
                // The trie treats the filter as a subject, so `*` matches `>` like any other token.
                if !subject::is_subset(filter, entry.filter.as_bytes()) {
                    return;
                }
                plain |= entry.queue.is_none();
                grouped |= entry.queue.is_some();
                named |= entry.matches_queue(queue);
            });
            if grouped && !queue.is_empty() { named } else { plain }
        };
        let allowed = self
            .subscribe_allow
            .as_ref()
            .is_none_or(|allow| holds_for_either(filter, |filter| allows(allow, filter)));
        allowed && !self.denies_delivery(filter, queue)
    }

    /// Whether an allowed subscription could receive denied subjects, so that each delivery must be checked.
    #[must_use]
    pub fn needs_delivery_check(&self, filter: &[u8], queue: &[u8]) -> bool {
        let collides = |filter: &[u8]| self.subscribe_deny.has_collision(filter, |_| true);
        (!queue.is_empty() || subject::has_wildcard(filter))
            && (collides(filter) || widened(filter).is_some_and(|filter| collides(filter.as_bytes())))
    }

    /// Whether a message on `subject` is withheld from a subscription in `queue` (empty for a plain
    /// subscription).
    #[must_use]
    pub fn denies_delivery(&self, subject: &[u8], queue: &[u8]) -> bool {
        let applies = |entry: &GroupFilter| entry.queue.is_none() || entry.matches_queue(queue);
        !self.subscribe_deny.is_empty()
            && holds_for_either(subject, |subject| self.subscribe_deny.find_match(subject, applies).is_some())
    }
}

fn has_rule(rules: &Trie<()>, subject: &[u8]) -> bool {
    !rules.is_empty() && holds_for_either(subject, |subject| rules.has_match(subject))
}

fn filters(list: &[Filter]) -> Trie<()> {
    let mut trie = Trie::new();
    for filter in list {
        trie.insert(filter.as_bytes(), ());
    }
    trie
}

fn group_filters(list: &[GroupFilter]) -> Trie<GroupFilter> {
    let mut trie = Trie::new();
    for entry in list {
        trie.insert(entry.filter.as_bytes(), entry.clone());
    }
    trie
}
