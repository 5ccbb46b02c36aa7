//! Keeps the shell's variables from redirecting a command whose `--context` names a cluster.

use clap::builder::Resettable;
use clap::parser::ValueSource;
use clap::{ArgMatches, Command};

use super::context::Context;

/// The variables of the settings that the context of `--context` has too.
pub(crate) fn overruled(mut matches: &ArgMatches) -> Vec<&'static str> {
    while let Some((_, inner)) = matches.subcommand() {
        matches = inner;
    }
    let typed = |flag: &str| {
        let value = matches.try_get_one::<String>(flag).ok()??;
        (matches.value_source(flag) == Some(ValueSource::CommandLine)).then_some(value)
    };
    // The command reports a context that cannot be read.
    let Some(Ok(context)) = typed("context").map(|name| Context::named(name)) else { return Vec::new() };
    let logins = [&context.user, &context.token, &context.creds, &context.nkey, &context.nsc];
    let has_login = logins.iter().any(|login| !login.is_empty()) || context.url.contains('@');
    let needs_password = typed("user").is_some() || (!context.user.is_empty() && context.password.is_empty());
    let variables = [
        ("NATS_URL", !context.url.is_empty()),
        ("NATS_USER", has_login),
        ("NATS_PASSWORD", has_login && !needs_password),
        ("NATS_TOKEN", has_login),
        ("NATS_CREDS", has_login),
        ("NATS_NKEY", has_login),
        ("NATS_CA", !context.ca.is_empty()),
        ("NATS_CERT", !context.cert.is_empty()),
        ("NATS_KEY", !context.key.is_empty()),
    ];
    variables.into_iter().filter_map(|(name, is_overruled)| is_overruled.then_some(name)).collect()
}

/// The command with flags that do not read these variables.
pub(crate) fn ignoring(command: Command, variables: &[&str]) -> Command {
    command
        .mut_args(|flag| {
            match flag.get_env().is_some_and(|read| variables.iter().any(|name| read == *name)) {
                true => flag.env(Resettable::<clap::builder::OsStr>::Reset),
                false => flag,
            }
        })
        .mut_subcommands(|inner| ignoring(inner, variables))
}
