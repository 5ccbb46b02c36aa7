//! The help texts: groups of commands, an example for each command, short lists of connection flags, and lines that fit a terminal.

use std::ffi::OsString;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Arg, Command, CommandFactory as _, FromArgMatches as _};
use textwrap::{Options, WordSplitter};

use crate::table::print;
use crate::{Arguments, connection, exit, hints};

const COLUMNS_DEFAULT: usize = 80;
const COLUMNS_MIN: usize = 60;
/// The connection flags that `-h` lists. `--help` lists all.
const COMMON_CONNECTION_FLAGS: [&str; 3] = ["server", "context", "account"];

/// The headings of `levee --help`, and the commands under each.
const GROUPS: [(&str, &[&str]); 5] = [
    ("Commands to run servers", &["dev", "init", "config", "serve", "check", "certs"]),
    (
        "Commands for streams and their data",
        &[
            "apply", "export", "option", "lanes", "rewind", "redrive", "trace", "erase", "tier", "connect",
            "migrate",
        ],
    ),
    (
        "Commands to operate a cluster",
        &["status", "server", "reload", "rebalance", "upgrade", "site", "backup"],
    ),
    ("Commands to diagnose and repair", &["audit", "support", "scrub", "skip", "recover", "store"]),
    ("Commands about this program", &["version", "completions", "man-pages"]),
];

/// Each is shown in the help of the command that it runs.
const EXAMPLES: &[&str] = &[
    "levee apply -f streams.yaml --dry-run",
    "levee apply -f streams.yaml",
    "levee audit --stream ORDERS --since 24h",
    "levee audit --by ann --json",
    "levee backup create --to s3://backups/prod",
    "levee backup list --from s3://backups/prod",
    "levee backup prune --from s3://backups/prod --keep-last 7",
    "levee backup restore --from s3://backups/prod",
    "levee backup verify --from s3://backups/prod --all",
    "levee certs                                    # n1, n2, n3 on this machine",
    "levee certs --site east --site west            # two sites on this machine",
    "levee certs --site east --server e1=e1.example.com,10.0.0.1",
    "levee certs --force                            # renews all, with their names",
    "levee check -c /etc/levee/levee.conf",
    "levee completions bash > ~/.local/share/bash-completion/completions/levee",
    "levee config add-account BILLING",
    "levee config add-server n4=10.0.0.4",
    "levee config add-user reports --account APP",
    "levee config change-password app",
    "levee config check --dir prod",
    "levee config relink",
    "levee config remove-account BILLING",
    "levee config remove-server n3",
    "levee config remove-user reports",
    "levee config renew-certs",
    #[cfg(feature = "connect")]
    "levee connect -c connectors.yaml --check",
    "levee dev --sites 2",
    "levee dev kill n1",
    "levee dev start n1",
    "levee dev status",
    "levee erase ORDERS --subject 'orders.ann.>'",
    "levee erase KV_profiles --subject '$KV.profiles.ann' --account APP",
    "levee export > streams.yaml",
    "levee init n1=10.0.0.1 n2=10.0.0.2 n3=10.0.0.3",
    "levee init n1=10.0.0.1 n2=10.0.0.2 n3=10.0.0.3 --protocols kafka,mqtt,http",
    "levee lanes JOBS workers",
    "levee man-pages /usr/local/share/man/man1",
    "levee migrate --from nats://old:4222 --server nats://new:4222 --dry-run",
    "levee option list",
    "levee option list ORDERS",
    "levee option list ORDERS --context ops --account APP",
    "levee option set ORDERS sync_site=west compression=zstd",
    "levee option set ORDERS --consumer billing dead_letter=dead.billing",
    "levee option set ORDERS consumer.max_deliver=5 consumer.nak_delays=1s,30s",
    "levee option set ORDERS partitions=8 --dry-run",
    "levee option unset ORDERS sync_site",
    "levee rebalance --dry-run",
    "levee recover --dry-run",
    "levee redrive DEAD --filter dead.billing --dry-run",
    "levee reload",
    "levee rewind ORDERS billing --to 2h",
    "levee rewind ORDERS billing --to 2026-05-01T12:00:00Z",
    "levee scrub ORDERS",
    "levee server drain n3",
    "levee server remove n3",
    "levee site clients --from west --to east",
    "levee site drill",
    "levee site promote",
    "levee site protect",
    "levee site prune --dry-run",
    "levee site rejoin",
    "levee site republish --dry-run",
    "levee site status",
    "levee site switchover",
    "levee skip ORDERS --dry-run",
    "levee status --server nats://10.0.0.1:4222",
    "levee store export /var/lib/levee ./archives",
    "levee store inspect /var/lib/levee",
    "levee store verify /var/lib/levee",
    "levee support -c /etc/levee/levee.conf --journal levee",
    "levee tier adopt",
    "levee tier status",
    "levee trace orders 4711",
    "levee trace orders 4711 --resend billing",
    "levee upgrade finalize",
    "levee upgrade status --wait 5m",
    "levee version",
];

/// Parses the command line, or prints the help or the usage error and exits.
pub(crate) fn parse(words: &[OsString]) -> Arguments {
    let parsed = command().try_get_matches_from(words).and_then(|mut matches| {
        let overruled = connection::variables::overruled(&matches);
        if !overruled.is_empty() {
            matches = connection::variables::ignoring(command(), &overruled).try_get_matches_from(words)?;
        }
        Arguments::from_arg_matches(&matches)
    });
    parsed.unwrap_or_else(|error| {
        match error.kind() {
            ErrorKind::DisplayHelp => print(&wrap(&error.to_string())),
            ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => eprint!("{}", wrap(&error.to_string())),
            ErrorKind::InvalidSubcommand => match error.get(ContextKind::InvalidSubcommand) {
                Some(ContextValue::String(unknown)) => {
                    eprint!("{}", wrap(&hints::for_unknown_command(&command(), words, unknown)));
                }
                _ => error.exit(),
            },
            _ => error.exit(),
        }
        std::process::exit(error.exit_code())
    })
}

/// The definitions of all commands, with their examples.
pub(crate) fn command() -> Command {
    let command = Arguments::command();
    // clap lists subcommands under one heading only.
    let template = format!(
        "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n{}Options:\n{{options}}{{after-help}}",
        groups(&command)
    );
    command
        .help_template(template)
        .after_help(format!(
            "{}\n\nExamples:\n  levee dev\n  levee serve -c nats.conf\n  levee help apply\n\n\
             The manual starts at /usr/share/doc/levee/README.md. The tarball has it in share/doc/levee, and the source in deploy/docs.",
            exit::HELP
        ))
        .mut_subcommands(|command| complete(command, "levee"))
}

fn groups(levee: &Command) -> String {
    let width = levee.get_subcommands().map(|command| command.get_name().len()).max().unwrap_or(0);
    // A build may lack a command.
    let row = |name: &&str| Some(format!("  {name:width$}  {}\n", levee.find_subcommand(name)?.get_about()?));
    let group = |(heading, names): (&str, &[&str])| {
        format!("{heading}:\n{}\n", names.iter().filter_map(row).collect::<String>())
    };
    GROUPS.map(group).concat()
}

fn complete(command: Command, parent: &str) -> Command {
    let path = format!("{parent} {}", command.get_name());
    let runs_it = |example: &&&str| {
        example.strip_prefix(&path).is_some_and(|rest| rest.is_empty() || rest.starts_with(' '))
    };
    let examples: String = EXAMPLES.iter().filter(runs_it).flat_map(|example| ["\n  ", *example]).collect();
    let mut notes: Vec<String> = command.get_after_help().iter().map(ToString::to_string).collect();
    if !examples.is_empty() {
        notes.push(format!("Examples:{examples}"));
    }
    let shorten = |flag: Arg| {
        let is_rare = flag.get_help_heading() == Some(connection::HEADING)
            && !COMMON_CONNECTION_FLAGS.contains(&flag.get_id().as_str());
        if is_rare { flag.hide_short_help(true) } else { flag }
    };
    let mut command = command.mut_args(shorten).after_help(notes.join("\n\n"));
    if command.get_arguments().any(Arg::is_hide_short_help_set) {
        let short = format!("`--help` lists the flags for credentials and TLS.\n\n{}", notes.join("\n\n"));
        command = command.after_long_help(notes.join("\n\n")).after_help(short);
    }
    command.mut_subcommands(|command| complete(command, &path))
}

/// Wraps a help text at `COLUMNS`, or at 80 columns.
pub(crate) fn wrap(text: &str) -> String {
    let columns = std::env::var("COLUMNS").ok().and_then(|columns| columns.parse::<usize>().ok());
    let columns = columns.unwrap_or(COLUMNS_DEFAULT).max(COLUMNS_MIN);
    text.lines().map(|line| wrap_line(line, columns) + "\n").collect()
}

/// A description continues below its start, which follows the first gap of two spaces. An example stays whole, to be copied.
fn wrap_line(line: &str, columns: usize) -> String {
    let (line, content) = (line.trim_end(), line.trim());
    if line.starts_with("  levee ") {
        return line.to_owned();
    }
    let description = content.split_once("  ").map(|(_, rest)| rest.trim_start());
    let description = description.or_else(|| content.strip_prefix("Usage: ")).unwrap_or(content);
    let start = &line[..line.len() - description.len()];
    let indent = " ".repeat(start.len());
    // Flags and paths stay whole.
    let options = Options::new(columns).break_words(false).word_splitter(WordSplitter::NoHyphenation);
    textwrap::fill(description, options.initial_indent(start).subsequent_indent(&indent))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_example_is_a_valid_command_line() {
        for example in EXAMPLES {
            let words = example.split_whitespace().take_while(|word| !matches!(*word, "#" | ">"));

            assert_eq!(command().try_get_matches_from(words).err().map(|error| error.to_string()), None);
        }
    }

    #[test]
    fn the_help_lists_every_command_once() {
        let help = command().render_help().to_string();

        for listed in command().get_subcommands() {
            assert_eq!(
                help.matches(&format!("\n  {}  ", listed.get_name())).count(),
                1,
                "{}",
                listed.get_name()
            );
        }
    }

    #[test]
    fn a_description_continues_below_its_start() {
        assert_eq!(wrap_line("  -f <X>  one two three", 18), "  -f <X>  one two\n          three");
        assert_eq!(wrap_line("    one two three", 12), "    one two\n    three");
    }

    #[test]
    fn flags_and_examples_are_not_split() {
        assert_eq!(wrap_line("see --all-accounts too", 10), "see\n--all-accounts\ntoo");
        assert_eq!(wrap_line("  levee site drill", 10), "  levee site drill");
    }
}
