//! Keys that a file repeats.
//!
//! nats-server keeps the last of them and discards the others, and so does Levee, with a note that names the lost settings. A
//! repeat that would drop users or permissions is refused. Repeated `levee` blocks are merged, and so are the blocks inside them.

use std::collections::{HashMap, HashSet};
use std::mem::take;

use super::{Block, Entry, Problem, Value};

const LEVEE: &str = "levee";
/// Other names of top-level blocks.
const ALIASES: [(&str, &str); 3] = [("leaf", "leafnodes"), ("maps", "mappings"), ("ws", "websocket")];
/// Other names of the rules in a block of permissions.
const RULE_ALIASES: [(&str, &str); 4] =
    [("pub", "publish"), ("import", "publish"), ("sub", "subscribe"), ("export", "subscribe")];
/// The keys whose values are permissions. In a user, so is `authorization`.
const PERMISSIONS: [&str; 8] = [
    "permission",
    "permissions",
    "default_permission",
    "default_permissions",
    "deny_import",
    "deny_imports",
    "deny_export",
    "deny_exports",
];
/// The keys that say who may connect.
const USERS: [&str; 9] =
    ["users", "user", "username", "nkey", "token", "auth_callout", "auth_hook", "verify", "verify_and_map"];
/// The most settings that one note names.
const NAMED_MAX: usize = 20;

/// Merges the `levee` blocks of a file into the first.
pub(super) fn merge_levee_blocks(file: Block) -> Block {
    merge(file, |name| name == LEVEE)
}

/// Merges the repeated blocks whose lowercase key `selects` accepts, and all repeated blocks inside them.
fn merge(block: Block, selects: fn(&str) -> bool) -> Block {
    let (mut merged, mut places) = (Block::default(), HashMap::<String, usize>::new());
    for entry in block.entries {
        let name = entry.key.to_ascii_lowercase();
        let first = places.get(&name).filter(|_| !entry.is_variable());
        match (first.map(|&at| &mut merged.entries[at].value), entry.value) {
            (Some(Value::Block(first)), Value::Block(later)) => {
                later.entries.into_iter().for_each(|inner| first.insert(inner));
            }
            (_, value) => {
                if selects(&name) {
                    places.insert(name, merged.entries.len());
                }
                merged.insert(Entry { value, ..entry });
            }
        }
    }
    for at in places.into_values() {
        if let Value::Block(inner) = &mut merged.entries[at].value {
            *inner = merge(take(inner), |_| true);
        }
    }
    merged
}

/// Where a block is, which decides what counts as a repeat in it.
#[derive(Clone, Copy, Eq, PartialEq)]
enum Place {
    /// Keys ignore case, and some blocks have two names.
    Top,
    /// A single value may have been replaced by merging, so that is reported too.
    Levee,
    /// Keys ignore case, and no value may be lost.
    Permissions,
    /// Keys may be names, such as those of accounts.
    Other,
}

/// A note for each block or list that a later one replaces, or the repeats that would drop users or permissions. Both name keys but
/// no values, which may be secrets.
pub(crate) fn check(file: &Block) -> Result<Vec<String>, Vec<Problem>> {
    let mut found = Found::default();
    found.in_block(file, "", Place::Top);
    if found.problems.is_empty() { Ok(found.notes) } else { Err(found.problems) }
}

#[derive(Default)]
struct Found {
    notes: Vec<String>,
    problems: Vec<Problem>,
}

impl Found {
    fn in_block(&mut self, block: &Block, prefix: &str, place: Place) {
        let last: HashMap<String, &Entry> =
            block.entries.iter().map(|entry| (canonical_name(&entry.key, place), entry)).collect();
        for entry in &block.entries {
            let (name, path) = (canonical_name(&entry.key, place), format!("{prefix}{}", entry.key));
            let later = last[&name];
            if std::ptr::eq(entry, later) {
                self.in_value(&entry.value, &path, place.inside(&name, prefix));
            } else if entry.is_variable() {
                // Its value was used where the variable stands.
            } else if drops_access(
                entry,
                Some(&later.value),
                place.inside(&name, prefix) == Place::Permissions,
            ) {
                self.problems.push(later.problem(format!(
                    "{path} replaces the one at {}, which would drop users or permissions; write it once",
                    entry.at
                )));
            } else {
                self.notes.extend(note(entry, later, &path, place));
            }
        }
    }

    fn in_value(&mut self, value: &Value, path: &str, place: Place) {
        match value {
            Value::Block(block) => self.in_block(block, &format!("{path}."), place),
            Value::List(list) => list.iter().for_each(|element| self.in_value(&element.value, path, place)),
            _ => {}
        }
    }
}

impl Place {
    /// The place of the value of a key that is here, below `prefix`.
    fn inside(self, name: &str, prefix: &str) -> Self {
        let is_of_user = name == "authorization" && prefix.ends_with("users.");
        match self {
            Self::Top if name == LEVEE => Self::Levee,
            Self::Levee | Self::Permissions => self,
            Self::Top | Self::Other if is_of_user || is_one_of(name, &PERMISSIONS) => Self::Permissions,
            Self::Top | Self::Other => Self::Other,
        }
    }
}

fn is_one_of(key: &str, names: &[&str]) -> bool {
    names.iter().any(|name| key.eq_ignore_ascii_case(name))
}

/// Whether `earlier` has users or permissions that the value which replaces it lacks. `is_access` says that all of it is such.
fn drops_access(earlier: &Entry, later: Option<&Value>, is_access: bool) -> bool {
    let is_access = is_access || is_one_of(&earlier.key, &PERMISSIONS) || is_one_of(&earlier.key, &USERS);
    value_drops_access(&earlier.value, later, is_access)
}

fn value_drops_access(earlier: &Value, later: Option<&Value>, is_access: bool) -> bool {
    match earlier {
        Value::Block(block) => block.entries().any(|entry| {
            let kept = match later {
                Some(Value::Block(later)) => later.entry(&entry.key).map(|kept| &kept.value),
                _ => None,
            };
            drops_access(entry, kept, is_access)
        }),
        Value::List(list) => {
            let kept: HashSet<_> = match later {
                Some(Value::List(later)) => later.iter().map(|one| text_of(&one.value)).collect(),
                _ => HashSet::new(),
            };
            let mut lost = list.iter().filter(|one| !kept.contains(&text_of(&one.value)));
            lost.any(|one| value_drops_access(&one.value, None, is_access))
        }
        // As in `verify: false`.
        Value::Bool(false) => false,
        value => is_access && !later.is_some_and(|later| is_same(value, later)),
    }
}

fn canonical_name(key: &str, place: Place) -> String {
    let aliases: &[(&str, &str)] = match place {
        Place::Top => &ALIASES,
        Place::Permissions => &RULE_ALIASES,
        Place::Levee | Place::Other => return key.to_owned(),
    };
    let key = key.to_ascii_lowercase();
    aliases.iter().find(|(alias, _)| *alias == key).map_or(key, |(_, name)| (*name).to_owned())
}

fn note(earlier: &Entry, later: &Entry, path: &str, place: Place) -> Option<String> {
    let (kind, loss) = match &earlier.value {
        Value::Block(block) => {
            let mut lost = Vec::new();
            find_lost(block, Some(&later.value), "", &mut lost);
            // Blocks with different spellings are both applied, and the second resets most settings.
            ("block", describe_loss(&lost, if earlier.key == later.key { "are" } else { "may be" }))
        }
        value if is_same(value, &later.value) => return None,
        Value::List(_) => ("list", "its items are lost".to_owned()),
        _ if place == Place::Levee => ("setting", "its value is lost".to_owned()),
        _ => return None,
    };
    Some(format!("{}: {path} replaces the {kind} at {}, and {loss}; write it once", later.at, earlier.at))
}

/// Collects the paths of the settings that `later` lacks or changes.
fn find_lost(earlier: &Block, later: Option<&Value>, prefix: &str, lost: &mut Vec<String>) {
    for entry in earlier.entries() {
        let kept = match later {
            Some(Value::Block(block)) => block.entry(&entry.key).map(|kept| &kept.value),
            _ => None,
        };
        match &entry.value {
            Value::Block(inner) if matches!(kept, Some(Value::Block(_))) => {
                find_lost(inner, kept, &format!("{prefix}{}.", entry.key), lost);
            }
            value if kept.is_some_and(|kept| is_same(value, kept)) => {}
            _ => lost.push(format!("{prefix}{}", entry.key)),
        }
    }
}

fn describe_loss(lost: &[String], verb: &str) -> String {
    match lost.split_at(lost.len().min(NAMED_MAX)) {
        ([], _) => "repeats all its settings".to_owned(),
        (named, []) => format!("these settings {verb} lost: {}", named.join(", ")),
        (named, rest) => format!("these settings {verb} lost: {} and {} more", named.join(", "), rest.len()),
    }
}

/// Compares values without their positions.
fn is_same(one: &Value, other: &Value) -> bool {
    text_of(one) == text_of(other)
}

fn text_of(value: &Value) -> Option<String> {
    serde_json::to_string(value).ok()
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use crate::levee::ConsoleMode;
    use crate::tests::Memory;
    use crate::{Config, ConfigError, Flags};

    fn load(text: &str) -> Config {
        try_load(text).unwrap()
    }

    fn try_load(text: &str) -> Result<Config, ConfigError> {
        let included = "levee { console: off }\njetstream { domain: hub }".to_owned();
        let source = Memory(HashMap::from([("c", text.to_owned()), ("other", included)]));
        let flags = Flags::parse(vec!["-c".to_owned(), "c".to_owned()]).unwrap();
        Config::load(Config::default(), &flags, &source)
    }

    #[test]
    fn levee_blocks_are_merged_at_every_depth() {
        let apart = load("levee { console: off, scrub { rate: 2MB } }\nLevee { scrub { interval: 2h } }");
        let together = load("levee { console: off, scrub { rate: 2MB, interval: 2h } }");

        assert_eq!((apart.levee.console, apart.levee.scrub.rate), (ConsoleMode::Off, 2 << 20));
        assert_eq!(apart, together);
    }

    #[test]
    fn an_included_file_counts_like_the_including_one() {
        let config = load("include other\nlevee { balance_leaders: false }\njetstream {}");

        assert_eq!((config.levee.console, config.levee.balance_leaders), (ConsoleMode::Off, false));
        assert_eq!(
            config.notes,
            [
                "c:3:1: jetstream replaces the block at other:2:1, and these settings are lost: domain; write it once"
            ]
        );
    }

    #[test]
    fn the_last_block_of_nats_server_wins_and_the_note_has_no_secret() {
        let config = load(
            "jetstream { key: a-secret-of-thirty-two-bytes-or-more, domain: d, limits { max_ack_pending: 1 } }\n\
             jetstream { domain: d, limits {} }",
        );

        assert_eq!(config.jetstream.unwrap().encryption, None);
        assert!(config.warnings.is_empty(), "`-t` would fail");
        assert_eq!(
            config.notes,
            [
                "c:2:1: jetstream replaces the block at c:1:0, and these settings are lost: key, limits.max_ack_pending; \
              write it once"
            ]
        );
    }

    #[test]
    fn every_kind_of_repeat_has_one_note() {
        for (text, expected) in [
            ("jetstream { domain: d }\njetstream: enabled", "are lost: domain"),
            ("jetstream { domain: d }\nJetStream {}", "may be lost: domain"),
            ("leaf { port: 7422 }\nleafnodes { port: 7423 }", "may be lost: port"),
            ("jetstream {}\njetstream {}", "repeats all its settings"),
            ("accounts { A { jetstream: enabled }, A {} }", "accounts.A replaces the block"),
            ("server_tags: [a]\nserver_tags: [b]", "server_tags replaces the list"),
            (
                "levee { console: off }\nlevee { console: read_write }",
                "levee.console replaces the setting at c:1:8",
            ),
        ] {
            let notes = load(text).notes;

            assert!(matches!(&notes[..], [note] if note.contains(expected)), "{text}: {notes:?}");
        }
    }

    #[test]
    fn a_repeat_that_drops_users_or_permissions_is_refused() {
        let ann = "{ user: ann, password: hidden }";
        let with = |settings: &str| {
            format!("authorization {{ users [{{ user: ann, password: hidden, {settings} }}] }}")
        };
        for text in [
            format!("authorization {{ users [{ann}] }}\nauthorization {{ timeout: 3 }}"),
            format!("accounts {{ A {{ users [{ann}] }} }}\naccounts {{ B {{}} }}"),
            format!("accounts {{ A {{ users [{ann}], users [] }} }}"),
            "authorization { token: hidden }\nAuthorization { timeout: 3 }".to_owned(),
            "leaf { authorization { user: a, password: hidden } }\nleafnodes { port: 7422 }".to_owned(),
            with("permissions { publish: a }, permissions { subscribe: b }"),
            with("permissions { publish { deny: a, deny: b } }"),
            with("authorization { pub { deny: [a] }, publish: b }"),
        ] {
            let error = try_load(&text).unwrap_err().to_string();

            assert!(
                error.contains("would drop users or permissions") && !error.contains("hidden"),
                "{text}: {error}"
            );
        }
        for text in [
            format!("authorization {{ timeout: 3 }}\nauthorization {{ users [{ann}] }}"),
            with("permissions { publish { deny: [a], deny: [b, a] } }"),
        ] {
            assert_eq!(load(&text).notes.len(), 1, "{text}");
        }
    }

    #[test]
    fn overridden_values_variables_and_similar_names_have_no_note() {
        for text in [
            "port: 1\nport: 2",
            "accounts { a {}, A {} }",
            "levee { console: off }\nlevee { console: off }",
            "V: { rate: 2MB }\nlevee { scrub: $V }\nV: { domain: d }\njetstream: $V",
        ] {
            assert_eq!(load(text).notes, [""; 0], "{text}");
        }
    }
}
