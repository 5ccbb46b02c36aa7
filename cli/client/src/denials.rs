//! A server does not respond to a request that permissions deny. It reports the subject on the connection instead.

use std::sync::Arc;

use async_nats::{Event, ServerError};
use levee_protocol::wire::quoted;
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{broadcast, watch};

use crate::Error;

/// A request that falls further behind may miss its denial, and then times out.
const BACKLOG_MAX: usize = 256;

/// Passes the denials of one connection to the requests that wait for a response.
#[derive(Clone, Debug)]
pub struct Denials {
    /// Quoted as by the server. They are not kept, because a reload may permit the next request.
    subjects: broadcast::Sender<String>,
    /// The subscription for the responses to all requests. It is made, and so denied, only once for each connect.
    inbox: Arc<watch::Sender<Option<String>>>,
}

impl Default for Denials {
    fn default() -> Self {
        Self { subjects: broadcast::Sender::new(BACKLOG_MAX), inbox: Arc::default() }
    }
}

impl Denials {
    /// Call it with each event of the connection.
    pub fn observe(&self, event: &Event) {
        if matches!(event, Event::Disconnected) {
            self.inbox.send_replace(None);
        }
        let Event::ServerError(ServerError::Other(text)) = event else { return };
        let Some(denial) = text.strip_prefix("Permissions Violation for ") else { return };
        let words: Vec<&str> = denial.split(' ').collect();
        match words[..] {
            ["Subscription", "to", subject, ..] if subject.ends_with(".*\"") => {
                self.inbox.send_replace(Some(subject.trim_matches('"').to_owned()));
            }
            ["Publish" | "Subscription", "to", subject, ..] => {
                let _ = self.subjects.send(subject.to_owned());
            }
            _ => {}
        }
    }

    /// Runs `work`, and abandons it if the server denies a publish or a subscription to one of `subjects`.
    pub async fn guard<T>(&self, subjects: &[&str], work: impl Future<Output = T>) -> Result<T, Error> {
        let denials = self.subjects.subscribe();
        // The loser is not polled again, so it need not be cancel safe.
        tokio::select! {
            biased;
            outcome = work => Ok(outcome),
            Some(subject) = first_of(denials, subjects) => Err(Error::Denied(subject)),
            Some(inbox) = self.denied_inbox() => Err(Error::InboxDenied(inbox)),
        }
    }

    async fn denied_inbox(&self) -> Option<String> {
        let mut inbox = self.inbox.subscribe();
        inbox.wait_for(Option::is_some).await.ok()?.clone()
    }
}

async fn first_of(mut denials: broadcast::Receiver<String>, subjects: &[&str]) -> Option<String> {
    loop {
        match denials.recv().await {
            Ok(denied) => {
                if let Some(subject) = subjects.iter().find(|subject| quoted(subject.as_bytes()) == denied) {
                    return Some((*subject).to_owned());
                }
            }
            Err(RecvError::Lagged(_)) => {}
            Err(RecvError::Closed) => return None,
        }
    }
}
