//! The names that a renewed certificate takes over from the one that it replaces.

use std::io::ErrorKind;

use anyhow::Context as _;
use levee_broker::net::certificate::Certificate;

use super::{Directory, Subject, names};

/// Adds the hosts and former names of the subject's certificate, if it has one.
pub(super) fn keep_names(directory: &Directory, subject: &mut Subject) -> anyhow::Result<()> {
    let path = directory.pair(subject).certificate;
    let pem = match std::fs::read(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        read => read.with_context(|| format!("can not read {}", path.display()))?,
    };
    let old = Certificate::read_pem(&pem).with_context(|| {
        format!(
            "{} is not a certificate, so its names can not be kept; give them with --server {}=HOST,... and --drop-names",
            path.display(),
            subject.server
        )
    })?;
    subject.hosts.splice(..0, names::hosts_in(&old));
    let of_site = old.site_names().into_iter().filter(|name| name.site.eq_ignore_ascii_case(&subject.site));
    for server in of_site.filter_map(|name| name.server) {
        if server != subject.server && !subject.former_names.contains(&server) {
            subject.former_names.push(server);
        }
    }
    Ok(())
}
