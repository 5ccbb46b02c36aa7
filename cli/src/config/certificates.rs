//! Issues the servers' certificates from the directory's authority, and puts them into the servers' directories.

use std::path::PathBuf;

use anyhow::{Context as _, ensure};
use levee_runtime::net::certificate::Certificate;
use time::Date;

use super::contexts::AUTHORITY;
use super::directory::{CERTS, ClusterDir, Member};
use super::{Change, load};
use crate::certs::{Directory, Existing, Subject, renewal};

pub(super) fn renew(dir: &mut ClusterDir, days: u16) -> anyhow::Result<Change> {
    let (servers, authority) = (dir.servers.clone(), authority(dir)?);
    let mut subjects = Vec::new();
    for server in &servers {
        subjects.push(renewal::subject_of(&authority, &server.name, &own(dir, server)?)?);
    }
    load::verify(dir)?;
    let expiry = issue(dir, &servers, &subjects, days)?;
    let names: Vec<&str> = servers.iter().map(|server| server.name.as_str()).collect();
    Ok(Change::of(format!(
        "Renewed the certificates of {}. They are valid until {expiry}.",
        names.join(", ")
    )))
}

/// The paths of a server's certificate and key.
pub(super) fn files(server: &Member) -> [PathBuf; 2] {
    ["pem", "key"].map(|ending| server.dir.join(format!("{}.{ending}", server.name)))
}

/// The certificate that a server uses. Fails if the operator has replaced it with that of another authority.
pub(super) fn own(dir: &ClusterDir, server: &Member) -> anyhow::Result<Certificate> {
    let read = |path: &PathBuf| {
        Certificate::read_pem(&dir.read(path)?)
            .with_context(|| format!("{} is not a certificate", path.display()))
    };
    let ([path, _], authority_path) = (files(server), dir.root().join(AUTHORITY));
    let (own, authority) = (read(&path)?, read(&authority_path)?);
    let parsed = x509_parser::parse_x509_certificate(&own.der).ok();
    let signer = x509_parser::parse_x509_certificate(&authority.der).ok();
    ensure!(
        parsed.zip(signer).is_some_and(|((_, own), (_, signer))| own.issuer() == signer.subject()),
        "{} is not from the authority in {}, so get the new certificate where you got that one",
        path.display(),
        authority_path.display()
    );
    Ok(own)
}

/// Returns the day of expiry. It writes to `certs` at once, so all checks must come first.
pub(super) fn issue(
    dir: &mut ClusterDir,
    servers: &[Member],
    subjects: &[Subject],
    days: u16,
) -> anyhow::Result<Date> {
    let authority = authority(dir)?;
    let issued = authority.issue(subjects, days, Existing::Replace)?;
    for (server, subject) in servers.iter().zip(subjects) {
        let pair = authority.pair(subject);
        for (from, to) in [pair.certificate, pair.key].iter().zip(files(server)) {
            dir.write(to, dir.read(from)?);
        }
    }
    Ok(issued.not_after.date())
}

pub(super) fn authority(dir: &ClusterDir) -> anyhow::Result<Directory> {
    Directory::new(&dir.root().join(CERTS))
}
