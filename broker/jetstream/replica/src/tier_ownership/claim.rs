//! Claims: the markers in the object store by which servers find out that another cluster refers to the same objects
//! (broker/design/tiering.md). No I/O.
//!
//! ```text
//! <first cluster uid>/claims/<epoch>_<server>_<store>_<token>_<sole or shared>_<cluster uid>
//! ```
//!
//! A server keeps replacing its claim by one with a new random token, which it first records in its own store. So a claim of
//! its store with a token that it does not know was written from a copy of that store.

use std::fmt;

use levee_protocol::ids::NodeId;
use serde::{Deserialize, Serialize};

/// The tokens that a server remembers besides those in the object store. A write that timed out may still arrive.
const RECENT_TOKENS: usize = 16;

/// A period of ownership. Each adoption begins one. Field names are persisted.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
pub struct OwnerEpoch {
    /// The number of adoptions so far.
    pub number: u64,
    /// Decides between two clusters that adopt at the same time.
    pub nonce: u64,
}

/// One server's marker.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Claim {
    /// The epoch that the server is in.
    pub epoch: OwnerEpoch,
    /// The server.
    pub node: NodeId,
    /// Identifies the server's store, and all copies of it.
    pub store: u64,
    /// Random, and new with each renewal.
    pub token: u64,
    /// Whether the server knows that another cluster refers to the same objects.
    pub is_shared: bool,
    /// The uid of the server's cluster.
    pub uid: String,
}

impl Claim {
    /// Reads the file name that `Display` writes.
    pub fn parse(name: &str) -> Option<Self> {
        let mut parts = name.splitn(7, '_');
        let mut number = || u64::from_str_radix(parts.next()?, 16).ok();
        let epoch = OwnerEpoch { number: number()?, nonce: number()? };
        let (node, store, token) = (NodeId(number()?), number()?, number()?);
        let (is_shared, uid) = (parts.next()? == "shared", parts.next()?.to_owned());
        let claim = Self { epoch, node, store, token, is_shared, uid };
        (claim.to_string() == name).then_some(claim)
    }
}

impl fmt::Display for Claim {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { epoch: OwnerEpoch { number, nonce }, node: NodeId(node), store, token, is_shared, uid } =
            self;
        let sharing = if *is_shared { "shared" } else { "sole" };
        write!(out, "{number:x}_{nonce:x}_{node:x}_{store:x}_{token:x}_{sharing}_{uid}")
    }
}

/// How a server knows that another cluster refers to the same objects. The names are persisted.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub enum Sharing {
    /// Its cluster uid has changed.
    #[error("this cluster was recovered from a lost quorum, and the lost servers refer to the same objects")]
    Recovered,
    /// The identity of its store directory has changed.
    #[error("this server's store directory is a copy, or was moved to another file system")]
    Relocated,
    /// A claim of its store has a token that it did not write.
    #[error(
        "another server has used the object store with a copy of this server's store, or with a later state of it"
    )]
    Copied,
    /// Another server's claim says so, or has another cluster uid.
    #[error("a recovered or copied cluster refers to the same objects")]
    Reported,
}

/// What a server keeps in its own store. Field names are persisted.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub struct Claimant {
    /// See [`Claim::store`].
    pub store: u64,
    /// The epoch that it last entered.
    pub epoch: OwnerEpoch,
    /// The cluster uid when the server entered the epoch.
    pub uid: String,
    /// The identity of the store directory at that time.
    pub directory_id: String,
    /// The tokens that it has used, the latest last.
    pub tokens: Vec<u64>,
    /// Kept until the next epoch.
    pub sharing: Option<Sharing>,
    /// Whether it has had tiered messages while its claim was in the object store.
    pub has_objects: bool,
}

/// What the claims mean for a server.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Verdict {
    /// No other cluster refers to the objects.
    Owner,
    /// Another cluster refers to them.
    Shared(Sharing),
    /// Another cluster has adopted them.
    Superseded,
    /// The object store has no claim, although the server has stored objects, or has written a claim since its start.
    WrongStore,
}

impl Claimant {
    /// Enters a later epoch, in which this cluster is the only owner.
    pub fn enter(&mut self, epoch: OwnerEpoch, uid: &str, directory_id: &str) {
        (self.epoch, self.uid, self.directory_id) = (epoch, uid.to_owned(), directory_id.to_owned());
        self.sharing = None;
    }

    /// Notes a recovery or a copy that the server can tell without the object store.
    pub fn check_identity(&mut self, uid: &str, directory_id: &str) {
        let recovered = (self.uid != uid).then_some(Sharing::Recovered);
        let relocated = (self.directory_id != directory_id).then_some(Sharing::Relocated);
        self.sharing = self.sharing.or(recovered).or(relocated);
    }

    /// Notes what the claims in the object store show.
    pub fn judge(&mut self, claims: &[Claim]) -> Verdict {
        if claims.is_empty() && self.has_objects {
            return Verdict::WrongStore;
        }
        if claims.iter().any(|claim| claim.epoch > self.epoch) {
            return Verdict::Superseded;
        }
        let current = || claims.iter().filter(|claim| claim.epoch == self.epoch);
        let copied = current().any(|claim| claim.store == self.store && !self.wrote(claim));
        let reported = current().any(|claim| claim.is_shared || claim.uid != self.uid);
        self.sharing = self
            .sharing
            .or_else(|| copied.then_some(Sharing::Copied))
            .or_else(|| reported.then_some(Sharing::Reported));
        self.sharing.map_or(Verdict::Owner, Verdict::Shared)
    }

    /// Whether this server wrote the claim, and not a copy of its store.
    pub fn wrote(&self, claim: &Claim) -> bool {
        claim.store == self.store && self.tokens.contains(&claim.token)
    }

    /// The claim that should be in the object store. `None` before the first token.
    pub fn claim(&self, node: NodeId) -> Option<Claim> {
        let (token, is_shared) = (*self.tokens.last()?, self.sharing.is_some());
        Some(Claim { epoch: self.epoch, node, store: self.store, token, is_shared, uid: self.uid.clone() })
    }

    /// Takes a new token, and forgets the old ones that are not among `claims`.
    pub fn rotate(&mut self, token: u64, claims: &[Claim]) {
        let recent = self.tokens.split_off(self.tokens.len().saturating_sub(RECENT_TOKENS));
        self.tokens.retain(|token| claims.iter().any(|claim| claim.token == *token));
        self.tokens.extend(recent.into_iter().chain([token]));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: NodeId = NodeId(7);

    fn claimant() -> Claimant {
        let mut claimant = Claimant { store: 1, tokens: vec![10], ..Claimant::default() };
        claimant.enter(OwnerEpoch::default(), "c", "disk");
        claimant
    }

    fn renew(claimant: &mut Claimant, token: u64) -> Claim {
        claimant.rotate(token, &[]);
        claimant.claim(NODE).unwrap()
    }

    #[test]
    fn the_name_of_a_claim_is_a_stored_format() {
        let name = "2_ab_7_1_a_shared_c-r1-00ff";
        let (epoch, uid) = (OwnerEpoch { number: 2, nonce: 0xab }, "c-r1-00ff".to_owned());

        let claim = Claim { epoch, node: NODE, store: 1, token: 10, is_shared: true, uid };

        assert_eq!(Claim::parse(name), Some(claim));
        assert_eq!(Claim::parse("2_ab_7_1_a_other_c"), None);
    }

    #[test]
    fn an_exact_copy_is_noticed_by_the_one_that_renews_second_and_then_by_the_other() {
        let (mut original, mut copy) = (claimant(), claimant());

        let of_copy = renew(&mut copy, 11);
        assert_eq!(copy.judge(std::slice::from_ref(&of_copy)), Verdict::Owner);
        assert_eq!(original.judge(std::slice::from_ref(&of_copy)), Verdict::Shared(Sharing::Copied));
        let claims = [of_copy, renew(&mut original, 12)];

        assert_eq!(copy.judge(&claims), Verdict::Shared(Sharing::Copied));
        assert_eq!(Claimant { store: 2, ..claimant() }.judge(&claims), Verdict::Shared(Sharing::Reported));
        assert_eq!(original.judge(&claims[1..]), Verdict::Shared(Sharing::Copied));
    }

    #[test]
    fn an_adoption_ends_the_sharing_and_supersedes_the_other_cluster() {
        let (mut old, mut recovered) = (claimant(), claimant());
        recovered.check_identity("c-r1-0", "disk");
        assert_eq!(recovered.judge(&[]), Verdict::Shared(Sharing::Recovered));

        recovered.enter(OwnerEpoch { number: 1, nonce: 5 }, "c-r1-0", "disk");
        let claims = [renew(&mut old, 11), renew(&mut recovered, 12)];

        assert_eq!([recovered.judge(&claims), old.judge(&claims)], [Verdict::Owner, Verdict::Superseded]);
    }

    #[test]
    fn a_long_run_of_failed_writes_does_not_evict_the_token_in_the_store() {
        let mut claimant = claimant();
        let claims = [claimant.claim(NODE).unwrap()];

        (100..200).for_each(|token| claimant.rotate(token, &claims));

        assert_eq!((claimant.judge(&claims), claimant.tokens.len()), (Verdict::Owner, RECENT_TOKENS + 2));
    }
}
