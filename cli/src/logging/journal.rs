//! Priorities for systemd's journal, which takes them from a prefix of each line (sd-daemon(3)).

use std::sync::LazyLock;

use tracing::Level;

/// Processes inherit the variable even if their standard error is redirected, so it has to name that very file.
static IS_STDERR: LazyLock<bool> = LazyLock::new(|| {
    let own = rustix::fs::fstat(std::io::stderr()).map(|file| format!("{}:{}", file.st_dev, file.st_ino));
    own.is_ok_and(|own| std::env::var("JOURNAL_STREAM") == Ok(own))
});

/// Marks the lines of a warning or an error for standard error, if that is the journal.
pub(crate) fn with_priority(level: Level, text: String) -> String {
    let prefix = match level {
        Level::ERROR if *IS_STDERR => "<3>",
        Level::WARN if *IS_STDERR => "<4>",
        _ => return text,
    };
    text.split_inclusive('\n').flat_map(|line| [prefix, line]).collect()
}
