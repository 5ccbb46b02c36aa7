//! This server's copy of where each account's clients belong. JetStream fills it, and the frontends obey it.

use std::collections::{BTreeMap, BTreeSet};

use levee_protocol::api::site::clients::{Home, HomeState};
use levee_protocol::ids::AccountName;
use tokio::sync::watch;

const UNREADABLE: &str = "the record of which site serves this account does not parse; see levee status";

/// The homes of the accounts whose clients were ever moved.
#[derive(Default)]
pub struct Homes(watch::Sender<Known>);

/// The contents of [`Homes`].
#[derive(Default)]
pub struct Known {
    /// This site. A server without JetStream learns it with the homes.
    site: String,
    by_account: BTreeMap<AccountName, Home>,
    /// The accounts whose stored home does not parse. It may be later than any other, so their clients are turned away.
    unreadable: BTreeSet<AccountName>,
}

impl Homes {
    /// Takes a home, unless a later one is known. So they may arrive in any order, and by any way.
    pub fn learn(&self, site: &str, account: &AccountName, home: &Home) {
        let is_news = self.0.send_if_modified(|known| {
            let is_news = known.by_account.get(account) < Some(home);
            if is_news {
                site.clone_into(&mut known.site);
                known.by_account.insert(account.clone(), home.clone());
            }
            is_news
        });
        if is_news {
            match home.refusal(site) {
                Some(why) => tracing::info!("turning the clients of account {account} away: {why}"),
                None => tracing::info!("admitting the clients of account {account}"),
            }
        }
    }

    /// Replaces the accounts whose stored home does not parse.
    pub fn set_unreadable(&self, accounts: BTreeSet<AccountName>) {
        self.0.send_if_modified(|known| {
            let before = std::mem::replace(&mut known.unreadable, accounts);
            for account in known.unreadable.difference(&before) {
                tracing::error!("turning the clients of account {account} away: {UNREADABLE}");
            }
            known.unreadable != before
        });
    }

    /// The accounts whose stored home does not parse.
    pub fn unreadable(&self) -> BTreeSet<AccountName> {
        self.0.borrow().unreadable.clone()
    }

    /// The home of an account.
    pub fn of(&self, account: &AccountName) -> Option<Home> {
        self.0.borrow().by_account.get(account).cloned()
    }

    /// All homes.
    pub fn all(&self) -> BTreeMap<AccountName, Home> {
        self.0.borrow().by_account.clone()
    }

    /// Why this site turns an account's clients away, if it does.
    pub fn refusal(&self, account: &AccountName) -> Option<String> {
        let known = self.0.borrow();
        if known.unreadable.contains(account) {
            return Some(UNREADABLE.to_owned());
        }
        known.by_account.get(account)?.refusal(&known.site)
    }

    /// Whether an account's clients are moving to this site.
    pub fn is_arriving(&self, account: &AccountName) -> bool {
        let known = self.0.borrow();
        known
            .by_account
            .get(account)
            .is_some_and(|home| home.state == HomeState::Moving && home.site == known.site)
    }

    /// Watches for new homes.
    pub fn changes(&self) -> watch::Receiver<Known> {
        self.0.subscribe()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_are_turned_away_while_their_stored_home_does_not_parse() {
        let (homes, account) = (Homes::default(), AccountName::global());
        let home = Home { version: 1, site: "east".into(), others: BTreeSet::new(), state: HomeState::Moved };
        let changes = homes.changes();

        homes.set_unreadable([account.clone()].into());
        assert!(changes.has_changed().unwrap());
        homes.learn("east", &account, &home);

        assert_eq!(homes.refusal(&account).as_deref(), Some(UNREADABLE));
        assert_eq!(homes.refusal(&AccountName::system()), None);
        homes.set_unreadable(BTreeSet::new());
        assert_eq!(homes.refusal(&account), None);
    }
}
