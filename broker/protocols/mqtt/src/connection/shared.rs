//! The connection as a member of its shared subscriptions. It pulls only as many messages as its window has room for, and leaves
//! the rest to the other members.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use levee_router::MessageRef;
use levee_router::local_client::{LocalClient, LocalSubscription, Received};
use levee_runtime::{clock, tasks};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::Connection;
use super::deliver::Origin;
use super::feed::Feed;
use crate::account::Account;
use crate::consumer::{self, DELIVER_GROUP};
use crate::frontend::Client;
use crate::group::{self, Supply};
use crate::handover;
use crate::pull::{self, Puller, Verdict};
use crate::session::digest;
use crate::store::StoreError;
use crate::subscriptions::Subscription;

/// Set in the subscription number of what arrives without a pull request.
pub(super) const UNREQUESTED: u64 = 1 << 63;
/// How often a member checks whether it has to stay with a push consumer, and repeats a check that has failed.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct Memberships {
    /// By subscription number.
    members: BTreeMap<u64, Member>,
    /// Sends the pull requests.
    publisher: Option<LocalClient>,
    /// Each has a message, which counts against the window.
    handovers: FuturesUnordered<JoinHandle<Option<()>>>,
}

struct Member {
    filter: String,
    /// For offers of other members, and for the accepted messages. The first also shows that the group has a connected member.
    _listening: [LocalSubscription; 2],
    source: Option<Source>,
    /// When to provide the consumer again.
    check_at: Option<Instant>,
}

enum Source {
    Pull(Puller),
    Push { _subscription: LocalSubscription },
}

impl Member {
    fn puller(&mut self) -> Option<&mut Puller> {
        match &mut self.source {
            Some(Source::Pull(puller)) => Some(puller),
            Some(Source::Push { .. }) | None => None,
        }
    }

    /// Returns its filter.
    fn leave(self, account: &Arc<Account>) -> String {
        if let Some(Source::Pull(puller)) = self.source {
            puller.close(account);
        }
        self.filter
    }
}

impl Memberships {
    /// The consumers have to learn of changed permissions.
    pub(super) fn check_now(&mut self) {
        self.members.values_mut().for_each(|member| member.check_at = Some(clock::monotonic()));
    }

    pub(super) fn next_check(&self) -> Option<Instant> {
        self.members.values().filter_map(|member| member.check_at).min()
    }

    pub(super) fn next_pull(&self) -> Option<Instant> {
        let due = |member: &Member| match &member.source {
            Some(Source::Pull(puller)) => Some(puller.due()),
            Some(Source::Push { .. }) | None => None,
        };
        self.members.values().filter_map(due).min()
    }

    /// Resolves when a handover has ended, and with `None` if there is none. Cancel safe.
    pub(super) async fn handed_over(&mut self) -> Option<()> {
        self.handovers.next().await.map(drop)
    }

    /// Counts the delivery of a pull request.
    pub(super) fn on_delivery(&mut self, number: u64, message: &Received, pending: u64) {
        if let Some(puller) = self.members.get_mut(&number).and_then(Member::puller) {
            puller.on_delivery(message, pending);
        }
    }

    pub(super) fn on_status(&mut self, number: u64, status: &Received) {
        if let Some(member) = self.members.get_mut(&number)
            && member.puller().is_some_and(|puller| puller.on_status(status) == Verdict::Stale)
        {
            member.check_at.get_or_insert_with(clock::monotonic);
        }
    }

    pub(super) fn leave_all(&mut self, account: &Arc<Account>) {
        for member in std::mem::take(&mut self.members).into_values() {
            member.leave(account);
        }
    }
}

impl Connection {
    /// Requests messages for the free slots of the window. Several subscriptions divide them, and each gets at least one. Those
    /// with a backlog leave none to the others, whose messages then wait in the queue.
    pub(super) fn pull_shared(&mut self) {
        let Some(Memberships { members, publisher: Some(publisher), handovers }) =
            self.feed.as_mut().map(|feed| &mut feed.shared)
        else {
            return;
        };
        let taken = self.queue.len() + handovers.len();
        let room =
            if self.queue.bytes() < pull::BYTES_MAX { self.window.room().saturating_sub(taken) } else { 0 };
        let (all, now) = (members.len(), clock::monotonic());
        let busy = members.values_mut().filter_map(Member::puller).filter(|one| one.has_backlog()).count();
        for puller in members.values_mut().filter_map(Member::puller) {
            puller.pull(publisher, room.div_ceil(if puller.has_backlog() { busy } else { all }), now);
        }
        if publisher.staged_bytes() > 0 {
            // With one request for each subscription, there is no need for backpressure.
            drop(publisher.flush());
        }
    }

    /// Leaves the shared subscriptions that were removed, and joins those among `added`.
    pub(super) async fn update_shared(&mut self, added: &[u64]) -> Result<(), StoreError> {
        if let Some(feed) = &mut self.feed {
            let is_gone = |number| self.subscriptions.get(number).is_none();
            let gone = feed.shared.members.extract_if(.., |number, _| is_gone(*number));
            let filters: Vec<String> = gone.map(|(_, member)| member.leave(&self.account)).collect();
            if !filters.is_empty() {
                let left = self.queue.remove(|origin| matches!(origin, Origin::Shared(n) if is_gone(n)));
                left.into_iter().for_each(|queued| feed.refuse(queued.message.reply));
                group::end_unused(&self.account.store, filters).await;
            }
        }
        for number in added {
            self.join(*number).await?;
        }
        Ok(())
    }

    /// Provides the consumers whose check is due.
    pub(super) async fn check_shared(&mut self) -> Result<(), StoreError> {
        let (now, mut due) = (clock::monotonic(), Vec::new());
        for (number, member) in self.feed.iter_mut().flat_map(|feed| &mut feed.shared.members) {
            if member.check_at.is_some_and(|at| at <= now) {
                member.check_at = Some(now + self.account.store.timeout() + CHECK_INTERVAL);
                due.push(*number);
            }
        }
        self.update_shared(&due).await
    }

    async fn join(&mut self, number: u64) -> Result<(), StoreError> {
        let Some(subscription) = self.subscriptions.get(number).filter(|one| one.is_shared()) else {
            return Ok(());
        };
        let store = &self.account.store;
        let feed = self.feed.get_or_insert_with(|| Box::new(Feed::new(store, &self.client)));
        let (name, subscriber) = (group::name(&subscription.filter), feed.inbox.subscriber());
        let listen = |subject: String, queue: &str| {
            subscriber.subscribe(&store.account, subject.as_bytes(), queue.as_bytes(), number | UNREQUESTED)
        };
        feed.shared.publisher.get_or_insert_with(|| store.publisher());
        // This comes first, so that a member which leaves meanwhile does not delete the consumer.
        let member = feed.shared.members.entry(number).or_insert_with(|| Member {
            filter: subscription.filter.clone(),
            _listening: [
                listen(handover::offer_subject(&subscription.filter), ""),
                listen(
                    handover::member_subject(
                        &subscription.filter,
                        &member_token(&self.account, &self.client),
                    ),
                    "",
                ),
            ],
            source: None,
            check_at: None,
        });
        if member.source.is_none() {
            group::wait_for_leavers(store, &subscription.filter).await;
        }
        let rules = rules(&self.client, subscription);
        match group::provide(store, &self.session.record, subscription, &rules).await? {
            Supply::Pull { batch_max } => {
                if member.puller().is_none() {
                    member.source = Some(Source::Pull(Puller::new(store, &name, &subscriber, number)));
                }
                member.puller().into_iter().for_each(|puller| puller.limit_batch(batch_max));
                member.check_at = None;
            }
            Supply::Push => {
                if !matches!(member.source, Some(Source::Push { .. })) {
                    let subject = consumer::deliver_subject(&group::push_name(&subscription.filter));
                    member.source = Some(Source::Push { _subscription: listen(subject, DELIVER_GROUP) });
                }
                member.check_at = Some(clock::monotonic() + CHECK_INTERVAL);
            }
        }
        Ok(())
    }

    /// Leaves a message to the other members if this one has left or may not receive it. Returns whether it did.
    pub(super) fn pass_on(&mut self, number: u64, message: &Received) -> bool {
        let Some(feed) = &mut self.feed else { return false };
        match self.subscriptions.get(number) {
            Some(shared) if self.client.may_subscribe(&message.subject, shared.group.as_bytes()) => {
                return false;
            }
            Some(shared) => {
                let (filter, rules) = (shared.filter.clone(), rules(&self.client, shared));
                let handover = handover::run(Arc::clone(&self.account), filter, rules, message.clone());
                feed.shared.handovers.push(tasks::spawn("MQTT handover", handover));
            }
            None => feed.refuse(message.reply.clone()),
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
        let member = member_token(account, client);
        let response =
            MessageRef { subject: &offer.reply, payload: member.as_bytes(), ..MessageRef::default() };
        account.store.router().send_one(&account.store.account, &offer.reply, response);
    }
}

/// A subject token that is unique to the connection.
fn member_token(account: &Account, client: &Client) -> String {
    format!("{}-{}", account.server, client.info().cid)
}

/// See [`group::Group::rules`].
fn rules(client: &Client, subscription: &Subscription) -> String {
    digest(&client.subscribe_rules(subscription.subjects().map(str::as_bytes)))
}
