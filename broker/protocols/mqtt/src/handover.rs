//! A shared subscription's message that has reached a member without the permission for its topic.
//!
//! A plain redelivery goes to any member with room, which is most likely one that may not receive it. Instead the member
//! offers the subject to all members, and sends the message to the first that may receive it, which then acknowledges it.
//! Whatever is lost on the way is redelivered after `ack_wait`.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use levee_protocol::api::AckReply;
use levee_router::MessageRef;
use levee_router::local_client::{Received, Request};

use crate::account::Account;
use crate::consumer;
use crate::group::{self, Group};
use crate::store::{MESSAGES, Store};

const OFFER_TIMEOUT: Duration = Duration::from_secs(1);
/// A connected member can miss an offer, so a message is dropped only at this age and after this many deliveries.
const KEPT_MIN: Duration = Duration::from_secs(60);
const ATTEMPTS_MIN: u64 = 5;
const RETRY_DELAY_MIN: Duration = Duration::from_secs(1);

/// Where the members of a shared subscription get offers.
pub(crate) fn offer_subject(filter: &str) -> String {
    format!("{}.offer", consumer::deliver_subject(&group::push_name(filter)))
}

/// Where one member gets the messages that it has accepted.
pub(crate) fn member_subject(filter: &str, member: &str) -> String {
    format!("{}.to.{member}", consumer::deliver_subject(&group::push_name(filter)))
}

/// Finds another member for a message, which has its publisher's subject. `rules` are those of the member that has it now.
pub(crate) async fn run(account: Arc<Account>, filter: String, rules: String, message: Received) {
    let store = &account.store;
    let Some(ack) = AckReply::parse(&message.reply) else { return };
    let group = match Group::load(store, ack.consumer).await {
        Ok(Some(group)) => group,
        Ok(None) => return,
        Err(error) => return tracing::debug!("failed to hand over a shared MQTT message: {error}"),
    };
    let response = if group.rules() == Some(&rules) {
        // No member has ever had the permission.
        Bytes::new()
    } else if offer(store, &filter, &message).await {
        return;
    } else {
        let delay = retry_delay(store.now().since(ack.timestamp).to_std(), ack.attempt, group.idle_max());
        delay.map_or_else(Bytes::new, |delay| format!("-NAK {}ms", delay.as_millis()).into())
    };
    store
        .streams
        .requester()
        .publish(Request { subject: message.reply, header: Bytes::new(), payload: response })
        .await;
}

/// Returns whether a member was sent the message.
async fn offer(store: &Store, filter: &str, message: &Received) -> bool {
    let Received { subject, reply, header, payload, .. } = message;
    let offer =
        Request { subject: offer_subject(filter).into(), header: Bytes::new(), payload: subject.clone() };
    let Ok(Ok(accepted)) =
        tokio::time::timeout(OFFER_TIMEOUT, store.streams.requester().request(offer)).await
    else {
        return false;
    };
    let to = member_subject(filter, &String::from_utf8_lossy(&accepted.payload));
    let subject = [MESSAGES.prefix.as_bytes(), subject].concat();
    let delivery = MessageRef { subject: &subject, reply, header, payload };
    store.router().has_literal_interest(&store.account, to.as_bytes())
        && store.router().send_one(&store.account, to.as_bytes(), delivery) > 0
}

/// When to offer a message again that no member has accepted. `None` once no absent member can return for it. The delay grows
/// with its age, so that a day costs some dozen attempts.
fn retry_delay(age: Duration, attempt: u64, idle_max: Duration) -> Option<Duration> {
    let left = idle_max.max(KEPT_MIN).saturating_sub(age);
    (!left.is_zero() || attempt < ATTEMPTS_MIN).then(|| (age / 2).min(left).max(RETRY_DELAY_MIN))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_is_offered_until_absent_members_have_expired() {
        let delay = |age, attempt, idle_max| {
            retry_delay(Duration::from_secs(age), attempt, Duration::from_secs(idle_max))
                .map(|delay| delay.as_secs())
        };

        assert_eq!([0, 100, 3500].map(|age| delay(age, 9, 3600)), [Some(1), Some(50), Some(100)]);
        assert_eq!([delay(3600, 9, 3600), delay(3600, 1, 3600), delay(30, 9, 5)], [None, Some(1), Some(15)]);
    }
}
