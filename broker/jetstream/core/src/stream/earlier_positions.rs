//! Where a source was before it went back in its origin, or started over in another stream of that name. Feature level 5.
//!
//! The messages that it had read can return, from a backup or from a standby that stopped. The source then
//! [continues](crate::mirror::OriginLineage::already_copied) after them. The positions are stored and sent like those of
//! further sources, under keys that no source has.

use levee_protocol::command::OriginClaim;
use levee_protocol::feature_level::FeatureLevel;

use super::StreamMachine;
use super::mirror::{Origin, Sources};
use crate::mirror::terms;
use crate::old_rules::Rules;

/// How many a source keeps. It repeats the messages of a history that it has left before those.
const EARLIER_MAX: usize = 8;

/// The keys of a source's earlier positions, the latest first. No stream's name begins with a space. Backups have these keys,
/// and a restore writes the last.
fn keys(source: &str) -> impl Iterator<Item = String> {
    (0..EARLIER_MAX).map(move |age| format!(" {age} {source}"))
}

/// The key of the source that a present or an earlier position belongs to.
pub(super) fn source_of(key: &str) -> &str {
    key.strip_prefix(' ').and_then(|rest| rest.split_once(' ')).map_or(key, |(_, source)| source)
}

/// Whether a key is that of an earlier position of one of the sources, or of its recorded terms.
pub(super) fn is_earlier_position(key: &str, level: FeatureLevel, is_source: impl Fn(&str) -> bool) -> bool {
    let source = source_of(key);
    level.keeps_earlier_positions()
        && is_source(source)
        && keys(source).chain(terms::keys(source)).any(|earlier| earlier == key)
}

impl Sources {
    /// The earlier positions of a source, the latest first.
    pub(super) fn earlier(&self, source: &str) -> Vec<Origin> {
        keys(source).filter_map(|key| self.get(&key).cloned()).collect()
    }

    /// Makes these the latest of a source's earlier positions.
    pub(super) fn add_earlier(&mut self, source: &str, mut positions: Vec<Origin>) {
        positions.extend(self.earlier(source));
        for (key, position) in keys(source).zip(positions) {
            self.put(key, position);
        }
    }

    /// A source's key, and those under which it has earlier positions or recorded terms.
    pub(super) fn position_keys(&self, source: String) -> Vec<String> {
        let mut known: Vec<String> =
            keys(&source).chain(terms::keys(&source)).filter(|key| self.get(key).is_some()).collect();
        known.insert(0, source);
        known
    }
}

impl StreamMachine {
    /// The earlier positions of a source, the latest first.
    pub(crate) fn earlier_positions(&self, source: &str) -> Vec<Origin> {
        self.sources.earlier(source)
    }

    /// Keeps the position that a claim is about to give up.
    pub(super) fn keep_position(&mut self, claim: &OriginClaim) {
        let is_given_up = |has: &&Origin| self.level.keeps_earlier_positions() && claim.after < has.seq;
        let Some(left) = self.sources.get(&claim.source).filter(is_given_up).cloned() else { return };
        self.sources.add_earlier(&claim.source, vec![left]);
    }
}
