//! The responses that a stream's only publisher got, compared with the manual and with the stored messages.

use std::time::{Duration, Instant};

use anyhow::ensure;

/// How long a server holds a publish for a stream without a leader.
const LEADER_WAIT: Duration = Duration::from_secs(4);

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Response {
    /// A PubAck with this sequence.
    Stored(u64),
    /// Error 60002.
    Unknown,
    /// Status 503.
    NoLeader,
    Other(String),
}

/// One publish, which is never retried. Its body is its position in the stream's history.
#[derive(Debug)]
pub(super) struct Publish {
    pub(super) has_id: bool,
    pub(super) answered: Instant,
    pub(super) latency: Duration,
    pub(super) response: Response,
}

impl Publish {
    /// Whether the manual allows the response, if the only crash was at `killed`. Planned changes fail no publish.
    pub(super) fn is_allowed(&self, killed: Instant) -> bool {
        let has_waited = self.answered >= killed + LEADER_WAIT;
        let was_in_flight = self.answered >= killed && self.answered < killed + LEADER_WAIT + self.latency;
        match self.response {
            Response::Stored(_) => true,
            Response::Unknown => was_in_flight && (!self.has_id || has_waited),
            Response::NoLeader => has_waited,
            Response::Other(_) => false,
        }
    }
}

/// Checks a stream's bodies: each acknowledged message is at its sequence, none is repeated, and no refused one is there.
pub(super) fn check_stored(history: &[Publish], bodies: &[usize]) -> anyhow::Result<()> {
    let mut stored = (1..).zip(bodies).peekable();
    for (number, Publish { response, .. }) in history.iter().enumerate() {
        let seq = stored.next_if(|(_, body)| **body == number).map(|(seq, _)| seq);
        let agrees = match response {
            Response::Stored(acknowledged) => seq == Some(*acknowledged),
            Response::Unknown => true,
            Response::NoLeader | Response::Other(_) => seq.is_none(),
        };
        ensure!(agrees, "message {number} got {response:?}, and the stream holds {bodies:?}");
    }
    ensure!(stored.next().is_none(), "a message is repeated or out of order: {bodies:?}");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn publish(response: Response) -> Publish {
        Publish { has_id: false, answered: Instant::now(), latency: Duration::ZERO, response }
    }

    #[test]
    fn lost_repeated_and_refused_messages_are_found() {
        let history = [Response::Stored(1), Response::NoLeader, Response::Unknown].map(publish);

        assert!(check_stored(&history, &[0]).is_ok() && check_stored(&history, &[0, 2]).is_ok());
        for bodies in [&[][..], &[2], &[0, 0], &[0, 1], &[2, 0], &[0, 2, 2]] {
            assert!(check_stored(&history, bodies).is_err(), "{bodies:?}");
        }
    }

    #[test]
    fn only_a_crash_excuses_an_error() {
        let killed = Instant::now();
        let unknown = Publish { answered: killed, ..publish(Response::Unknown) };

        assert!(unknown.is_allowed(killed) && !unknown.is_allowed(killed + LEADER_WAIT));
        assert!(!Publish { response: Response::NoLeader, ..unknown }.is_allowed(killed));
        assert!(!Publish { has_id: true, ..unknown }.is_allowed(killed));
    }
}
