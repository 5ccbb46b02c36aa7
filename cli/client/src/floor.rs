//! The refusal of a cluster that is too old for this version's commands.

use levee_protocol::api::site::SiteStatus;
use levee_protocol::feature_level::FeatureLevel;

/// A cluster is below [`FeatureLevel::FLOOR`], so it would ignore parts of requests, or leave out parts of responses.
#[derive(Debug, thiserror::Error)]
#[error(
    "{} is at {}, and this version needs {} or more: upgrade it to 0.8.0 and run `levee upgrade finalize`, or stop its \
     servers and start them on this version",
    if .site.is_empty() { "the cluster".to_owned() } else { format!("site '{}'", .site) },
    .level.map_or_else(|| "an old feature level".to_owned(), |level| format!("feature level {level}")),
    FeatureLevel::FLOOR
)]
pub struct BelowFloor {
    /// Its JetStream domain, or empty.
    pub site: String,
    /// `None` if it has not told its level.
    pub level: Option<FeatureLevel>,
}

/// Fails if the cluster with this status is too old.
pub fn require_floor(status: &SiteStatus) -> Result<(), BelowFloor> {
    if status.feature_level >= Some(FeatureLevel::FLOOR) {
        return Ok(());
    }
    Err(BelowFloor { site: status.site.clone(), level: status.feature_level })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refusal(site: &str, feature_level: Option<FeatureLevel>) -> Option<String> {
        let status = SiteStatus { site: site.to_owned(), feature_level, ..SiteStatus::default() };
        require_floor(&status).err().map(|error| error.to_string())
    }

    #[test]
    fn only_a_cluster_below_the_floor_is_refused_and_told_how_to_upgrade() {
        let (old, silent) = (refusal("east", Some(FeatureLevel(5))).unwrap(), refusal("", None).unwrap());

        assert!(old.starts_with("site 'east' is at feature level 5, and this version needs"), "{old}");
        assert!(old.contains("`levee upgrade finalize`"), "{old}");
        assert!(silent.starts_with("the cluster is at an old feature level"), "{silent}");
        assert_eq!(refusal("east", Some(FeatureLevel::FLOOR)), None);
        assert_eq!(refusal("east", Some(FeatureLevel::LATEST)), None);
    }
}
