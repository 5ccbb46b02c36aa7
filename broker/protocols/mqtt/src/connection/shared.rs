//! The connection as a member of its shared subscriptions.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use levee_router::MessageRef;
use levee_router::local_client::{LocalSubscription, Received};
use levee_runtime::{clock, tasks};
use tokio::time::Instant;

use super::Connection;
use super::deliver::Origin;
use super::feed::Feed;
use crate::account::Account;
use crate::consumer::{self, DELIVER_GROUP};
use crate::frontend::Client;
use crate::handover;
use crate::session::digest;
use crate::store::StoreError;
use crate::subscriptions::Subscription;

/// How often the consumers are checked. They expire if their members are unreachable.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);

#[derive(Default)]
pub(super) struct Memberships {
    /// By subscription number: for deliveries, for offers of other members, and for the accepted messages.
    listening: BTreeMap<u64, [LocalSubscription; 3]>,
    pub(super) check_at: Option<Instant>,
}

impl Memberships {
    /// The consumers have to learn of changed permissions.
    pub(super) fn check_now(&mut self) {
        self.check_at = self.check_at.map(|_| clock::monotonic());
    }
}

impl Connection {
    /// Leaves the shared subscriptions that were removed, and joins those among `added`.
    pub(super) async fn update_shared(&mut self, added: &[u64]) -> Result<(), StoreError> {
        if let Some(feed) = &mut self.feed {
            let is_gone = |number| self.subscriptions.get(number).is_none();
            let before = feed.shared.listening.len();
            feed.shared.listening.retain(|number, _| !is_gone(*number));
            if feed.shared.listening.len() < before {
                let left = self.queue.remove(|origin| matches!(origin, Origin::Shared(n) if is_gone(n)));
                left.into_iter().for_each(|queued| feed.refuse(queued.message.reply));
            }
        }
        for number in added {
            self.join(*number).await?;
        }
        Ok(())
    }

    /// Creates the consumers again that have expired.
    pub(super) async fn check_shared(&mut self) -> Result<(), StoreError> {
        let shared = self.subscriptions.shared();
        if let Some(feed) = &mut self.feed {
            feed.shared.check_at = (!shared.is_empty()).then(|| clock::monotonic() + CHECK_INTERVAL);
        }
        self.update_shared(&shared).await
    }

    async fn join(&mut self, number: u64) -> Result<(), StoreError> {
        let Some(subscription) = self.subscriptions.get(number).filter(|one| one.is_shared()) else {
            return Ok(());
        };
        let store = &self.account.store;
        consumer::provide_shared(
            store,
            &self.session.record,
            subscription,
            &rules(&self.client, subscription),
        )
        .await?;
        let feed = self.feed.get_or_insert_with(|| Box::new(Feed::new(store, &self.client)));
        let (name, subscriber) = (consumer::shared_name(subscription), feed.inbox.subscriber());
        let subjects = [
            (consumer::deliver_subject(&name), DELIVER_GROUP),
            (handover::offer_subject(&name), ""),
            (handover::member_subject(&name, &member(&self.account, &self.client)), ""),
        ];
        feed.shared.listening.entry(number).or_insert_with(|| {
            subjects.map(|(subject, queue)| {
                subscriber.subscribe(&store.account, subject.as_bytes(), queue.as_bytes(), number)
            })
        });
        feed.shared.check_at.get_or_insert_with(|| clock::monotonic() + CHECK_INTERVAL);
        Ok(())
    }

    /// Leaves a message to the other members if this one has left or may not receive it. Returns whether it did.
    pub(super) fn pass_on(&mut self, number: u64, message: &Received) -> bool {
        match self.subscriptions.get(number) {
            Some(shared) if self.client.may_subscribe(&message.subject, shared.group.as_bytes()) => {
                return false;
            }
            Some(shared) => {
                let (name, rules) = (consumer::shared_name(shared), rules(&self.client, shared));
                // The consumer's limit on unacknowledged messages bounds these tasks.
                tasks::spawn(
                    "MQTT handover",
                    handover::run(Arc::clone(&self.account), name, rules, message.clone()),
                );
            }
            None => self.feed.iter_mut().for_each(|feed| feed.refuse(message.reply.clone())),
        }
        true
    }
}

/// Accepts another member's offer if the client may receive its subject.
pub(super) fn answer_offer(
    account: &Account,
    client: &Client,
    subscription: &Subscription,
    offer: &Received,
) {
    if !offer.reply.is_empty() && client.may_subscribe(&offer.payload, subscription.group.as_bytes()) {
        let member = member(account, client);
        let response =
            MessageRef { subject: &offer.reply, payload: member.as_bytes(), ..MessageRef::default() };
        account.store.router().send_one(&account.store.account, &offer.reply, response);
    }
}

/// A subject token that is unique to the connection.
fn member(account: &Account, client: &Client) -> String {
    format!("{}-{}", account.server, client.info().cid)
}

/// See [`consumer::Group::rules`].
fn rules(client: &Client, subscription: &Subscription) -> String {
    digest(&client.subscribe_rules(subscription.subjects().map(str::as_bytes)))
}
