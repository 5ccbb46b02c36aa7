//! Adds and removes the accounts and users in `accounts.conf`, and changes passwords.

use anyhow::{Context as _, anyhow, ensure};
use levee_auth::users::Secret;
use levee_config::grammar::outline::{Item, Shape};
use levee_config::{Account, Config};
use levee_protocol::ids::AccountName;

use super::contexts::{self, Login};
use super::directory::ClusterDir;
use super::document::{self, Document, children, entry, quoted};
use super::password::{self, Storage};
use super::{Change, load};
use crate::exit::{Exit, OrInvalid as _};

const NAME_BYTES_MAX: usize = 64;

/// The name of a new account or user. A user's also names its context's file.
pub(super) fn name(text: &str) -> Result<String, String> {
    let is_valid = text.len() <= NAME_BYTES_MAX
        && text.starts_with(|first: char| first.is_ascii_alphanumeric())
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.@".contains(&byte));
    if !is_valid {
        return Err(format!(
            "a name has up to {NAME_BYTES_MAX} ASCII letters, digits and -_.@, and begins with a letter or digit"
        ));
    }
    Ok(text.to_owned())
}

pub(super) fn add_account(
    dir: &mut ClusterDir,
    name: &str,
    user: &str,
    storage: Storage,
) -> anyhow::Result<Change> {
    AccountName::parse(name).with_context(|| format!("account name {name:?}")).or_invalid()?;
    let (config, file) = open(dir)?;
    if let Some(known) =
        config.accounts.iter().find(|account| account.name.as_str().eq_ignore_ascii_case(name))
    {
        return Err(Exit::Invalid.error(anyhow!("the account {} exists already", known.name)));
    }
    check_free(&config, user)?;
    let password = password::random();
    let text =
        format!("{name} {{ users [{}], jetstream: enabled }}", user_entry(user, &storage.stored(&password)?));
    let block = file.find(&["accounts"]).filter(|item| matches!(item.shape, Shape::Block(_)));
    let block = block.ok_or_else(|| not_written(dir, "the block `accounts`"))?;
    store(dir, file.append(block, &text)?)?;
    let context = contexts::store(dir, Login { user, password: &password })?;
    Ok(Change::of(format!("Added the account {name} with the user {user}, whose login is in {context}.")))
}

pub(super) fn remove_account(dir: &mut ClusterDir, name: &str) -> anyhow::Result<Change> {
    let (config, file) = open(dir)?;
    let account = account(&config, name)?;
    ensure!(
        account.name != config.system_account(),
        "{name} is the system account, which the operators need"
    );
    let item = account_item(&file, name).ok_or_else(|| not_written(dir, &format!("the account {name}")))?;
    let after = store(dir, file.remove(item)?)?;
    ensure!(
        self::account(&after, name).is_err(),
        "{name} is defined twice; remove the definition that does not count"
    );
    ensure!(
        !after.lets_strangers_in(),
        "without {name}, the servers would accept clients without a login; add another account first"
    );
    account.users.iter().for_each(|login| contexts::delete(dir, &login.user));
    Ok(Change::of(format!(
        "Removed the account {name} and its users.\n\
         The servers refuse to reload while it has streams, so delete those before you go on."
    )))
}

pub(super) fn add_user(
    dir: &mut ClusterDir,
    account: &str,
    user: &str,
    storage: Storage,
) -> anyhow::Result<Change> {
    let (config, file) = open(dir)?;
    let has_users = !self::account(&config, account)?.users.is_empty();
    check_free(&config, user)?;
    let password = password::random();
    let text = user_entry(user, &storage.stored(&password)?);
    let item = account_item(&file, account).filter(|item| matches!(item.shape, Shape::Block(_)));
    let edited = match (item, item.and_then(|item| entry(children(item), &["users"]))) {
        (_, Some(list)) if matches!(list.shape, Shape::List(_)) => file.append(list, &text)?,
        (Some(item), None) if !has_users => file.append(item, &format!("users [{text}]"))?,
        _ => return Err(not_written(dir, &format!("the list of {account}'s users"))),
    };
    let after = store(dir, edited)?;
    ensure!(check_free(&after, user).is_err(), not_written(dir, &format!("the list of {account}'s users")));
    let context = contexts::store(dir, Login { user, password: &password })?;
    Ok(Change::of(format!("Added the user {user} to the account {account}. Its login is in {context}.")))
}

pub(super) fn remove_user(dir: &mut ClusterDir, user: &str) -> anyhow::Result<Change> {
    let (config, file) = open(dir)?;
    let (account, item) = user_item(dir, &config, &file, user)?;
    let after = store(dir, file.remove(item)?)?;
    ensure!(check_free(&after, user).is_ok(), not_written(dir, &format!("the user {user}")));
    ensure!(
        after.has_credentials(),
        "without {user}, the servers would accept clients without a login; add another user first"
    );
    contexts::delete(dir, user);
    Ok(Change::of(format!(
        "Removed the user {user} from the account {account}. Each server disconnects it at the reload."
    )))
}

pub(super) fn change_password(dir: &mut ClusterDir, user: &str, storage: Storage) -> anyhow::Result<Change> {
    let (config, file) = open(dir)?;
    let (_, item) = user_item(dir, &config, &file, user)?;
    let password = password::random();
    let stored = storage.stored(&password)?;
    let old = entry(children(item), &["password", "pass"]);
    let old = old.with_context(|| format!("the user {user} has no password"))?;
    let was_plain = document::text(old).is_some_and(|old| !Secret::new(old).is_hash());
    let advice = if was_plain && Secret::new(&stored).is_hash() {
        "\nIt is now stored as a hash. If Kafka clients log in with it by SCRAM, repeat this command with --plain."
    } else {
        ""
    };
    let after = store(dir, file.set(&[(old, stored.clone())])?)?;
    let is_changed = after.logins().any(|(login, _)| login.user == user && login.password == stored);
    ensure!(is_changed, not_written(dir, &format!("the password of {user}")));
    let context = contexts::store(dir, Login { user, password: &password })?;
    Ok(Change::of(format!(
        "The new password of {user} is in {context}.\n\
         At the reload, each server disconnects the clients that have the old one.{advice}"
    )))
}

fn open(dir: &ClusterDir) -> anyhow::Result<(Config, Document)> {
    Ok((load::accounts(dir)?, dir.document(&dir.accounts_file())?))
}

/// Returns what the edited file means. Callers compare that with their aim, because an include can override an entry.
fn store(dir: &mut ClusterDir, file: Document) -> anyhow::Result<Config> {
    dir.write(dir.accounts_file(), file.into_bytes());
    load::accounts(dir).context("nothing was changed, because the result would be invalid")
}

fn account<'a>(config: &'a Config, name: &str) -> anyhow::Result<&'a Account> {
    config
        .accounts
        .iter()
        .find(|account| account.name.as_str() == name)
        .with_context(|| {
            let names: Vec<&str> = config.accounts.iter().map(|account| account.name.as_str()).collect();
            format!("there is no account {name}; the accounts are {}", names.join(", "))
        })
        .or_invalid()
}

fn check_free(config: &Config, user: &str) -> anyhow::Result<()> {
    match config.logins().find(|(login, _)| login.user == user) {
        Some((_, account)) => {
            Err(Exit::Invalid.error(anyhow!("the user {user} exists already, in the account {account}")))
        }
        None => Ok(()),
    }
}

fn account_item<'a>(file: &'a Document, name: &str) -> Option<&'a Item> {
    children(file.find(&["accounts"])?).iter().rfind(|item| item.key == name)
}

/// The name of the user's account, and the user's entry.
fn user_item<'a>(
    dir: &ClusterDir,
    config: &Config,
    file: &'a Document,
    user: &str,
) -> anyhow::Result<(String, &'a Item)> {
    let (_, account) = config
        .logins()
        .find(|(login, _)| login.user == user)
        .with_context(|| {
            let names: Vec<&str> = config.logins().map(|(login, _)| login.user.as_str()).collect();
            format!("there is no user {user}; the users are {}", names.join(", "))
        })
        .or_invalid()?;
    let is_user = |item: &&Item| {
        entry(children(item), &["user", "username", "nkey"]).and_then(document::text) == Some(user)
    };
    let list = account_item(file, account.as_str()).and_then(|item| entry(children(item), &["users"]));
    let item = list.and_then(|list| children(list).iter().find(is_user));
    Ok((account.to_string(), item.ok_or_else(|| not_written(dir, &format!("the user {user}")))?))
}

fn user_entry(user: &str, stored: &str) -> String {
    format!("{{ user: {}, password: {} }}", quoted(user), quoted(stored))
}

fn not_written(dir: &ClusterDir, what: &str) -> anyhow::Error {
    anyhow!(
        "{what} is not written out in the `accounts` of {}; if it comes from a variable or an include, edit it by hand",
        dir.accounts_file().display()
    )
}
