//! How a stream's configuration changes with its role: from an origin's to its standby's, and back.

use crate::api::site::OriginLoss;
use crate::api::stream_check::{METADATA_BYTES_MAX, metadata_bytes};
use crate::api::{ApiError, ExternalStream, PersistMode, RetentionPolicy, StreamConfig, StreamSource};
use crate::subject;
use crate::time::Nanos;

/// Metadata of a mirror, `true` or `false`: whether it keeps everything that is needed to take over.
pub const STANDBY_KEY: &str = "levee.standby";
/// Metadata of an origin: the site whose standby must commit a message before it is acknowledged.
pub const SYNC_SITE_KEY: &str = "levee.sync_site";
/// Metadata of a stream that a rejoin set aside: the name that it had.
pub const DIVERGED_FROM_KEY: &str = "levee.diverged_from";
/// Metadata of a standby, which the server maintains: an [`OriginLoss`].
pub const ORIGIN_LOSS_KEY: &str = "levee.origin_loss";
/// Metadata of a restored or promoted stream, which the server maintains: the [`SYNC_SITE_KEY`] that a rejoin brings back.
pub const SUSPENDED_SYNC_SITE_KEY: &str = "levee.suspended_sync_site";
/// The site of a standby that a client fills through `IMPORT`. No link has this name.
pub const IMPORT_SITE: &str = "$IMPORT";

/// Metadata of a standby: its origin's subjects, separated by spaces. Every server thus knows them from meta.
const ORIGIN_SUBJECTS_KEY: &str = "_levee.origin.subjects";
/// Subjects beyond this size are left out of [`ORIGIN_SUBJECTS_KEY`], because metadata is limited.
const ORIGIN_SUBJECTS_BYTES_MAX: usize = 16 * 1024;
/// Metadata of a standby: it was an origin in zero-loss mode, and the stream that took over has not returned to that mode.
const LEFT_ZERO_LOSS_KEY: &str = "_levee.origin.left_zero_loss";
/// Refers to the servers of one site, so it is not carried to another.
const LEADER_TAGS_KEY: &str = "levee.leader_tags";

impl StreamSource {
    /// The site that `external.api` names, if it has the form `$JS.<site>.API`.
    #[must_use]
    pub fn site(&self) -> Option<&str> {
        let api = &self.external.as_ref()?.api;
        api.strip_prefix("$JS.")?.strip_suffix(".API").filter(|site| is_site_name(site))
    }
}

impl StreamConfig {
    /// The site of its origin, if this is a standby.
    #[must_use]
    pub fn standby_of(&self) -> Option<&str> {
        let site = self.mirror.as_ref()?.site()?;
        (self.metadata.get(STANDBY_KEY).and_then(|value| parse_flag(value))?).then_some(site)
    }

    /// What a standby has learned about the end of its origin.
    #[must_use]
    pub fn origin_loss(&self) -> Option<OriginLoss> {
        let value = self.metadata.get(ORIGIN_LOSS_KEY).filter(|_| self.standby_of().is_some())?;
        [OriginLoss::Deleted, OriginLoss::Recreated].into_iter().find(|loss| loss.as_str() == value)
    }

    /// Records that, or forgets it.
    pub fn set_origin_loss(&mut self, loss: Option<OriginLoss>) {
        self.metadata.remove(ORIGIN_LOSS_KEY);
        self.metadata.extend(loss.map(|loss| (ORIGIN_LOSS_KEY.to_owned(), loss.as_str().to_owned())));
    }

    /// Whether this standby was an origin in zero-loss mode, and its own origin has not returned to that mode.
    #[must_use]
    pub fn has_left_zero_loss(&self) -> bool {
        self.standby_of().is_some() && self.metadata.contains_key(LEFT_ZERO_LOSS_KEY)
    }

    /// Records that. Feature level 7.
    pub fn mark_left_zero_loss(&mut self) {
        self.metadata.insert(LEFT_ZERO_LOSS_KEY.to_owned(), "true".to_owned());
    }

    /// The subjects that a standby captures once it is promoted. None for other streams.
    pub fn standby_subjects(&self) -> impl Iterator<Item = &str> {
        let subjects = self.metadata.get(ORIGIN_SUBJECTS_KEY).filter(|_| self.standby_of().is_some());
        let subjects = subjects.into_iter().flat_map(|subjects| subjects.split(' '));
        subjects.filter(|subject| subject::is_valid_filter(subject.as_bytes()))
    }

    /// The site that must confirm each publish, in zero-loss mode.
    #[must_use]
    pub fn sync_site(&self) -> Option<&str> {
        self.metadata.get(SYNC_SITE_KEY).map(|site| site.trim()).filter(|site| !site.is_empty())
    }

    /// The site that is to confirm each publish again, after a restore or a promotion has ended zero-loss mode.
    #[must_use]
    pub fn suspended_sync_site(&self) -> Option<&str> {
        self.metadata.get(SUSPENDED_SYNC_SITE_KEY).map(String::as_str).filter(|_| self.mirror.is_none())
    }
}

fn parse_flag(value: &str) -> Option<bool> {
    value.trim().to_ascii_lowercase().parse().ok()
}

fn is_site_name(site: &str) -> bool {
    !site.contains('.') && subject::is_valid_literal(site.as_bytes())
}

/// Checks [`STANDBY_KEY`] and [`SYNC_SITE_KEY`] of a stream in the site `here`.
pub fn check_replication(config: &StreamConfig, here: &str) -> Result<(), ApiError> {
    let refuse = |why: String| Err(ApiError::stream_invalid_config(why));
    if let Some(site) = config.sync_site() {
        if !is_site_name(site) || site == here {
            return refuse(format!("{SYNC_SITE_KEY} must name another site, not {site:?}"));
        }
        if config.mirror.is_some() {
            return refuse(format!("{SYNC_SITE_KEY} belongs on the origin, not on a mirror"));
        }
    }
    let Some(value) = config.metadata.get(STANDBY_KEY) else { return Ok(()) };
    match parse_flag(value) {
        None => return refuse(format!("{STANDBY_KEY} must be \"true\" or \"false\", not {value:?}")),
        Some(false) => return Ok(()),
        Some(true) => {}
    }
    let Some(mirror) = config.mirror.as_ref().filter(|mirror| mirror.site().is_some_and(|site| site != here))
    else {
        return refuse(format!("{STANDBY_KEY} needs a mirror whose external API is $JS.<other site>.API"));
    };
    let whole = StreamSource {
        name: mirror.name.clone(),
        external: mirror.external.clone(),
        ..StreamSource::default()
    };
    if *mirror != whole || config.subject_transform.is_some() || config.sealed {
        return refuse(
            "a standby copies its whole origin: it can not be sealed, or have a filter, transform, start position or consumer"
                .to_owned(),
        );
    }
    Ok(())
}

/// Whether a stream of another site should get a standby in the site `here`; otherwise the reason.
pub fn may_protect(origin: &StreamConfig, here: &str) -> Result<(), &'static str> {
    if origin.standby_of().is_some() {
        return Err("it is a standby itself");
    }
    if origin.mirror.as_ref().is_some_and(|mirror| mirror.site() == Some(here)) {
        return Err("it mirrors a stream of this site");
    }
    if origin.metadata.contains_key(DIVERGED_FROM_KEY) {
        return Err("it holds diverged messages");
    }
    Ok(())
}

/// The configuration of a standby for `origin` in `site`: the origin's, without what only an origin can do.
#[must_use]
pub fn standby_config(origin: &StreamConfig, site: &str, replicas: i32) -> StreamConfig {
    let external = ExternalStream { api: format!("$JS.{site}.API"), deliver: String::new() };
    let mirror =
        StreamSource { name: origin.name.clone(), external: Some(external), ..StreamSource::default() };
    let mut config = StreamConfig {
        mirror: Some(mirror),
        num_replicas: replicas,
        placement: None,
        persist_mode: PersistMode::Default,
        ..without_ingress(origin)
    };
    config.metadata.remove(LEADER_TAGS_KEY);
    config.metadata.insert(STANDBY_KEY.to_owned(), "true".to_owned());
    config.set_origin_loss(None);
    config.metadata.remove(LEFT_ZERO_LOSS_KEY);
    config.metadata.remove(ORIGIN_SUBJECTS_KEY);
    let room = METADATA_BYTES_MAX.saturating_sub(metadata_bytes(&config.metadata)) / 2;
    let subjects = listed(&origin.subjects, room.min(ORIGIN_SUBJECTS_BYTES_MAX));
    if site != IMPORT_SITE && !subjects.is_empty() {
        config.metadata.insert(ORIGIN_SUBJECTS_KEY.to_owned(), subjects);
    }
    config.store_metadata();
    config
}

/// As many of the subjects as fit, separated by spaces.
fn listed(subjects: &[String], bytes_max: usize) -> String {
    let mut bytes = 0;
    let fitting = subjects.iter().take_while(|subject| {
        bytes += subject.len() + 1;
        bytes <= bytes_max
    });
    fitting.map(String::as_str).collect::<Vec<_>>().join(" ")
}

/// The configuration of a standby of `origin` in `site` that keeps what `local` says about its place in this site.
#[must_use]
pub fn refreshed_config(local: &StreamConfig, origin: &StreamConfig, site: &str) -> StreamConfig {
    let mut config = localized(standby_config(origin, site, local.num_replicas), local);
    config.set_origin_loss(local.origin_loss());
    // No stream names its own site, so such an `origin` is what the standby itself was before its rejoin.
    if local.has_left_zero_loss() && origin.sync_site().is_none_or(|sync_site| sync_site == site) {
        config.mark_left_zero_loss();
    }
    config
}

/// The configuration with which `standby` takes over from `origin`. `sync_site` continues zero-loss mode.
#[must_use]
pub fn promoted_config(
    standby: &StreamConfig,
    origin: &StreamConfig,
    sync_site: Option<&str>,
) -> StreamConfig {
    let mut config = origin.clone();
    config.metadata.remove(STANDBY_KEY);
    config.metadata.remove(SYNC_SITE_KEY);
    config.metadata.extend(sync_site.map(|site| (SYNC_SITE_KEY.to_owned(), site.to_owned())));
    localized(config, standby)
}

/// The name under which a stream is set aside in this epoch.
#[must_use]
pub fn diverged_name(stream: &str, epoch: u64) -> String {
    format!("{stream}_DIVERGED_{epoch}")
}

/// The configuration under which a stream is set aside as `name`: nothing is added to it, and no limit removes anything.
#[must_use]
pub fn diverged_config(former: &StreamConfig, name: &str) -> StreamConfig {
    let mut config = StreamConfig {
        name: name.to_owned(),
        description: format!("Messages of {} that never reached the site that took over", former.name),
        retention: RetentionPolicy::Limits,
        max_msgs: -1,
        max_bytes: -1,
        max_age: Nanos::ZERO,
        max_msgs_per_subject: -1,
        discard_new_per_subject: false,
        deny_delete: false,
        deny_purge: false,
        metadata: [(DIVERGED_FROM_KEY.to_owned(), former.name.clone())].into(),
        ..without_ingress(former)
    };
    config.store_metadata();
    config
}

/// `config` without any way for messages to come in or be republished.
fn without_ingress(config: &StreamConfig) -> StreamConfig {
    let mut config = StreamConfig {
        subjects: Vec::new(),
        mirror: None,
        mirror_direct: false,
        sources: Vec::new(),
        first_seq: 0,
        subject_transform: None,
        republish: None,
        sealed: false,
        subject_delete_marker_ttl: Nanos::ZERO,
        allow_msg_counter: false,
        allow_atomic: false,
        allow_msg_schedules: false,
        allow_batched: false,
        ..config.clone()
    };
    config.metadata.remove(SYNC_SITE_KEY);
    config
}

/// `config` with the name, storage and placement of `local`.
#[must_use]
pub fn localized(config: StreamConfig, local: &StreamConfig) -> StreamConfig {
    let mut config = StreamConfig {
        name: local.name.clone(),
        storage: local.storage,
        num_replicas: local.num_replicas,
        placement: local.placement.clone(),
        persist_mode: local.persist_mode,
        ..config
    };
    config.metadata.remove(LEADER_TAGS_KEY);
    let tags = local.metadata.get_key_value(LEADER_TAGS_KEY);
    config.metadata.extend(tags.map(|(key, tags)| (key.clone(), tags.clone())));
    config.store_metadata();
    config
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::{Adjust, Placement, ServerLimits, validate_create};

    fn origin() -> StreamConfig {
        let mut config = StreamConfig {
            name: "ORDERS".into(),
            subjects: vec!["orders.>".into()],
            retention: RetentionPolicy::WorkQueue,
            num_replicas: 3,
            allow_atomic: true,
            allow_msg_schedules: true,
            subject_delete_marker_ttl: Nanos::from_secs(5),
            placement: Some(Placement { tags: vec!["east-1".into()], ..Placement::default() }),
            metadata: [(SYNC_SITE_KEY.into(), "west".into()), (LEADER_TAGS_KEY.into(), "az:1".into())].into(),
            ..StreamConfig::default()
        };
        validate_create(&mut config, &ServerLimits::default(), Adjust::Silently).unwrap();
        config.store_metadata();
        config
    }

    #[test]
    fn a_standby_configuration_is_valid_and_stable() {
        let standby = standby_config(&origin(), "east", 1);
        let mut checked = standby.clone();

        validate_create(&mut checked, &ServerLimits::default(), Adjust::Refuse).unwrap();

        assert_eq!(checked, standby);
        assert_eq!(check_replication(&standby, "west"), Ok(()));
        assert_eq!((standby.standby_of(), standby.sync_site()), (Some("east"), None));
        assert_eq!(refreshed_config(&standby, &origin(), "east"), standby);
        assert_eq!(standby.standby_subjects().collect::<Vec<_>>(), ["orders.>"]);
    }

    #[test]
    fn promotion_restores_the_origins_configuration_in_the_standbys_place() {
        let standby = standby_config(&origin(), "east", 1);

        let promoted = promoted_config(&standby, &origin(), Some("east"));

        let mut expected = StreamConfig { num_replicas: 1, placement: None, ..origin() };
        expected.metadata.remove(LEADER_TAGS_KEY);
        expected.metadata.insert(SYNC_SITE_KEY.into(), "east".into());
        assert_eq!(promoted, expected);
    }

    #[test]
    fn misplaced_or_malformed_keys_are_refused() {
        let standby = standby_config(&origin(), "east", 1);
        let with = |config: &StreamConfig, key: &str, value: &str| {
            let mut config = config.clone();
            config.metadata.insert(key.into(), value.into());
            config
        };
        let mut filtered = standby.clone();
        filtered.mirror.as_mut().unwrap().filter_subject = "orders.eu".into();

        assert_eq!(with(&standby, STANDBY_KEY, " True ").standby_of(), Some("east"));
        assert_eq!(with(&standby, STANDBY_KEY, "false").standby_of(), None);
        for (config, here) in [
            (with(&standby, STANDBY_KEY, "yes"), "west"),
            (with(&standby, SYNC_SITE_KEY, "north"), "west"),
            (with(&origin(), STANDBY_KEY, "true"), "east"),
            (with(&origin(), SYNC_SITE_KEY, "a.b"), "east"),
            (origin(), "west"),
            (filtered, "west"),
            (standby, "east"),
        ] {
            assert!(check_replication(&config, here).is_err(), "{config:?}");
        }
    }
}
