//! How the process ends: the exit statuses of all commands, and an exit without handlers.
//!
//! `levee serve` stands in for nats-server, and so exits with 1 for every error.

use std::fmt;
use std::io::Write as _;
use std::process::ExitCode;

/// The end of `levee --help`.
pub(crate) const HELP: &str = "Exit status:
  0  Success.
  1  The command failed.
  2  Wrong usage or invalid input.
  3  The command ran, and found a problem or left something undone.";

/// An exit status other than success.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Exit {
    /// The command could not do its work. This is the status of an error that has no other.
    Failed = 1,
    /// An argument, or a file that one names, is wrong whatever the servers would say. clap uses this number too.
    Invalid = 2,
    /// The command ran, and found a problem or left something undone.
    Problem = 3,
}

impl Exit {
    /// The status that an error ends a command with.
    pub(crate) fn of(error: &anyhow::Error) -> Self {
        error.downcast_ref::<WithExit>().map_or(Self::Failed, |error| error.exit)
    }

    /// Gives an error this status, unless it has one already. Its text stays the same.
    pub(crate) fn error(self, error: anyhow::Error) -> anyhow::Error {
        if error.is::<WithExit>() { error } else { WithExit { exit: self, error }.into() }
    }

    /// Fails with this status and `message` unless `condition` holds.
    pub(crate) fn ensure(self, condition: bool, message: impl fmt::Display) -> anyhow::Result<()> {
        if condition { Ok(()) } else { Err(self.error(anyhow::anyhow!("{message}"))) }
    }

    /// The status of a command whose report says whether there is a problem.
    pub(crate) fn problem_if(has_problem: bool) -> ExitCode {
        if has_problem { Self::Problem.into() } else { ExitCode::SUCCESS }
    }
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> Self {
        Self::from(exit as u8)
    }
}

/// Marks the errors of reading the user's input.
pub(crate) trait OrInvalid<T> {
    /// Gives the error the status [`Exit::Invalid`].
    fn or_invalid(self) -> anyhow::Result<T>;
}

impl<T> OrInvalid<T> for anyhow::Result<T> {
    fn or_invalid(self) -> Self {
        self.map_err(|error| Exit::Invalid.error(error))
    }
}

#[derive(Debug)]
struct WithExit {
    exit: Exit,
    error: anyhow::Error,
}

impl fmt::Display for WithExit {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}", self.error)
    }
}

impl std::error::Error for WithExit {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        self.error.source()
    }
}

/// Ends the process while its other threads run, and without exit handlers.
///
/// Those of RocksDB and OpenSSL free global state while other threads may still use it. Even a thread that is only ending
/// does, because it frees its own part of OpenSSL's. The process would then crash after its work is done.
#[allow(unsafe_code, reason = "the standard library has no exit without handlers")]
pub(crate) fn at_once(code: ExitCode) -> ! {
    // SAFETY: this is the function's signature in POSIX, and it has no precondition.
    unsafe extern "C" {
        safe fn _exit(status: std::ffi::c_int) -> !;
    }
    crate::logging::flush();
    let _ = std::io::stdout().flush();
    // An `ExitCode` can be compared, but not read.
    _exit((0..=u8::MAX).find(|status| ExitCode::from(*status) == code).map_or(1, i32::from))
}

#[cfg(test)]
mod tests {
    use anyhow::anyhow;

    use super::*;

    #[test]
    fn an_error_keeps_its_text_and_its_first_status() {
        let marked = Exit::Invalid.error(anyhow!("cause").context("file"));
        let error = Exit::Problem.error(marked.context("command"));

        assert_eq!(
            (Exit::of(&error), format!("{error:#}").as_str()),
            (Exit::Invalid, "command: file: cause")
        );
        assert_eq!(Exit::of(&anyhow!("other")), Exit::Failed);
    }
}
