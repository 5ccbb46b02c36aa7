//! What the operator asks of a running migration, on the terminal or with signals.

use std::io::IsTerminal as _;

use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::{mpsc, oneshot};

/// A request of the operator.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Request {
    Cutover { is_typed: bool },
    Status,
    Stop,
}

pub(super) struct Operator {
    interrupt: Signal,
    terminate: Signal,
    cutover: Signal,
    lines: mpsc::Receiver<String>,
    /// Whether requests can be typed.
    pub(super) has_terminal: bool,
}

impl Operator {
    pub(super) fn listen(may_read_terminal: bool) -> std::io::Result<Self> {
        let has_terminal = may_read_terminal && std::io::stdin().is_terminal();
        let (sender, lines) = mpsc::channel(1);
        if has_terminal {
            // Not tokio's stdin, whose blocked read would keep the runtime from shutting down.
            std::thread::spawn(move || {
                std::io::stdin().lines().map_while(Result::ok).try_for_each(|line| sender.blocking_send(line))
            });
        }
        Ok(Self {
            interrupt: signal(SignalKind::interrupt())?,
            terminate: signal(SignalKind::terminate())?,
            cutover: signal(SignalKind::user_defined1())?,
            lines,
            has_terminal,
        })
    }

    /// The next request. Cancel-safe.
    pub(super) async fn next(&mut self) -> Request {
        tokio::select! {
            _ = self.interrupt.recv() => Request::Stop,
            _ = self.terminate.recv() => Request::Stop,
            _ = self.cutover.recv() => Request::Cutover { is_typed: false },
            Some(line) = self.lines.recv() => {
                let is_cutover = line.trim().eq_ignore_ascii_case("cutover");
                if is_cutover { Request::Cutover { is_typed: true } } else { Request::Status }
            }
        }
    }
}

/// Asks at a terminal that no [`Operator`] reads. A signal can still stop the command meanwhile.
pub(super) async fn ask(question: &'static str) -> anyhow::Result<bool> {
    let (sender, answer) = oneshot::channel();
    std::thread::spawn(move || sender.send(crate::progress::ask(question)));
    Ok(answer.await??)
}
