//! Expands the placeholders in the permission templates of scoped signing keys.

use levee_protocol::subject::is_valid_filter;

use crate::jwt::{AccountClaims, PermissionClaims, Rules, Token, UserClaims};

/// The subjects that one list of a template may expand to.
const SUBJECTS_MAX: usize = 4096;

/// The permissions of `user` under a template.
///
/// An allowed subject that does not expand is dropped, and if none remains, everything is denied. A denied subject that
/// does not expand is an error, because dropping it would allow more.
pub fn expand(
    template: &PermissionClaims,
    user: &Token<UserClaims>,
    account: &Token<AccountClaims>,
) -> Result<PermissionClaims, String> {
    let values = Values { user, account };
    Ok(PermissionClaims {
        publish: values.rules(&template.publish)?,
        subscribe: values.rules(&template.subscribe)?,
        responses: template.responses,
    })
}

struct Values<'a> {
    user: &'a Token<UserClaims>,
    account: &'a Token<AccountClaims>,
}

impl Values<'_> {
    fn rules(&self, template: &Rules) -> Result<Rules, String> {
        let mut rules = Rules::default();
        for pattern in &template.allow {
            let subjects = self.subjects(pattern, SUBJECTS_MAX.saturating_sub(rules.allow.len()))?;
            rules.allow.extend(subjects.into_iter().filter(|subject| is_valid(subject, pattern)));
        }
        for pattern in &template.deny {
            let subjects = self.subjects(pattern, SUBJECTS_MAX.saturating_sub(rules.deny.len()))?;
            if subjects.is_empty() || !subjects.iter().all(|subject| is_valid(subject, pattern)) {
                return Err(format!("the denied subject {pattern:?} does not expand to valid subjects"));
            }
            rules.deny.extend(subjects);
        }
        if rules.allow.is_empty() && !template.allow.is_empty() {
            rules.deny.push(">".to_owned());
        }
        Ok(rules)
    }

    /// Every combination of the values of the placeholders. Values are never expanded themselves.
    fn subjects(&self, pattern: &str, count_max: usize) -> Result<Vec<String>, String> {
        let (mut subjects, mut rest) = (vec![String::new()], pattern);
        while let Some((literal, after)) = rest.split_once("{{")
            && let Some((call, after)) = after.split_once("}}")
        {
            let values = self.of(call.trim()).ok_or_else(|| format!("unknown function in {pattern:?}"))?;
            if subjects.len().saturating_mul(values.len()) > count_max {
                return Err(format!("the template expands to more than {SUBJECTS_MAX} subjects"));
            }
            let extended = |start: &String| {
                values.iter().map(|value| format!("{start}{literal}{value}")).collect::<Vec<_>>()
            };
            subjects = subjects.iter().flat_map(extended).collect();
            rest = after;
        }
        Ok(subjects.into_iter().map(|start| start + rest).collect())
    }

    fn of(&self, call: &str) -> Option<Vec<&str>> {
        let (function, argument) = call.strip_suffix(')')?.split_once('(')?;
        Some(match (function.to_ascii_lowercase().as_str(), argument.trim()) {
            ("name", "") => vec![self.user.name.as_str()],
            ("subject", "") => vec![self.user.subject.as_str()],
            ("account-name", "") => vec![self.account.name.as_str()],
            ("account-subject", "") => vec![self.account.subject.as_str()],
            ("tag", key) => tag_values(&self.user.claims.tags, key),
            ("account-tag", key) => tag_values(&self.account.claims.tags, key),
            _ => return None,
        })
    }
}

fn tag_values<'a>(tags: &'a [String], key: &str) -> Vec<&'a str> {
    let pairs = tags.iter().filter_map(|tag| tag.split_once(':'));
    pairs.filter(|(name, _)| name.eq_ignore_ascii_case(key)).map(|(_, value)| value).collect()
}

/// Whether an expansion is a subject, with a queue group only if the pattern has one.
fn is_valid(expanded: &str, pattern: &str) -> bool {
    let outside_placeholders =
        pattern.split("{{").map(|part| part.split_once("}}").map_or(part, |(_, rest)| rest));
    let spaces: usize = outside_placeholders.map(|part| part.matches(' ').count()).sum();
    expanded.matches(' ').count() == spaces
        && expanded.split(' ').all(|word| is_valid_filter(word.as_bytes()))
}
