//! Which streams are meant to have a standby, by the rules of this site and the notices of others (broker/design/sites.md).

use levee_protocol::api::site::may_protect;
use levee_protocol::api::site::protection::{Exclusions, Notice, Policy, Protection};
use levee_protocol::api::site::records::{Stopped, UnreadableRecord};
use levee_protocol::command::meta::StreamAssignment;
use levee_protocol::ids::AccountName;

use super::MetaMachine;

/// The streams of `site` that get no standby here.
pub fn exclusions(
    meta: &MetaMachine,
    account: &AccountName,
    site: &str,
) -> Result<Exclusions, UnreadableRecord> {
    meta.site_record(account, site).map(Option::unwrap_or_default)
}

/// Whether the new streams of `site` get standbys here.
#[must_use]
pub fn has_rule(meta: &MetaMachine, account: &AccountName, site: &str) -> bool {
    meta.protect_rules().any(|(owner, rule)| owner == account && rule.from == site)
}

/// How an account is protected. It lists the records that do not parse instead of failing, because a promotion reads it too.
#[must_use]
pub fn of_account(meta: &MetaMachine, account: &AccountName) -> Protection {
    let excluded = meta.site_records_of::<Exclusions>(account);
    let notices = meta.site_records_of::<Notice>(account).filter_map(|(_, notice)| notice.ok());
    let mut protection = Protection {
        excluded: excluded.filter_map(|(site, all)| Some((site.to_owned(), all.ok()?))).collect(),
        protected_by: notices
            .filter(|notice| notice.protects)
            .map(|notice| (notice.site, notice.exclude))
            .collect(),
        later_accounts: Vec::new(),
        unreadable: meta.unreadable_site_records_of(account).collect(),
    };
    for (owner, _, policy) in meta.site_records::<Policy>() {
        match policy {
            Ok(policy) => protection.later_accounts.push(policy),
            Err(record) if owner != account => protection.unreadable.push(record),
            Err(_) => {}
        }
    }
    protection
}

/// Whether `site` has said that it creates standbys for this stream.
pub fn is_covered(
    meta: &MetaMachine,
    account: &AccountName,
    site: &str,
    stream: &str,
) -> Result<bool, UnreadableRecord> {
    let notice = meta.site_record::<Notice>(account, site)?;
    Ok(notice.is_some_and(|notice| notice.protects && !notice.exclude.contains(stream)))
}

/// The sites in which a stream is meant to have a standby.
pub fn standby_sites(meta: &MetaMachine, stream: &StreamAssignment) -> Result<Vec<String>, UnreadableRecord> {
    let (account, config) = (&stream.account, &stream.config);
    let mut notices: Vec<Notice> =
        meta.site_records_of(account).map(|(_, notice)| notice).collect::<Result<_, _>>()?;
    // A site that was lost sends no notice before it rejoins, so until then this site's rule holds in reverse.
    for site in former_sites(meta, stream) {
        if has_rule(meta, account, site) && notices.iter().all(|notice| notice.site != *site) {
            notices.push(Notice {
                site: site.clone(),
                protects: true,
                exclude: exclusions(meta, account, site)?,
            });
        }
    }
    let applies = |notice: &Notice| {
        notice.protects && !notice.exclude.contains(&config.name) && may_protect(config, &notice.site).is_ok()
    };
    Ok(notices.into_iter().filter(applies).map(|notice| notice.site).collect())
}

/// What a stream lacks in such a site. `is_connected` is `None` if no standby is registered there. A link that is down is reported
/// once, and not for each standby.
#[must_use]
pub fn shortfall(site: &str, is_connected: Option<bool>, is_link_down: bool) -> Option<String> {
    match is_connected {
        None => Some(format!("has no standby in site {site}")),
        Some(false) if !is_link_down => Some(format!("has no standby in site {site} that follows it")),
        Some(_) => None,
    }
}

/// Whether an account has yet to get the [`Policy`] for later accounts: neither site has a rule for it, or has stopped one.
pub fn is_new_account(
    meta: &MetaMachine,
    account: &AccountName,
    policy: &Policy,
) -> Result<bool, UnreadableRecord> {
    let site = &policy.rule.from;
    Ok(meta.site_record::<Stopped>(account, site)?.is_none()
        && meta.site_record::<Notice>(account, site)?.is_none()
        && !has_rule(meta, account, site))
}

/// Whether all streams that this site has protected for `site` have failed over to it.
#[must_use]
pub fn has_replaced(meta: &MetaMachine, site: &str) -> bool {
    let follows = |stream: &StreamAssignment| {
        stream.config.standby_of() == Some(site) && stream.config.origin_loss().is_none()
    };
    !meta.all_streams().any(follows)
        && meta.all_streams().any(|stream| former_sites(meta, stream).any(|former| former == site))
}

/// The sites that have had a copy of a stream that this site has taken over.
fn former_sites<'a>(
    meta: &'a MetaMachine,
    stream: &StreamAssignment,
) -> impl Iterator<Item = &'a String> + use<'a> {
    let record = meta.protected_name(&stream.account, &stream.config.name);
    let (is_writable, group) = (stream.config.standby_of().is_none(), stream.group.0);
    // Just after a promotion, the record is still that of the standby.
    let record = record.filter(|record| {
        is_writable && (record.has_taken_over() || (record.tenure.is_none() && record.group == group))
    });
    record.into_iter().flat_map(|record| &record.peers)
}
