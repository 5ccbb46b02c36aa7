//! Adds and removes servers. All servers keep the same routes, so that a majority of them can start the cluster on empty disks.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context as _, ensure};
use levee_config::grammar::outline::{Item, Shape};

use super::address::{has_host, to_bind, with_host};
use super::directory::{ACCOUNTS, CONFIGURATION, ClusterDir, Member, accounts_target, entries};
use super::document::{self, Document, children, quoted};
use super::load::{self, INSTALLED, Loaded, ServerFiles};
use super::{Change, certificates, contexts};
use crate::certs::names::Server;
use crate::certs::{DEFAULT_DAYS, Subject, renewal};
use crate::exit::OrInvalid as _;
use crate::init::SERVERS_MAX;

/// The keys whose values are addresses that a server binds, in any block.
const LISTENERS: [&str; 5] = ["listen", "host", "net", "http", "https"];

pub(super) fn add(dir: &mut ClusterDir, server: &Server) -> anyhow::Result<Change> {
    let new = Member {
        name: server.name.clone(),
        host: server.hosts[0].clone(),
        dir: dir.root().join(&server.name),
    };
    dir.check_distinct(&new).or_invalid()?;
    ensure!(!new.dir.exists(), "{} exists, but has no {CONFIGURATION}; move it away", new.dir.display());
    ensure!(dir.servers.len() < SERVERS_MAX, "the directory has reached the limit of {SERVERS_MAX} servers");
    let (model, known) = (dir.servers[0].clone(), dir.servers.clone());
    let site = renewal::site_of(&certificates::own(dir, &model)?);

    copy_files(dir, &model, &new)?;
    dir.servers.push(new.clone());
    // An address is added only beside that of a known server, whose scheme, login and port it takes.
    let addition = |addresses: &[&str]| {
        let sibling = addresses.iter().find(|one| known.iter().any(|server| has_host(one, &server.host)))?;
        (!addresses.iter().any(|one| has_host(one, &new.host))).then(|| with_host(sibling, &new.host))
    };
    edit_routes(dir, |file, routes| {
        let added = addition(&children(routes).iter().filter_map(document::text).collect::<Vec<_>>());
        added.map(|route| file.append(routes, &quoted(&route)))
    })?;
    contexts::edit_urls(dir, |mut urls| {
        urls.extend(addition(&urls.iter().map(String::as_str).collect::<Vec<_>>()));
        urls
    });

    load::verify(dir)?;
    if let Loaded::Valid(config) = ServerFiles::new(dir, &new).configuration() {
        ensure!(
            config.server_name.as_ref() == Some(&new.name),
            "{} does not have the line `server_name: {}`, so it can not serve as a model",
            model.dir.join(CONFIGURATION).display(),
            model.name
        );
    }
    let subject = Subject::new(&site, &new.name, server.hosts.clone());
    certificates::issue(dir, std::slice::from_ref(&new), &[subject], DEFAULT_DAYS)?;
    let summary = format!(
        "Added {}, with the settings of {}. Edit those that must differ, such as server_tags.",
        new.dir.display(),
        model.name
    );
    Ok(Change { summary, added: Some(new.name) })
}

pub(super) fn remove(dir: &mut ClusterDir, name: &str) -> anyhow::Result<Change> {
    let at = dir
        .servers
        .iter()
        .position(|server| server.name == name)
        .with_context(|| {
            let names: Vec<&str> = dir.servers.iter().map(|server| server.name.as_str()).collect();
            format!("there is no server {name}; the servers are {}", names.join(", "))
        })
        .or_invalid()?;
    ensure!(dir.servers.len() > 1, "{name} is the only server");
    let old = dir.servers.remove(at);
    edit_routes(dir, |file, routes| {
        let is_old = |route: &&Item| document::text(route).is_some_and(|route| has_host(route, &old.host));
        children(routes).iter().find(is_old).map(|route| file.remove(route))
    })?;
    contexts::edit_urls(dir, |urls| urls.into_iter().filter(|url| !has_host(url, &old.host)).collect());
    dir.delete(old.dir);
    Ok(Change::of(format!(
        "Removed the files of {name} and the routes to it.\n\
         It stays a member of the cluster unless you have run `levee server remove {name}`."
    )))
}

/// The new server gets the model's certificate too, so that its files load before its own is issued.
fn copy_files(dir: &mut ClusterDir, model: &Member, new: &Member) -> anyhow::Result<()> {
    dir.link(new.dir.join(ACCOUNTS), accounts_target());
    let renamed: Vec<(PathBuf, PathBuf)> =
        certificates::files(model).into_iter().zip(certificates::files(new)).collect();
    for from in entries(&model.dir)?.into_iter().filter(|path| path.is_file() && !path.ends_with(ACCOUNTS)) {
        let to = new.dir.join(from.file_name().unwrap_or_default());
        if let Some((_, own)) = renamed.iter().find(|(old, _)| *old == from) {
            dir.write(own.clone(), dir.read(&from)?);
        } else if let Some(shared) = fs::read_link(&from).ok().filter(|_| !from.ends_with(CONFIGURATION)) {
            dir.link(to, shared);
        } else if from.extension().is_some_and(|ending| ending == "conf") {
            let (file, mut values) = (dir.document(&from)?, Vec::new());
            collect_own_values(file.items(), model, new, &mut values);
            dir.write(to, file.set(&values)?.into_bytes());
        } else {
            dir.write(to, dir.read(&from)?);
        }
    }
    Ok(())
}

/// Finds the model's name, certificate and own addresses, and pairs each with what the new server has in its place.
fn collect_own_values<'a>(
    items: &'a [Item],
    model: &Member,
    new: &Member,
    values: &mut Vec<(&'a Item, String)>,
) {
    for item in items {
        collect_own_values(children(item), model, new, values);
        let Some(text) = document::text(item) else { continue };
        let key = item.key.to_ascii_lowercase();
        let ending = text.strip_prefix(&format!("{INSTALLED}/{}.", model.name));
        let value = if key == "server_name" && text == model.name {
            new.name.clone()
        } else if let Some(ending @ ("pem" | "key")) = ending {
            format!("{INSTALLED}/{}.{ending}", new.name)
        } else if key.ends_with("advertise") && has_host(text, &model.host) {
            with_host(text, &new.host)
        } else if LISTENERS.contains(&key.as_str()) && has_host(text, &model.host) {
            with_host(text, to_bind(&new.host))
        } else if LISTENERS.contains(&key.as_str()) && has_host(text, "0.0.0.0") && new.host.contains(':') {
            with_host(text, "::")
        } else {
            continue;
        };
        values.push((item, value));
    }
}

/// Edits the list of routes of each server for which `change` returns a result.
fn edit_routes(
    dir: &mut ClusterDir,
    change: impl Fn(&Document, &Item) -> Option<anyhow::Result<Document>>,
) -> anyhow::Result<()> {
    for at in 0..dir.servers.len() {
        let path = dir.servers[at].dir.join(CONFIGURATION);
        let file = dir.document(&path)?;
        let routes = file.find(&["cluster", "routes"]).filter(|item| matches!(item.shape, Shape::List(_)));
        if let Some(edited) = routes.and_then(|routes| change(&file, routes)) {
            dir.write(path, edited?.into_bytes());
        }
    }
    Ok(())
}
