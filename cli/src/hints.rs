//! The advice for a command that does not exist.
//!
//! clap suggests the names that look alike, such as `recover` for `restore`, and those do other things. So the meaning of the words
//! comes first here, and their spelling last.

use std::ffi::OsString;

use clap::Command;
use levee_protocol::spelling::closest;

use crate::table::printable;

/// Other names for a job, and the commands that do it. The commands' own names need no entry.
const JOBS: &[(&[&str], &[&str])] = &[
    (
        &["failover", "fail-over", "takeover", "site failover", "site fail-over", "site takeover"],
        &["site promote", "site switchover"],
    ),
    (&["failback", "site failback"], &["site rejoin", "site switchover"]),
    (&["replicate", "site add", "site replicate"], &["site protect"]),
    (&["site test", "site check", "site verify"], &["site drill"]),
    (&["snapshot", "backup add", "backup run", "backup start"], &["backup create"]),
    (&["backup remove"], &["backup prune"]),
    (&["backup check"], &["backup verify"]),
    (&["backup status"], &["backup list"]),
    (&["backup recover"], &["backup restore"]),
    (&["option add"], &["option set"]),
    (&["option remove"], &["option unset"]),
    (&["option get", "option show"], &["option list"]),
    (&["run", "start", "server run", "server start"], &["serve", "dev"]),
    (&["cluster", "health", "info", "server status"], &["status"]),
    (&["validate", "config validate", "config test"], &["config check", "check"]),
    (&["import"], &["apply", "migrate"]),
    (&["dlq", "retry"], &["redrive"]),
    (&["repair", "fsck"], &["scrub", "store verify"]),
    (&["passwd", "user passwd", "user password"], &["config change-password"]),
];
/// Other words for the verbs in the names of commands.
const VERBS: [(&str, &[&str]); 3] =
    [("add", &["create", "new"]), ("remove", &["delete", "del", "rm"]), ("list", &["ls"])];
/// The commands that only the `nats` CLI has.
const OF_NATS: &[&str] = &[
    "account",
    "account info",
    "account report",
    "bench",
    "consumer",
    "context",
    "events",
    "kv",
    "object",
    "pub",
    "publish",
    "reply",
    "req",
    "request",
    "rtt",
    "server check",
    "server info",
    "server list",
    "server ls",
    "server ping",
    "server report",
    "server request",
    "stream",
    "sub",
    "subscribe",
];

/// The error for the word `unknown` of a command line. It repeats no later word, which could be a secret.
pub(crate) fn for_unknown_command(levee: &Command, words: &[OsString], unknown: &str) -> String {
    let words: Vec<&str> = words.iter().skip(1).filter_map(|word| word.to_str()).collect();
    let mut words = words.strip_prefix(&["help"]).unwrap_or(&words).iter().copied();
    // Only the first level has commands with subcommands.
    let group = words.next().and_then(|first| levee.find_subcommand(first));
    let (parent, first, second) = match group {
        Some(group) => (group, group.get_name(), Some(unknown)),
        None => (levee, unknown, words.next()),
    };
    let path =
        |name: &str| group.map_or_else(|| name.to_owned(), |group| format!("{} {name}", group.get_name()));
    let all = all_commands(levee);
    let of_nats = |name: &str| OF_NATS.contains(&name).then(|| run_nats(name));
    let listed = |names: Vec<String>| (!names.is_empty()).then(|| list(&all, &names));
    let by_pair = |second: &str| {
        let pair = format!("{first} {}", verb(second));
        let joined = [format!("{}-{first}", verb(second)), format!("{}-{second}", verb(first))];
        of_nats(&format!("{first} {second}")).or_else(|| listed(job(&pair))).or_else(|| {
            listed(matching(&all, |name| name == pair || joined.iter().any(|one| one == last_word(name))))
        })
    };
    let has_part = |name: &str| last_word(name).split('-').any(|part| part == verb(unknown));
    let advice = second
        .and_then(by_pair)
        .or_else(|| of_nats(&path(unknown)))
        .or_else(|| listed(job(&path(unknown))))
        .or_else(|| listed(matching(&all, |name| name.starts_with(&path("")) && has_part(name))))
        .or_else(|| listed(matching(&all, |name| last_word(name) == unknown)))
        .or_else(|| listed(vec![path(closest(unknown, parent.get_subcommands().map(Command::get_name))?)]))
        .unwrap_or_else(|| format!("`levee {}` lists the commands.", path("--help")));
    format!("levee has no command `{}`. {advice}\n", printable(&path(unknown)))
}

/// The name and the description of each command.
fn all_commands(levee: &Command) -> Vec<(String, String)> {
    let about = |command: &Command| command.get_about().map(ToString::to_string).unwrap_or_default();
    let mut all = Vec::new();
    for group in levee.get_subcommands() {
        all.push((group.get_name().to_owned(), about(group)));
        let named =
            |command: &Command| (format!("{} {}", group.get_name(), command.get_name()), about(command));
        all.extend(group.get_subcommands().map(named));
    }
    all
}

fn matching(all: &[(String, String)], is_meant: impl Fn(&str) -> bool) -> Vec<String> {
    all.iter().map(|(name, _)| name).filter(|name| is_meant(name)).cloned().collect()
}

fn job(typed: &str) -> Vec<String> {
    let jobs = JOBS.iter().filter(|(names, _)| names.contains(&typed));
    jobs.flat_map(|(_, commands)| commands.iter().map(|name| (*name).to_owned())).collect()
}

fn verb(word: &str) -> &str {
    VERBS.iter().find(|(_, others)| others.contains(&word)).map_or(word, |(verb, _)| verb)
}

fn last_word(name: &str) -> &str {
    name.rsplit(' ').next().unwrap_or(name)
}

/// The descriptions let the user choose between commands with different effects.
fn list(all: &[(String, String)], names: &[String]) -> String {
    let found = names.iter().filter_map(|name| all.iter().find(|(known, _)| known == name));
    let entries: String = found.map(|(name, about)| format!("\n  levee {name}\n      {about}")).collect();
    format!("You may want:{entries}")
}

fn run_nats(name: &str) -> String {
    format!(
        "Run `nats {name}` with the same arguments.\n\
         The `nats` CLI works with Levee: https://github.com/nats-io/natscli"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_job_names_commands_that_exist_and_is_no_command_itself() {
        let all = all_commands(&crate::help::command());
        let exists = |name: &&str| all.iter().any(|(known, _)| known == name);

        for (names, commands) in JOBS {
            assert!(commands.iter().all(exists) && !names.iter().any(exists), "{names:?}");
        }
        assert!(!OF_NATS.iter().any(exists));
    }
}
