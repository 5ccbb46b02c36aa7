//! The directory of certificates. Every check runs before the first write, so a refused command changes nothing.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};
use levee_runtime::net::certificate::Certificate;
use time::OffsetDateTime;

use super::Subject;
use super::authority::{Authority, Pem};

/// What to do with a server certificate that exists.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Existing {
    Refuse,
    Replace,
}

/// The outcome of [`Directory::issue`].
pub(crate) struct Issued {
    pub(super) is_new_authority: bool,
    pub(crate) not_after: OffsetDateTime,
    /// All sites that have certificates in the directory.
    pub(super) sites: BTreeSet<String>,
}

/// The paths of a certificate and its key.
pub(crate) struct Pair {
    pub(crate) certificate: PathBuf,
    pub(crate) key: PathBuf,
}

/// A directory with an authority and a subdirectory for each site. It need not exist yet.
pub(crate) struct Directory(PathBuf);

/// The names of a certificate that exists or is about to be written.
struct Names {
    path: PathBuf,
    site: String,
    servers: Vec<String>,
    dns_names: Vec<String>,
}

impl Directory {
    /// Paths are absolute, so that configurations with them work from any directory.
    pub(crate) fn new(path: &Path) -> anyhow::Result<Self> {
        std::path::absolute(path).map(Self).with_context(|| format!("invalid directory {path:?}"))
    }

    /// Writes a certificate for each subject, and first an authority if there is none.
    pub(crate) fn issue(
        &self,
        subjects: &[Subject],
        days: u16,
        existing: Existing,
    ) -> anyhow::Result<Issued> {
        self.check_targets(subjects, existing)?;
        let sites = self.check_site_names(subjects)?;
        let found = self.read_authority()?;
        let is_new_authority = found.is_none();
        let pem = found.map_or_else(Authority::generate, Ok)?;
        let authority = Authority::load(&pem)
            .with_context(|| format!("can not use the authority in {}", self.0.display()))?;
        let not_after = authority.expiry(days);
        if is_new_authority {
            self.authority().write(&pem, Existing::Refuse)?;
        }
        for subject in subjects {
            self.pair(subject).write(&authority.issue(subject, not_after)?, existing)?;
        }
        Ok(Issued { is_new_authority, not_after, sites })
    }

    pub(crate) fn authority(&self) -> Pair {
        Pair::named(&self.0, "ca")
    }

    pub(crate) fn pair(&self, subject: &Subject) -> Pair {
        Pair::named(&self.0.join(&subject.site), &subject.server)
    }

    /// The sites and names of the servers that have a certificate. Copies under other paths are ignored.
    pub(super) fn servers(&self) -> BTreeSet<(String, String)> {
        let at_own_path = |names: Names| {
            let (site, server) =
                (names.path.parent()?.file_name()?.to_str()?, names.path.file_stem()?.to_str()?);
            let is_own =
                site.eq_ignore_ascii_case(&names.site) && names.servers.iter().any(|own| own == server);
            is_own.then(|| (site.to_owned(), server.to_owned()))
        };
        self.stored().filter_map(at_own_path).collect()
    }

    fn check_targets(&self, subjects: &[Subject], existing: Existing) -> anyhow::Result<()> {
        let mut seen = BTreeSet::new();
        for subject in subjects {
            let Subject { site, server, .. } = subject;
            ensure!(seen.insert((site, server)), "server {server} of site {site} is named twice");
            let Pair { certificate, key } = self.pair(subject);
            if existing == Existing::Refuse
                && let Some(path) = [certificate, key].iter().find(|path| path.exists())
            {
                bail!(
                    "{} exists, so nothing was written; add others with --server or --site, or renew it with --force",
                    path.display()
                );
            }
        }
        Ok(())
    }

    /// A link takes a certificate for every site that is among its DNS names, so no server or host may be named like another
    /// site. Returns the sites.
    fn check_site_names(&self, subjects: &[Subject]) -> anyhow::Result<BTreeSet<String>> {
        let names = |subject: &Subject| Names {
            path: self.pair(subject).certificate,
            site: subject.site.to_ascii_lowercase(),
            servers: vec![subject.server.clone()],
            dns_names: subject.names(),
        };
        let mut all: Vec<Names> = subjects.iter().map(names).collect();
        let kept: Vec<Names> =
            self.stored().filter(|old| all.iter().all(|new| new.path != old.path)).collect();
        all.extend(kept);
        let sites: BTreeSet<String> = all.iter().map(|names| names.site.clone()).collect();
        for Names { path, site, dns_names, .. } in &all {
            if let Some(other) = dns_names.iter().find(|name| *name != site && sites.contains(*name)) {
                bail!(
                    "{other} is a site, and also a server or host name in {}, whose holder could then act as that site on \
                     links; choose another name",
                    path.display()
                );
            }
        }
        Ok(sites)
    }

    /// The server certificates of earlier runs. Other files are ignored.
    fn stored(&self) -> impl Iterator<Item = Names> {
        let entries =
            |dir: PathBuf| fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
        let files = entries(self.0.clone()).flat_map(entries);
        files.filter(|path| path.extension().is_some_and(|ending| ending == "pem")).filter_map(|path| {
            let certificate = Certificate::read_pem(&fs::read(&path).ok()?)?;
            let site = certificate.site_names().into_iter().next()?.site;
            let servers = certificate.site_names().into_iter().filter_map(|name| name.server).collect();
            Some(Names { path, site, servers, dns_names: certificate.dns_names })
        })
    }

    fn read_authority(&self) -> anyhow::Result<Option<Pem>> {
        let Pair { certificate, key } = self.authority();
        if !certificate.exists() && !key.exists() {
            return Ok(None);
        }
        let read = |path: &Path| {
            fs::read_to_string(path).with_context(|| {
                format!("can not read {}; signing needs both ca.pem and ca.key", path.display())
            })
        };
        Ok(Some(Pem { certificate: read(&certificate)?, key: read(&key)? }))
    }
}

impl Pair {
    fn named(dir: &Path, name: &str) -> Self {
        Self { certificate: dir.join(format!("{name}.pem")), key: dir.join(format!("{name}.key")) }
    }

    fn write(&self, pem: &Pem, existing: Existing) -> anyhow::Result<()> {
        for (path, text, mode) in [(&self.key, &pem.key, 0o600), (&self.certificate, &pem.certificate, 0o644)]
        {
            write(path, text.as_bytes(), mode, existing)
                .with_context(|| format!("can not write {}", path.display()))?;
        }
        Ok(())
    }
}

/// The file has its mode from the start. A replacement is atomic, because a running server may read the file at any time.
pub(crate) fn write(path: &Path, content: &[u8], mode: u32, existing: Existing) -> std::io::Result<()> {
    let create = |path: &Path| {
        let mut file = File::options().write(true).create_new(true).mode(mode).open(path)?;
        file.write_all(content)?;
        file.sync_all()
    };
    path.parent().map_or(Ok(()), fs::create_dir_all)?;
    match existing {
        Existing::Refuse => create(path),
        Existing::Replace => {
            let temporary = path.with_extension(format!("{}.tmp", std::process::id()));
            create(&temporary).and_then(|()| fs::rename(&temporary, path))
        }
    }
}
