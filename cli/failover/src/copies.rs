//! How two copies of a stream relate, by what their sites report.

use levee_protocol::api::site::{Replication, Role};

/// Whether two streams are copies of one stream, and not just of the same name.
#[must_use]
pub fn is_same_stream(one: &Replication, other: &Replication) -> bool {
    one.lineage
        .as_ref()
        .zip(other.lineage.as_ref())
        .is_some_and(|(one, other)| one.identity == other.identity)
}

/// Whether two streams are known to have only their name in common.
#[must_use]
pub fn is_other_stream(one: &Replication, other: &Replication) -> bool {
    one.lineage.is_some() && other.lineage.is_some() && !is_same_stream(one, other)
}

/// Whether clients would find other messages under one name, depending on the site. An ordinary mirror has its origin's, and
/// nothing is published to the streams that keep diverged messages.
pub(crate) fn is_name_clash(local: &Replication, remote: &Replication) -> bool {
    is_other_stream(local, remote)
        && local.role != Role::Mirror
        && remote.role == Role::Origin
        && !local.stream.contains("_DIVERGED_")
}

/// What to say of such a stream.
pub(crate) const NAME_CLASH: &str = "this site has a different stream of that name; save what you need of it and delete it, or \
    name only the other streams with --stream";

/// Whether `one` stays writable when it meets `other`, a copy of the same stream.
#[must_use]
pub(crate) fn outranks(one: &Replication, other: &Replication) -> bool {
    one.lineage.as_ref().zip(other.lineage.as_ref()).is_some_and(|(one, other)| one.outranks(other))
}

/// Whether the stream's origin has ever changed sites. A recovery or a restore raises the epoch too.
#[must_use]
pub fn has_moved(stream: &Replication) -> bool {
    stream.lineage.as_ref().is_some_and(|lineage| lineage.promoted_epoch() > 1)
}

/// Whether it is a standby whose origin is in `site`.
#[must_use]
pub fn is_standby_of(stream: &Replication, site: &str) -> bool {
    stream.role == Role::Standby && stream.site == site
}

/// Whether a standby follows its origin and has its history and its messages.
#[must_use]
pub fn has_reached(standby: &Replication, origin: &Replication) -> bool {
    let is_connected = standby.origins.first().is_some_and(|origin| origin.connected);
    is_connected
        && !standby.seeding
        && standby.lineage.as_ref().is_some_and(|followed| {
            origin.lineage.as_ref().is_none_or(|origin| followed.history().descends_from(&origin.history()))
        })
        && standby.promotion_seq.unwrap_or(standby.last_seq) >= origin.last_seq
}

/// Streams in the given states, for the tests of the plans.
#[cfg(test)]
pub(crate) fn stream(role: Role, site: &str, epoch: u64, identity: &str) -> Replication {
    use levee_protocol::feed::{Lineage, Promotion};

    let promotions = (2..=epoch).map(|epoch| Promotion { epoch, ..Promotion::default() }).collect();
    let lineage = Lineage { identity: identity.to_owned(), promotions, ..Lineage::default() };
    Replication {
        stream: "S".to_owned(),
        role,
        site: site.to_owned(),
        epoch,
        lineage: Some(lineage),
        ..Default::default()
    }
}
