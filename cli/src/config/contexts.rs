//! The contexts of the `nats` CLI in the directory, which hold the users' passwords.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use serde_json::{Value, json};

use super::address::{CLIENT_PORT, bracketed};
use super::directory::{CONFIGURATION, ClusterDir, entries};
use super::{accounts, document};

/// The authority's certificate, from the top of the directory.
pub(crate) const AUTHORITY: &str = "certs/ca.pem";

/// A user, and its password in plain text.
#[derive(Clone, Copy)]
pub(crate) struct Login<'a> {
    pub(crate) user: &'a str,
    pub(crate) password: &'a str,
}

/// Whether the `ca` of a context is as `levee init` writes it.
pub(crate) fn is_authority_of_init(ca: &str) -> bool {
    Path::new(ca).is_absolute() && Path::new(ca).ends_with(AUTHORITY)
}

pub(crate) fn new(dir: &Path, cluster: &str, urls: &str, login: Login<'_>) -> anyhow::Result<Value> {
    Ok(json!({
        "description": format!("{} in cluster {cluster}", login.user),
        "url": urls,
        "user": login.user,
        "password": login.password,
        "ca": authority_path(dir)?,
    }))
}

/// Absolute, because the `nats` CLI would take another path from its working directory.
pub(super) fn authority_path(dir: &Path) -> anyhow::Result<String> {
    let path = std::path::absolute(dir.join(AUTHORITY))?;
    Ok(path.to_str().context("a context needs a path in UTF-8; change --dir")?.to_owned())
}

/// The contexts that are on disk. Other files are ignored.
pub(super) fn all(dir: &ClusterDir) -> Vec<(PathBuf, Value)> {
    let context = |path: PathBuf| {
        let context = read(dir, &path).ok()?;
        context["url"].is_string().then_some((path, context))
    };
    json_files(dir).filter_map(context).collect()
}

/// The errors of the files that may be contexts with a typing mistake.
pub(super) fn unreadable(dir: &ClusterDir) -> Vec<anyhow::Error> {
    json_files(dir).filter_map(|path| read(dir, &path).err()).collect()
}

/// Points the contexts at the authority where it is now.
pub(super) fn relink(dir: &mut ClusterDir) -> anyhow::Result<()> {
    let authority = authority_path(dir.root())?;
    edit(dir, "ca", |context| {
        context["ca"].as_str().is_some_and(is_authority_of_init).then(|| authority.clone())
    });
    Ok(())
}

/// Puts the password into the user's contexts, or into a new one. Returns their paths.
pub(super) fn store(dir: &mut ClusterDir, login: Login<'_>) -> anyhow::Result<String> {
    let own =
        edit(dir, "password", |context| (context["user"] == login.user).then(|| login.password.to_owned()));
    if !own.is_empty() {
        return Ok(own.iter().map(|path| path.display().to_string()).collect::<Vec<_>>().join(" and "));
    }
    let name =
        accounts::name(login.user).map_err(anyhow::Error::msg).context("the user can have no context")?;
    let path = dir.root().join(format!("{name}.json"));
    if path.exists() {
        read(dir, &path)?;
        bail!("{} exists, but is no context of the user {name}; move it away", path.display());
    }
    let first = dir.document(&dir.servers[0].dir.join(CONFIGURATION))?;
    let cluster = first.find(&["cluster", "name"]).and_then(document::text).unwrap_or_default();
    let context = new(dir.root(), cluster, &client_urls(dir)?, login)?;
    let shown = path.display().to_string();
    dir.write(path, format!("{context:#}\n").into_bytes());
    Ok(shown)
}

pub(super) fn delete(dir: &mut ClusterDir, user: &str) {
    for (path, _) in all(dir).into_iter().filter(|(_, context)| context["user"] == user) {
        dir.delete(path);
    }
}

/// Changes the list of servers in each context.
pub(super) fn edit_urls(dir: &mut ClusterDir, change: impl Fn(Vec<String>) -> Vec<String>) {
    edit(dir, "url", |context| {
        let urls = change(context["url"].as_str()?.split(',').map(|url| url.trim().to_owned()).collect());
        (!urls.is_empty()).then(|| urls.join(","))
    });
}

/// Sets a field of the contexts for which `value` has one, and returns their paths.
fn edit(dir: &mut ClusterDir, field: &str, value: impl Fn(&Value) -> Option<String>) -> Vec<PathBuf> {
    let mut paths = Vec::new();
    for (path, mut context) in all(dir) {
        let Some(value) = value(&context) else { continue };
        if context[field] != value {
            context[field] = value.into();
            dir.write(path.clone(), format!("{context:#}\n").into_bytes());
        }
        paths.push(path);
    }
    paths
}

fn json_files(dir: &ClusterDir) -> impl Iterator<Item = PathBuf> {
    let files = entries(dir.root()).unwrap_or_default().into_iter();
    files.filter(|path| path.extension().is_some_and(|ending| ending == "json"))
}

fn read(dir: &ClusterDir, path: &Path) -> anyhow::Result<Value> {
    serde_json::from_slice(&dir.read(path)?).with_context(|| format!("{} is not valid JSON", path.display()))
}

fn client_urls(dir: &ClusterDir) -> anyhow::Result<String> {
    let mut urls = Vec::new();
    for server in &dir.servers {
        let file = dir.document(&server.dir.join(CONFIGURATION))?;
        urls.push(match file.find(&["client_advertise"]).and_then(document::text) {
            Some(address) => format!("tls://{address}"),
            None => format!("tls://{}:{CLIENT_PORT}", bracketed(&server.host)),
        });
    }
    urls.dedup();
    Ok(urls.join(","))
}
