//! A pull request, with the check that it ends: under any fault, a client that stays connected gets its batch or a status.

use std::sync::Arc;
use std::time::Duration;

use levee_protocol::api::PullRequest;
use levee_router::local_client::Received;

use crate::connection::{Client, Subscription};
use crate::injected_bug::InjectedBug;
use crate::world::World;

/// How long after the expiry the end may arrive. The client's server waits five seconds for a leader, and may be paused.
const END_TIMEOUT: Duration = Duration::from_secs(12);

/// One request with an expiry.
pub(crate) struct Fetch {
    world: Arc<World>,
    name: String,
    /// `None` once the client no longer waits.
    inbox: Option<Subscription>,
    left: i64,
}

impl Fetch {
    pub(crate) fn send(client: &Client, subject: &str, request: &PullRequest) -> Self {
        let (reply, world) = (client.inbox(), Arc::clone(&client.world));
        let (inbox, name) = (Some(client.subscribe(&reply)), format!("the pull {reply} on {subject}"));
        client.publish(subject, &reply, "", &request.encode());
        Self { world, name, inbox, left: request.batch }
    }

    /// The next delivery. After `timeout`, which must exceed the expiry, only the check goes on waiting.
    pub(crate) async fn next(&mut self, timeout: Duration) -> Option<Received> {
        let mut inbox = self.inbox.take()?;
        let Some(message) = inbox.next(timeout).await else {
            let check = check_end(Arc::clone(&self.world), self.name.clone(), inbox, self.left);
            self.world.late_pulls.lock().spawn(check);
            return None;
        };
        if message.reply.is_empty() {
            return None;
        }
        self.left -= 1;
        self.inbox = (self.left > 0).then_some(inbox);
        Some(message)
    }
}

async fn check_end(world: Arc<World>, name: String, mut inbox: Subscription, left: i64) {
    // That bug is for another check to find.
    if inbox.has_ended() || world.plan.injected_bug == InjectedBug::DeliveriesAreSkipped {
        return;
    }
    world.trace.note(format_args!("{name} is late"));
    for _ in 0..left {
        match inbox.next(END_TIMEOUT).await {
            Some(message) if !message.reply.is_empty() => {}
            None if !inbox.has_ended() => {
                return world.oracle.violated(format!("{name} has got neither its batch nor a status"));
            }
            Some(_) | None => return,
        }
    }
}
