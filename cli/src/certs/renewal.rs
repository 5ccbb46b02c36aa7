//! The names that a renewed certificate takes over from the one that it replaces.

use std::io::ErrorKind;

use anyhow::Context as _;
use levee_runtime::net::certificate::Certificate;

use super::{DEFAULT_SITE, Directory, Subject, names};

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
    add_names(&old, subject);
    Ok(())
}

/// The subject that renews the certificate which a server uses. It also has the names that its copy in `directory` has gained.
pub(crate) fn subject_of(directory: &Directory, server: &str, used: &Certificate) -> anyhow::Result<Subject> {
    let mut subject = Subject {
        site: site_of(used),
        server: server.to_owned(),
        former_names: Vec::new(),
        hosts: Vec::new(),
    };
    add_names(used, &mut subject);
    keep_names(directory, &mut subject)?;
    Ok(subject)
}

/// The site that a certificate names, or else the default one.
pub(crate) fn site_of(certificate: &Certificate) -> String {
    let named = certificate.site_names().into_iter().find_map(|name| names::site(&name.site).ok());
    named.unwrap_or_else(|| DEFAULT_SITE.to_owned())
}

fn add_names(old: &Certificate, subject: &mut Subject) {
    subject.hosts.splice(..0, names::hosts_in(old));
    let of_site = old.site_names().into_iter().filter(|name| name.site.eq_ignore_ascii_case(&subject.site));
    for server in of_site.filter_map(|name| name.server) {
        if server != subject.server && !subject.former_names.contains(&server) {
            subject.former_names.push(server);
        }
    }
}
