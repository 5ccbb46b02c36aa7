//! The habits of users of the `nats` CLI: connection flags and `--json` may come before the command.

use std::ffi::OsString;

use clap::{Args as _, Command, CommandFactory as _};

use crate::Arguments;
use crate::connection::Connection;

/// Moves connection flags and `--json` from before the name of a command to after it. The first word is the program.
///
/// The server has `--user` and others too, so a line without a command stays as it is.
pub(crate) fn with_command_first(words: Vec<OsString>) -> Vec<OsString> {
    let (levee, connection) = (Arguments::command(), Connection::augment_args(Command::new("connection")));
    let (mut command, mut at) = (Some(&levee), 1);
    let (mut names, mut flags) = (Vec::new(), Vec::new());
    while let Some(parent) = command.filter(|command| command.has_subcommands())
        && let Some(word) = words.get(at).and_then(|word| word.to_str())
    {
        if let Some(flag) = flag_words(&connection, word).and_then(|count| words.get(at..at + count)) {
            // For the server, `-s` takes no value.
            if word == "-s" && flag[1].as_encoded_bytes().starts_with(b"-") {
                break;
            }
            flags.extend(flag);
            at += flag.len();
        } else if word.starts_with('-') || ["", "help", "serve", "version"].contains(&word) {
            break;
        } else {
            names.push(&words[at]);
            (command, at) = (parent.find_subcommand(word), at + 1);
        }
    }
    if names.is_empty() {
        return words;
    }
    words[..1].iter().chain(names).chain(flags).chain(&words[at..]).cloned().collect()
}

/// The number of words in the movable flag that begins with this one.
fn flag_words(connection: &Command, word: &str) -> Option<usize> {
    if word == "--json" {
        return Some(1);
    }
    let name = word.split('=').next()?;
    let takes_value = matches!(name, "-s" | "--account") || {
        let long = name.strip_prefix("--")?;
        connection.get_arguments().find(|flag| flag.get_long() == Some(long))?.get_action().takes_values()
    };
    Some(1 + usize::from(takes_value && name == word))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(line: &str) -> Vec<OsString> {
        line.split(' ').map(OsString::from).collect()
    }

    #[test]
    fn connection_flags_move_behind_the_whole_name_of_the_command() {
        for (typed, meant) in [
            ("levee --context status status --json", "levee status --context status --json"),
            ("levee --json site -s u status", "levee site status --json -s u"),
            ("levee -s=u --no-context status", "levee status -s=u --no-context"),
            ("levee --account A option -s u set -- S a=b", "levee option set --account A -s u -- S a=b"),
        ] {
            assert_eq!(with_command_first(words(typed)), words(meant));
        }
    }

    #[test]
    fn the_flags_of_a_server_stay() {
        for line in
            ["levee", "levee -s", "levee -s -c status", "levee --user status --pass dev", "levee -n status"]
        {
            assert_eq!(with_command_first(words(line)), words(line));
        }
    }
}
