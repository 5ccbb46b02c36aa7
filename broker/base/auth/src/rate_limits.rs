//! Token buckets for publishers. The limits of accounts and users are shared by all of their clients on one server,
//! whatever their protocol.
//!
//! Messages are paid for after they are published, because they may exceed any burst. A payment outlives its connection, and a new
//! connection waits for the earlier ones.

use std::num::NonZeroU32;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use futures::future::{BoxFuture, FutureExt as _, join_all, poll_immediate};
use governor::clock::Clock;
use governor::middleware::NoOpMiddleware;
use governor::state::{InMemoryState, NotKeyed};
use governor::{Quota, RateLimiter};
use levee_config::levee::{Rate, RateLimit};
use levee_protocol::ids::AccountName;
use levee_runtime::{clock, tasks};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

/// A bucket counts bytes in units, so that a token takes at least a microsecond and whole nanoseconds are precise enough.
const UNITS_PER_SECOND_MAX: u64 = 1_000_000;
/// A throttled client is read in slices of this fraction of a second, so that it overshoots a limit only by that much.
const SLICES_PER_SECOND: u64 = 100;

/// Why messages are not admitted.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Throttled {
    /// They would be after this time.
    For(Duration),
    /// They are more than the bucket ever holds.
    BeyondBurst,
}

/// The buckets of one limit.
#[derive(Debug)]
pub struct Buckets {
    rate: Rate,
    messages: Option<Bucket>,
    bytes: Option<Bucket>,
    /// The queue of the payments that wait for tokens, and of the clients that wait for a [`Turn`].
    turn: Arc<Semaphore>,
}

/// The time since a bucket was made, by the clock of the timers that wait for its tokens.
#[derive(Debug)]
struct Age(Instant);

impl Clock for Age {
    type Instant = Duration;

    fn now(&self) -> Duration {
        self.0.elapsed()
    }
}

#[derive(Debug)]
struct Bucket {
    limiter: RateLimiter<NotKeyed, InMemoryState, Age, NoOpMiddleware<Duration>>,
    unit: u64,
    capacity: NonZeroU32,
}

impl Bucket {
    fn new(per_second: u64, burst: u64) -> Self {
        let unit = per_second.div_ceil(UNITS_PER_SECOND_MAX).max(1);
        let units = |amount: u64| {
            NonZeroU32::new(u32::try_from(amount.div_ceil(unit)).unwrap_or(u32::MAX))
                .unwrap_or(NonZeroU32::MIN)
        };
        let capacity = units(burst);
        let quota = Quota::per_second(units(per_second)).allow_burst(capacity);
        Self { limiter: RateLimiter::direct_with_clock(quota, Age(clock::monotonic())), unit, capacity }
    }

    fn try_take(&self, amount: u64) -> Result<(), Throttled> {
        let units = u32::try_from(amount.div_ceil(self.unit)).map_err(|_| Throttled::BeyondBurst)?;
        let Some(units) = NonZeroU32::new(units) else { return Ok(()) };
        let outcome = self.limiter.check_n(units).map_err(|_| Throttled::BeyondBurst)?;
        outcome.map_err(|later| Throttled::For(later.wait_time_from(self.limiter.clock().now())))
    }

    async fn take(&self, mut amount: u64) {
        // Other clients may keep the bucket from ever being full.
        let part_max = u64::from(self.capacity.get().div_ceil(2)) * self.unit;
        while amount > 0 {
            let part = amount.min(part_max);
            match self.try_take(part) {
                Err(Throttled::For(wait)) => tokio::time::sleep(wait).await,
                Ok(()) | Err(Throttled::BeyondBurst) => amount -= part,
            }
        }
    }
}

impl Buckets {
    /// Full buckets. That of bytes holds one second.
    #[must_use]
    pub fn new(rate: Rate) -> Self {
        let messages = rate
            .messages_per_second
            .map(|per_second| Bucket::new(per_second, rate.burst.unwrap_or(per_second)));
        Self {
            rate,
            messages,
            bytes: rate.bytes_per_second.map(|per_second| Bucket::new(per_second, per_second)),
            turn: Arc::new(Semaphore::new(1)),
        }
    }

    /// Takes tokens without waiting.
    pub fn try_take(&self, messages: u64, bytes: u64) -> Result<(), Throttled> {
        self.messages.as_ref().map_or(Ok(()), |bucket| bucket.try_take(messages))?;
        self.bytes.as_ref().map_or(Ok(()), |bucket| bucket.try_take(bytes))
    }

    async fn take(&self, messages: u64, bytes: u64) {
        for (bucket, amount) in [(&self.messages, messages), (&self.bytes, bytes)] {
            if let Some(bucket) = bucket {
                bucket.take(amount).await;
            }
        }
    }
}

/// The limits that apply to one client: its user's and its account's.
#[derive(Clone, Debug, Default)]
pub struct Throttle(Vec<Arc<Buckets>>);

impl Throttle {
    /// Takes tokens without waiting.
    pub fn try_take(&self, messages: u64, bytes: u64) -> Result<(), Throttled> {
        self.0.iter().try_for_each(|buckets| buckets.try_take(messages, bytes))
    }

    /// Waits until the tokens are taken.
    pub async fn take(self, messages: u64, bytes: u64) {
        for buckets in &self.0 {
            let mut taken = pin!(buckets.take(messages, bytes));
            if poll_immediate(&mut taken).await.is_none() {
                let _permit = buckets.turn.acquire().await;
                taken.await;
            }
        }
    }

    /// Takes the tokens, also if the client disconnects. Unless they are there, returns a future that waits for that.
    #[must_use]
    pub fn charge(self, messages: u64, bytes: u64) -> Option<BoxFuture<'static, ()>> {
        pay(self.take(messages, bytes).boxed())
    }

    /// Waits until the earlier messages of all clients with these limits are paid for, in the order of arrival.
    pub async fn turn(self) -> Turn {
        let mut permits = Vec::new();
        for buckets in self.0 {
            let permit = Arc::clone(&buckets.turn).acquire_owned().await.expect("it is never closed");
            permits.push((buckets, permit));
        }
        Turn(permits)
    }

    /// The messages and the bytes after which a client should take its tokens; `None` if it has no limit.
    pub fn slice(&self) -> Option<(u64, u64)> {
        let slice =
            |per_second: Option<u64>| per_second.map_or(u64::MAX, |rate| rate.div_ceil(SLICES_PER_SECOND));
        let slices = self
            .0
            .iter()
            .map(|buckets| (slice(buckets.rate.messages_per_second), slice(buckets.rate.bytes_per_second)));
        slices.reduce(|one, other| (one.0.min(other.0), one.1.min(other.1)))
    }
}

/// The right to publish one batch before its tokens are taken.
#[derive(Debug)]
pub struct Turn(Vec<(Arc<Buckets>, OwnedSemaphorePermit)>);

impl Turn {
    /// Like [`Throttle::charge`]. The next turn of each limit begins when that limit has the tokens.
    #[must_use]
    pub fn charge(self, messages: u64, bytes: u64) -> Option<BoxFuture<'static, ()>> {
        let payments = self.0.into_iter().map(|(buckets, permit)| async move {
            buckets.take(messages, bytes).await;
            drop(permit);
        });
        pay(join_all(payments).map(drop).boxed())
    }
}

/// A payment that has to wait continues on a task of its own.
fn pay(mut payment: BoxFuture<'static, ()>) -> Option<BoxFuture<'static, ()>> {
    (&mut payment).now_or_never().is_none().then(|| tasks::spawn("rate limit", payment).map(drop).boxed())
}

/// The configured limits of a server.
#[derive(Debug, Default)]
pub struct RateLimits(ArcSwap<Vec<(RateLimit, Arc<Buckets>)>>);

impl RateLimits {
    /// Applies a configuration. An unchanged limit keeps its tokens. Clients must get their throttles anew.
    pub fn configure(&self, limits: &[RateLimit]) {
        let before = self.0.load();
        let entry = |limit: &RateLimit| {
            let known = before.iter().find(|(known, _)| known == limit).cloned();
            known.unwrap_or_else(|| (limit.clone(), Arc::new(Buckets::new(limit.rate))))
        };
        self.0.store(Arc::new(limits.iter().map(entry).collect()));
    }

    /// The limits of a user's clients.
    #[must_use]
    pub fn of(&self, account: &AccountName, user: &str) -> Throttle {
        let limits = self.0.load();
        // The user's first, so that a throttled user does not use up the account's tokens.
        let of_user = limits.iter().filter(|(limit, _)| limit.user.as_deref() == Some(user));
        let of_account = limits.iter().filter(|(limit, _)| limit.account.as_ref() == Some(account));
        Throttle(of_user.chain(of_account).map(|(_, buckets)| Arc::clone(buckets)).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn users_share_the_tokens_of_their_account() {
        let (limits, account) = (RateLimits::default(), AccountName::global());
        let rate = |burst| Rate { messages_per_second: Some(1), bytes_per_second: None, burst: Some(burst) };
        let configured = [
            RateLimit { account: Some(account.clone()), user: None, rate: rate(100) },
            RateLimit { account: None, user: Some("ann".to_owned()), rate: rate(60) },
        ];
        limits.configure(&configured);
        let take = |user, messages| limits.of(&account, user).try_take(messages, 1 << 30);

        assert_eq!((take("ann", 61), take("ann", 60)), (Err(Throttled::BeyondBurst), Ok(())));
        assert!(matches!(take("ann", 60), Err(Throttled::For(_))));
        limits.configure(&configured);
        assert!(matches!(take("bob", 100), Err(Throttled::For(_))));
        assert_eq!(take("bob", 40), Ok(()));
    }

    #[tokio::test]
    async fn a_turn_waits_for_the_payment_of_a_client_that_is_gone() {
        let rate = Rate { messages_per_second: Some(1), bytes_per_second: None, burst: Some(10) };
        let throttle = Throttle(vec![Arc::new(Buckets::new(rate))]);
        assert!(throttle.clone().charge(10, 0).is_none());
        assert!(throttle.clone().turn().now_or_never().is_some());

        assert!(throttle.clone().charge(1000, 0).is_some());

        assert!(throttle.turn().now_or_never().is_none());
    }
}
