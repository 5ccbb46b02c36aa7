//! The shell lines that put the directory's files into effect. They are for the Debian package, and must work as printed.

use std::path::{Path, PathBuf};

use super::address::bracketed;
use super::directory::{ACCOUNTS, ClusterDir, Member, entries};
use super::load::INSTALLED;
use crate::init::DEFAULT_NAME;

/// The lines for all servers. The `added` one starts first, so that the others have no route that leads nowhere.
pub(super) fn all(dir: &ClusterDir, added: Option<&str>) -> String {
    let (mut starts, mut reloads) = (String::new(), String::new());
    for server in &dir.servers {
        if Some(server.name.as_str()) == added {
            starts = format!(
                "On {}, install the package and mount the data volume, if any, at /var/lib/levee.\n\
                 Then copy its files, and start it:\n{}\n",
                server.name,
                start(dir.root(), &server.name, &server.host)
            );
        } else {
            reloads += &copy(dir.root(), &server.name, &server.host, "sudo systemctl reload levee");
        }
    }
    let which = if added.is_some() { "other servers" } else { "servers" };
    format!("{starts}Copy the files to the {which}, and reload them:\n{reloads}")
}

pub(crate) fn start(dir: &Path, name: &str, host: &str) -> String {
    let then = "sudo touch /var/lib/levee/.levee-store && sudo systemctl enable levee && sudo systemctl restart levee";
    copy(dir, name, host, then)
}

/// A sentence for each entry that `install` would refuse. The shell leaves out hidden ones, and a missing link to the accounts
/// is reported or repaired elsewhere.
pub(super) fn obstacles(server: &Member) -> impl Iterator<Item = String> {
    let is_obstacle = |path: &PathBuf| {
        let is_hidden = path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"."));
        !path.is_file() && !is_hidden && !path.ends_with(ACCOUNTS)
    };
    entries(&server.dir).unwrap_or_default().into_iter().filter(is_obstacle).map(|path| {
        format!(
            "{} is not a file, so its server's line would stop before the reload; move it away",
            path.display()
        )
    })
}

/// What a `levee config` command needs to find this directory.
pub(crate) fn dir_flag(dir: &Path) -> String {
    if dir == Path::new(DEFAULT_NAME) { String::new() } else { format!(" --dir {}", path(dir)) }
}

/// A path as one word, which is neither a flag nor, for `scp`, another machine.
pub(crate) fn path(path: &Path) -> String {
    let text = path.components().collect::<PathBuf>().display().to_string();
    let is_ambiguous = path.is_relative() && (text.starts_with('-') || text.contains(':'));
    word(&if is_ambiguous { format!("./{text}") } else { text })
}

/// A server's name is a DNS name, which needs no quotes. With `-q`, SSH would not say why it can not connect.
fn copy(dir: &Path, name: &str, host: &str, then: &str) -> String {
    format!(
        "  scp -r {} {} && ssh -t {} 'sudo install -m 0640 -g levee -t {INSTALLED} {name}/* && rm -r {name} && {then}'\n",
        path(&dir.join(name)),
        word(&format!("{}:", bracketed(host))),
        word(host)
    )
}

/// Any text as one word of a shell line.
pub(crate) fn word(text: &str) -> String {
    shlex::Quoter::new().allow_nul(true).quote(text).expect("only a NUL can be refused").into_owned()
}
