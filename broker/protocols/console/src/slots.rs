//! A bound on work of one kind, of which one account can take only a part.

use std::collections::HashMap;
use std::sync::Arc;

use http::StatusCode;
use levee_gateway::Problem;
use levee_protocol::ids::AccountName;
use parking_lot::Mutex;

type Counts = Arc<Mutex<HashMap<AccountName, usize>>>;

pub(crate) struct Slots {
    /// The work, in the plural.
    name: &'static str,
    per_account_max: usize,
    taken: Counts,
}

/// Free again when it is dropped.
pub(crate) struct Slot {
    account: AccountName,
    taken: Counts,
}

/// All accounts together get this multiple of one account's limit.
const TOTAL_FACTOR: usize = 2;

impl Slots {
    pub(crate) fn new(name: &'static str, per_account_max: usize) -> Self {
        Self { name, per_account_max, taken: Counts::default() }
    }

    /// Fails with 429 if the account or the server has no free slot.
    pub(crate) fn take(&self, account: &AccountName) -> Result<Slot, Problem> {
        let mut taken = self.taken.lock();
        let (own, total) = (taken.get(account).copied().unwrap_or(0), taken.values().sum::<usize>());
        let (holder, count) = if own >= self.per_account_max {
            ("account", own)
        } else if total >= self.per_account_max * TOTAL_FACTOR {
            ("server", total)
        } else {
            taken.insert(account.clone(), own + 1);
            return Ok(Slot { account: account.clone(), taken: Arc::clone(&self.taken) });
        };
        let detail = format!("this {holder} has {count} {} already, which is its limit", self.name);
        Err(Problem::new(StatusCode::TOO_MANY_REQUESTS, detail))
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut taken = self.taken.lock();
        if let Some(count) = taken.get_mut(&self.account) {
            *count -= 1;
        }
        taken.retain(|_, count| *count > 0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_account_at_its_limit_leaves_room_for_another() {
        let slots = Slots::new("searches", 1);
        let [a, b, c] = ["A", "B", "C"].map(|name| AccountName::parse(name).unwrap());
        let refusal = |account| slots.take(account).err().map(|problem| problem.detail);

        let first = slots.take(&a).unwrap();
        assert!(refusal(&a).unwrap().starts_with("this account has 1 searches"));
        let _second = slots.take(&b).unwrap();
        assert!(refusal(&c).unwrap().starts_with("this server has 2 searches"));
        drop(first);

        assert_eq!(refusal(&c), None);
    }
}
