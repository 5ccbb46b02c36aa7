//! Several nodes as one server: how they find each other, what spreads between them, and what happens when one dies
//! or is cut off.
//!
//! Claims that only Levee makes (what it refuses at start) are skipped when another server is tested.

mod accounts;
mod advisories;
mod balancing;
mod certs;
mod copies;
mod cut;
mod failover;
mod handover;
mod health;
mod joining;
mod last_words;
mod leading;
mod moving;
mod moving_at_random;
mod passwords;
mod permissions;
mod placement;
mod proxy;
mod reading;
mod redrive;
mod restoring;
mod spreading;
mod tls;
mod upgrade;
mod waiting;
