//! The secret keys of an account. They are resources in the meta state, so every server has them.

use levee_meta::nodes::Nodes;
use levee_meta::resources;
use levee_protocol::api::code;
use levee_protocol::command::meta::ResourceChange;
use levee_protocol::ids::AccountName;
use ring::rand::{SecureRandom as _, SystemRandom};
use serde::{Deserialize, Serialize};

use crate::catalog::KEYS;
use crate::problem::Problem;

pub(crate) type Key = [u8; 32];

/// The stored document of a key.
#[derive(Deserialize, Serialize)]
struct StoredKey {
    key: Key,
}

pub(crate) fn find(nodes: &Nodes, account: &AccountName, name: &str) -> Option<Key> {
    let read = |body: &str| serde_json::from_str::<StoredKey>(body).ok();
    Some(nodes.meta().read(|meta| read(&meta.resource(account, &path(name))?.body))?.key)
}

/// The key of this name, which its first use creates.
pub(crate) async fn provide(nodes: &Nodes, account: &AccountName, name: &str) -> Result<Key, Problem> {
    if let Some(key) = find(nodes, account, name) {
        return Ok(key);
    }
    let body = serde_json::to_string(&StoredKey { key: random()? }).expect("a key is plain data");
    let change = ResourceChange { account: account.clone(), path: path(name), revision: 0, body: Some(body) };
    match resources::change(nodes, change).await {
        // Another request has created it.
        Err(error) if error.err_code == code::RESOURCE_CHANGED => resources::catch_up(nodes).await?,
        created => created?,
    }
    find(nodes, account, name)
        .ok_or_else(|| Problem::unavailable(format_args!("the account's key for {name} was deleted")))
}

pub(crate) fn random<const N: usize>() -> Result<[u8; N], Problem> {
    let mut bytes = [0; N];
    SystemRandom::new()
        .fill(&mut bytes)
        .map_err(|_| Problem::unavailable("the system has no random numbers"))?;
    Ok(bytes)
}

fn path(name: &str) -> Vec<String> {
    vec![KEYS.to_owned(), name.to_owned()]
}
