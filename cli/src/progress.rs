//! Progress of long operations, and confirmation prompts. Both use stderr, so that stdout has only a command's result.

use std::io::{IsTerminal as _, Write as _};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use indicatif::{HumanBytes, HumanCount, ProgressBar, ProgressDrawTarget, ProgressStyle};

/// Time between two lines when stderr is not a terminal.
const LINE_INTERVAL: Duration = Duration::from_secs(5);
const TICK_INTERVAL: Duration = Duration::from_millis(200);

/// Whether progress is shown.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Visibility {
    /// A bar on a terminal, otherwise a line every few seconds.
    Shown,
    /// Nothing, for `--json` or `--quiet`.
    Silent,
}

impl Visibility {
    /// `Silent` if the flag is set.
    pub(crate) fn silent_if(flag: bool) -> Self {
        if flag { Self::Silent } else { Self::Shown }
    }
}

/// What an operation counts.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Unit {
    /// Shown as KiB, MiB and so on.
    Bytes,
    /// Things with this plural name, such as `messages`.
    Count(&'static str),
}

/// The progress of one operation. Clones share it, and the bar disappears with the last of them.
#[derive(Clone)]
pub(crate) struct Progress {
    bar: ProgressBar,
    unit: Unit,
    visibility: Visibility,
    /// When the next plain line is due, from the start. `None` if there are no plain lines.
    next_line: Option<Arc<Mutex<Duration>>>,
}

impl Progress {
    /// Starts at 0 of `total`. `label` says what is being done, as in `Copying`.
    pub(crate) fn new(label: &str, unit: Unit, total: u64, visibility: Visibility) -> Self {
        let target = match visibility {
            Visibility::Shown => ProgressDrawTarget::stderr(),
            Visibility::Silent => ProgressDrawTarget::hidden(),
        };
        let amounts = match unit {
            Unit::Bytes => "{bytes}/{total_bytes}, {bytes_per_sec}".to_owned(),
            Unit::Count(name) => format!("{{human_pos}}/{{human_len}} {name}"),
        };
        let template = format!("{{prefix}} [{{bar:24}}] {amounts}, {{eta}} left {{wide_msg}}");
        let style = ProgressStyle::with_template(&template).unwrap_or_else(|_| ProgressStyle::default_bar());
        let bar = ProgressBar::with_draw_target(Some(total), target)
            .with_style(style.progress_chars("=> "))
            .with_prefix(label.to_owned());
        if !bar.is_hidden() {
            bar.enable_steady_tick(TICK_INTERVAL);
        }
        let has_lines = visibility == Visibility::Shown && bar.is_hidden();
        Self { bar, unit, visibility, next_line: has_lines.then(|| Arc::new(Mutex::new(LINE_INTERVAL))) }
    }

    /// Adds to what is done. Call it for each batch, not for each message.
    pub(crate) fn advance(&self, amount: u64) {
        self.bar.inc(amount);
        self.print_line_if_due();
    }

    /// Sets what is done and the total, which may have changed.
    pub(crate) fn set(&self, done: u64, total: u64) {
        self.bar.set_length(total);
        self.bar.set_position(done);
        self.print_line_if_due();
    }

    /// Sets the text behind the numbers, such as the name of the current stream.
    pub(crate) fn set_detail(&self, detail: impl Into<String>) {
        self.bar.set_message(detail.into());
    }

    /// Prints a line that stays, above the bar.
    pub(crate) fn note(&self, line: &str) {
        if self.visibility == Visibility::Shown {
            self.bar.suspend(|| eprintln!("{line}"));
        }
    }

    /// Asks about the notes. False if they were not shown, or there is no terminal.
    pub(crate) fn ask(&self, question: &str) -> bool {
        self.visibility == Visibility::Shown
            && std::io::stdin().is_terminal()
            && self.bar.suspend(|| ask(question)).unwrap_or(false)
    }

    /// Removes the bar and ends the plain lines. Notes are still printed.
    pub(crate) fn finish(&self) {
        self.bar.finish_and_clear();
    }

    fn print_line_if_due(&self) {
        let Some(next_line) = self.next_line.as_ref().filter(|_| !self.bar.is_finished()) else { return };
        let mut due = next_line.lock().unwrap_or_else(PoisonError::into_inner);
        let elapsed = self.bar.elapsed();
        if elapsed >= *due {
            *due = elapsed + LINE_INTERVAL;
            eprintln!("{}", self.line());
        }
    }

    fn line(&self) -> String {
        let (done, total) = (self.bar.position(), self.bar.length().unwrap_or(0));
        let amounts = match self.unit {
            Unit::Bytes => format!("{} of {}", HumanBytes(done), HumanBytes(total)),
            Unit::Count(name) => format!("{} of {} {name}", HumanCount(done), HumanCount(total)),
        };
        match self.bar.message().as_str() {
            "" => format!("{}: {amounts}", self.bar.prefix()),
            detail => format!("{}: {amounts}, {detail}", self.bar.prefix()),
        }
    }
}

/// Prints what a command is about to do. With `--json`, stdout is reserved for the document, and only a question needs the text.
pub(crate) fn show_plan(plan: &str, json: bool, will_ask: bool) {
    if !json {
        crate::table::print(plan);
    } else if will_ask {
        eprint!("{plan}");
    }
}

/// Comes before the first change of a command that removes data or cannot be undone. Succeeds if `--yes` was given or the operator
/// answers yes.
pub(crate) fn confirm(question: &str, yes: bool) -> anyhow::Result<()> {
    if yes { Ok(()) } else { require_consent(question).context("nothing was changed") }
}

/// Succeeds only if the operator answers yes. The question is printed without a terminal too, so that a script's log has it.
pub(crate) fn require_consent(question: &str) -> anyhow::Result<()> {
    if !std::io::stdin().is_terminal() {
        eprintln!("{question}");
        bail!("there is no terminal to ask for confirmation, so pass --yes");
    }
    ensure!(ask(question)?, "it was not confirmed");
    Ok(())
}

/// Asks a question whose default answer is no. Blocks the thread until the operator answers.
pub(crate) fn ask(question: &str) -> std::io::Result<bool> {
    eprint!("{question} [y/N] ");
    std::io::stderr().flush()?;
    let mut line = String::new();
    std::io::stdin().read_line(&mut line)?;
    Ok(matches!(line.trim().to_ascii_lowercase().as_str(), "y" | "yes"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_plain_line_has_the_amounts_and_the_detail() {
        let messages = Progress::new("Copying", Unit::Count("messages"), 10, Visibility::Silent);
        let bytes = Progress::new("Moving", Unit::Bytes, 4096, Visibility::Silent);

        messages.set(1500, 20_000);
        messages.set_detail("ORDERS");
        bytes.advance(1024);

        assert_eq!(messages.line(), "Copying: 1,500 of 20,000 messages, ORDERS");
        assert_eq!(bytes.line(), "Moving: 1.00 KiB of 4.00 KiB");
    }
}
