//! `levee { event_gateway { aws_credentials: [...] } }`: files with AWS credentials that another program renews, and the accounts whose
//! triggers may sign with them.

use std::collections::BTreeSet;
use std::path::PathBuf;

use levee_config::Config;
use levee_config::grammar::{Element, Entry, Problem, Value};
use levee_config::options::{all_or_problems, each, mismatch, other, text, texts};
use levee_protocol::ids::AccountName;

const ALL: &str = "*";

/// One entry of the list. Servers compare a hash of its `Debug` form, so its names must not change.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct AwsCredentials {
    /// What triggers call it.
    pub(crate) name: String,
    /// It has the output of a `credential_process`, and need not exist when the server starts.
    pub(crate) file: PathBuf,
    accounts: BTreeSet<String>,
}

impl AwsCredentials {
    /// Whether the triggers of an account may use it.
    #[must_use]
    pub(crate) fn allows(&self, account: &AccountName) -> bool {
        self.accounts.contains(ALL) || self.accounts.contains(account.as_str())
    }
}

/// `path` is the full name of the key.
pub(super) fn read(
    config: &mut Config,
    entry: &Entry,
    path: &str,
) -> Result<Vec<AwsCredentials>, Vec<Problem>> {
    let Value::List(list) = &entry.value else { return Err(vec![mismatch(entry, "a list")]) };
    let mut all: Vec<AwsCredentials> = Vec::new();
    for element in list {
        let one = read_one(config, element, path)?;
        if all.iter().any(|earlier| earlier.name == one.name) {
            return Err(vec![element.problem(format!("aws_credentials has the name {:?} twice", one.name))]);
        }
        all.push(one);
    }
    Ok(all)
}

fn read_one(config: &mut Config, element: &Element, path: &str) -> Result<AwsCredentials, Vec<Problem>> {
    let malformed = || {
        let example = r#"{ name: billing, file: "/run/aws/billing.json", accounts: [APP] }"#;
        vec![element.problem(format!("an entry of aws_credentials is a block such as {example}"))]
    };
    let Value::Block(block) = &element.value else { return Err(malformed()) };
    let (mut name, mut file, mut accounts) = (None, None, None::<BTreeSet<String>>);
    all_or_problems(each(block, |entry, key| {
        let done = match key {
            "name" => text(entry).map(|found| name = Some(found)),
            "file" => text(entry).map(|found| file = Some(PathBuf::from(found))),
            "accounts" => texts(entry)
                .map(|names| accounts = Some(names.into_iter().map(|(_, name)| name.to_owned()).collect())),
            _ => other(config, entry, key, &[], &[], &format!("{path}.")),
        };
        done.map_err(|problem| vec![problem])
    }))?;
    let ((name, file), accounts) = name.zip(file).zip(accounts).ok_or_else(malformed)?;
    Ok(AwsCredentials { name, file, accounts })
}
