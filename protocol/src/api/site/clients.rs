//! Which site serves an account's clients (broker/design/sites.md). Feature level 6.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The most sites that a [`Home`] names besides its own.
pub const OTHERS_MAX: usize = 64;
/// A client that pings less often stays with a dead server for half a minute or more.
pub const SLOW_PING_INTERVAL: Duration = Duration::from_secs(10);
/// The most descriptions in [`SlowClients`].
pub const SLOW_NAMES_MAX: usize = 20;

/// Where an account's clients belong. The greater of two wins. Field names are stored, and sent between sites.
#[derive(Clone, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
pub struct Home {
    /// The time of the decision in nanoseconds, but higher than any version that its site knew.
    pub version: i64,
    /// The site that serves them.
    pub site: String,
    /// The sites that have given them up.
    pub others: BTreeSet<String>,
    /// Which of these sites admit them now.
    pub state: HomeState,
}

/// Which sites admit an account's clients.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum HomeState {
    /// None, because the streams are changing their roles.
    Moving,
    /// Only [`Home::site`].
    Moved,
    /// All, as if they had never been moved.
    Anywhere,
}

impl Home {
    /// The sites that it binds. It does not concern other linked sites, such as those at the edge.
    pub fn sites(&self) -> impl Iterator<Item = &str> {
        std::iter::once(&self.site).chain(&self.others).map(String::as_str)
    }

    /// Whether it binds this site.
    #[must_use]
    pub fn names(&self, site: &str) -> bool {
        self.sites().any(|named| named == site)
    }

    /// Why a site turns the clients away, if it does.
    #[must_use]
    pub fn refusal(&self, site: &str) -> Option<String> {
        match self.state {
            HomeState::Moving => {
                Some(format!("the clients of this account are moving to site {}", self.site))
            }
            HomeState::Moved if self.others.contains(site) => {
                Some(format!("the clients of this account have moved to site {}", self.site))
            }
            HomeState::Moved | HomeState::Anywhere => None,
        }
    }
}

/// Whether a connection of this name is one of the `levee` commands, which every site admits. Connectors are applications.
#[must_use]
pub fn is_command(name: &str) -> bool {
    name.starts_with("levee ") && !name.starts_with("levee connect ")
}

/// Asks for a [`ClientsStatus`].
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub struct ClientsQuery {
    /// What it is to contain.
    pub clients: Detail,
}

/// How much a [`ClientsStatus`] contains.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Detail {
    /// Only the home, which needs no other server.
    Home,
    /// The census too.
    Census,
}

/// An account's clients in one site.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct ClientsStatus {
    /// `None` if they were never moved.
    pub home: Option<Home>,
    /// Of the servers that responded.
    pub census: Census,
}

/// Counts of an account's connections.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Census {
    /// Those that a move sends away.
    pub connections: u64,
    /// By fenced stream or standby, those that have recently written to it.
    pub misdirected: BTreeMap<String, u64>,
    /// Those that would be slow to notice the loss of their server.
    #[serde(skip_serializing_if = "SlowClients::is_empty")]
    pub slow: SlowClients,
}

/// The NATS and MQTT connections that ping less often than every [`SLOW_PING_INTERVAL`].
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub struct SlowClients {
    /// How many there are.
    pub count: u64,
    /// The counts of the first [`SLOW_NAMES_MAX`] descriptions, each of which has a name, a library and a host.
    pub names: BTreeMap<String, u64>,
}

impl SlowClients {
    /// Counts one connection.
    pub fn add(&mut self, description: String) {
        self.merge(Self { count: 1, names: [(description, 1)].into() });
    }

    /// Adds those of another server.
    pub fn merge(&mut self, other: Self) {
        self.count += other.count;
        for (name, count) in other.names {
            *self.names.entry(name).or_default() += count;
        }
        // Every server drops the same end, so the counts that remain are complete.
        while self.names.len() > SLOW_NAMES_MAX {
            self.names.pop_last();
        }
    }

    /// Whether there are none.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.count == 0
    }
}

/// Gives an account's clients another [`Home`]. The response comes when this site's servers act on it.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct MoveRequest {
    /// Its state.
    pub clients: HomeState,
    /// The site that gives them up.
    pub from: String,
    /// The site that serves them. One of the two receives the request.
    pub to: String,
    /// Waits for the other site's servers too. That site learns of the move in any case, once it is reachable.
    #[serde(default)]
    pub confirm: bool,
}

/// The response to a [`MoveRequest`].
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct Moved {
    /// Why the other site has not confirmed the move, if it was asked to.
    pub unconfirmed: Option<String>,
}
