//! `{{account-hash()}}` and its relatives. Unlike the functions of a transform, they are replaced once, when a mapping,
//! an export, an import or a leaf link's deny list takes effect.

use levee_protocol::api::stream_source::short_hash;

/// The accounts that the functions in a subject can name.
#[derive(Clone, Copy, Debug)]
pub struct AccountHashes<'a> {
    /// `{{account-hash()}}`: the account that has the setting.
    pub account: &'a str,
    /// `{{account-hash-import()}}`: the exporter, in an import.
    pub exporter: Option<&'a str>,
    /// `{{account-hash-leaf-remote()}}`: the account at the other end, in a deny list of a leaf link.
    pub leaf_remote: Option<&'a str>,
}

/// Why a token of a subject cannot be replaced.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub enum InvalidFunction {
    /// Taken literally, it would match nothing.
    #[error(
        "unknown function {0:?}: the account-hash functions are allowed here, as whole tokens without arguments"
    )]
    Unknown(String),
    /// Its account is not known in this place.
    #[error("the function {0:?} is available only {1}")]
    Unavailable(String, &'static str),
}

impl<'a> AccountHashes<'a> {
    /// For a mapping or an export of an account.
    #[must_use]
    pub fn of(account: &'a str) -> Self {
        Self { account, exporter: None, leaf_remote: None }
    }

    /// Replaces the functions in a subject, and refuses any other function.
    pub fn expand(self, subject: &str) -> Result<String, InvalidFunction> {
        let expanded = self.expand_destination(subject)?;
        let is_function = |token: &&str| token.split_once("{{").is_some_and(|(_, rest)| rest.contains("}}"));
        if let Some(token) = expanded.split('.').find(is_function) {
            return Err(InvalidFunction::Unknown(token.to_owned()));
        }
        Ok(expanded)
    }

    /// Replaces the functions in the destination of a transform, which checks the remaining ones.
    pub fn expand_destination(self, subject: &str) -> Result<String, InvalidFunction> {
        let tokens: Result<Vec<_>, _> = subject.split('.').map(|token| self.token(token)).collect();
        Ok(tokens?.join("."))
    }

    fn token(self, token: &str) -> Result<String, InvalidFunction> {
        let call = token.replace(' ', "").to_ascii_lowercase();
        let unavailable = |place| InvalidFunction::Unavailable(token.to_owned(), place);
        let account = match call.as_str() {
            "{{account-hash()}}" => self.account,
            "{{account-hash-import()}}" => self.exporter.ok_or_else(|| unavailable("in an import"))?,
            "{{account-hash-leaf-remote()}}" => {
                self.leaf_remote.filter(|name| !name.is_empty()).ok_or_else(|| {
                    unavailable("in a deny list of a leaf link whose other end names its account")
                })?
            }
            _ if call.contains("{{account-hash") => return Err(InvalidFunction::Unknown(token.to_owned())),
            _ => return Ok(token.to_owned()),
        };
        Ok(short_hash(account))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_function_gives_the_hash_of_its_account() {
        let hashes = AccountHashes { account: "A", exporter: Some("B"), leaf_remote: Some("C") };

        let expanded =
            hashes.expand("{{ Account-Hash() }}.{{account-hash-import()}}.{{account-hash-leaf-remote()}}.>");

        assert_eq!(expanded.unwrap(), format!("NUmM6cRx.{}.{}.>", short_hash("B"), short_hash("C")));
    }

    #[test]
    fn a_function_is_never_taken_literally() {
        let hashes = AccountHashes::of("A");
        for token in ["{{account-hash(1)}}", "x{{account-hash()}}", "{{account-hash-import()}}"] {
            assert!(hashes.expand_destination(token).is_err(), "{token}");
        }
        assert_eq!(hashes.expand("a.{{name()}}"), Err(InvalidFunction::Unknown("{{name()}}".to_owned())));
        assert_eq!(hashes.expand_destination("a.{{wildcard(1)}}").unwrap(), "a.{{wildcard(1)}}");
    }
}
