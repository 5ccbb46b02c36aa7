//! The context files of the `nats` CLI: `nats/context/<name>.json` in the user's configuration directory, and
//! `nats/context.txt`, which names the selected one.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};
use serde::Deserialize;

use crate::config::contexts::{AUTHORITY, is_authority_of_init};

/// The settings in a context file that Levee's commands use. An empty string means "not set".
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Context {
    pub(super) url: String,
    pub(super) token: String,
    pub(super) user: String,
    pub(super) password: String,
    pub(super) creds: String,
    pub(super) nkey: String,
    pub(super) cert: String,
    pub(super) key: String,
    pub(super) ca: String,
    pub(super) tls_first: bool,
    pub(super) nsc: String,
    pub(super) jetstream_domain: String,
    pub(super) jetstream_api_prefix: String,
    pub(super) inbox_prefix: String,
    socks_proxy: String,
}

impl Context {
    /// The context that `nats context select` chose, or an empty one.
    pub(super) fn selected() -> anyhow::Result<Self> {
        let name = directory().and_then(|dir| std::fs::read_to_string(dir.join("context.txt")).ok());
        match name.as_deref().map(str::trim) {
            None | Some("") => Ok(Self::default()),
            Some(name) => Self::named(name).context("the selected context (--no-context ignores it)"),
        }
    }

    /// The context of this name, or in this `.json` file.
    pub(super) fn named(name: &str) -> anyhow::Result<Self> {
        let (is_file_name, is_name) = (name.ends_with(".json"), !name.contains("..") && !name.contains('/'));
        ensure!(is_file_name || is_name, "{name:?} is neither a context name nor a .json file");
        let stored = directory().filter(|_| is_name).map(|dir| dir.join(format!("context/{name}.json")));
        // The name of a stored context may end with `.json` too.
        let stored = stored.filter(|stored| !is_file_name || (stored.exists() && !Path::new(name).is_file()));
        let path = match stored {
            None if is_file_name => PathBuf::from(name),
            stored => stored.context("contexts need HOME or XDG_CONFIG_HOME")?,
        };
        let text = match std::fs::read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound && is_file_name => {
                bail!("the context file {} does not exist", std::path::absolute(&path)?.display())
            }
            Err(error) if error.kind() == ErrorKind::NotFound => {
                bail!("unknown context {name:?}: there is no {}", path.display())
            }
            read => read.with_context(|| format!("context file {}", path.display()))?,
        };
        let mut context: Self =
            serde_json::from_slice(&text).with_context(|| format!("context file {}", path.display()))?;
        // A direct connection could reach a different server than the proxy does.
        ensure!(context.socks_proxy.is_empty(), "context {name:?} has a SOCKS proxy, which is not supported");
        context.follow_moved_authority(&path);
        Ok(context)
    }

    /// `levee init` names its authority by an absolute path, because the `nats` CLI knows no paths relative to a context. If that
    /// file is gone, the directory has moved, and the authority with it.
    fn follow_moved_authority(&mut self, context_file: &Path) {
        let beside = context_file.with_file_name(AUTHORITY);
        if is_authority_of_init(&self.ca) && !expand_path(&self.ca).exists() && beside.exists() {
            self.ca = beside.display().to_string();
        }
    }
}

fn directory() -> Option<PathBuf> {
    let config = variable("XDG_CONFIG_HOME").map(PathBuf::from);
    Some(config.or_else(|| Some(Path::new(&variable("HOME")?).join(".config")))?.join("nats"))
}

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

/// A path from a context file, with `~`, `$NAME` and `${NAME}` replaced.
pub(super) fn expand_path(path: &str) -> PathBuf {
    expand(path, variable).into()
}

fn expand(path: &str, variable: impl Fn(&str) -> Option<String>) -> String {
    let (mut expanded, mut rest) = match (path.strip_prefix('~'), variable("HOME")) {
        (Some(rest), Some(home)) => (home, rest),
        _ => (String::new(), path),
    };
    while let Some((before, after)) = rest.split_once('$') {
        let is_name = |c: char| c.is_ascii_alphanumeric() || c == '_';
        let braced = after.strip_prefix('{').and_then(|after| after.split_once('}'));
        let (name, behind) =
            braced.unwrap_or_else(|| after.split_at(after.find(|c| !is_name(c)).unwrap_or(after.len())));
        expanded += before;
        expanded += &if name.is_empty() { "$".to_owned() } else { variable(name).unwrap_or_default() };
        rest = behind;
    }
    expanded + rest
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_expand_the_home_directory_and_variables() {
        let variable =
            |name: &str| ["HOME", "KEYS"].contains(&name).then(|| format!("/{}", name.to_lowercase()));
        for (path, expected) in [
            ("/etc/a.creds", "/etc/a.creds"),
            ("~/a.creds", "/home/a.creds"),
            ("$KEYS/a.creds", "/keys/a.creds"),
            ("${KEYS}2/$UNSET/a$", "/keys2//a$"),
        ] {
            assert_eq!(expand(path, variable), expected);
        }
    }

    #[test]
    fn a_context_name_cannot_leave_the_directory() {
        let error = Context::named("../other").err().unwrap();

        assert_eq!(error.to_string(), r#""../other" is neither a context name nor a .json file"#);
    }
}
