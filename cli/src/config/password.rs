//! New passwords, and the form in which `accounts.conf` holds them.

use anyhow::Context as _;

/// bcrypt's lowest cost. A higher one protects passwords that can be guessed, and would only slow down the logins with these.
const COST: u32 = 4;

/// How a password is stored.
#[derive(Clone, Copy, Debug, clap::Args)]
pub(super) struct Storage {
    /// Store the password itself instead of its hash. Kafka clients that log in with SCRAM need that.
    #[arg(long)]
    plain: bool,
}

impl Storage {
    pub(super) fn stored(self, password: &str) -> anyhow::Result<String> {
        if self.plain { Ok(password.to_owned()) } else { hash(password) }
    }
}

/// 128 bits from a cryptographic generator that the operating system seeds.
pub(crate) fn random() -> String {
    format!("{:032x}", rand::random::<u128>())
}

/// Only for a password from [`random`].
pub(crate) fn hash(password: &str) -> anyhow::Result<String> {
    bcrypt::hash(password, COST).context("can not hash the password")
}
