//! Keys that a file repeats.
//!
//! nats-server keeps the last of them and discards the others, and so does Levee, with a note that names the lost settings. The
//! exception is Levee's own block: repeated `levee` blocks are merged, and so are the blocks inside them.

use std::collections::HashMap;
use std::mem::take;

use super::{Block, Entry, Value};

const LEVEE: &str = "levee";
/// Other names of top-level blocks.
const ALIASES: [(&str, &str); 3] = [("leaf", "leafnodes"), ("maps", "mappings"), ("ws", "websocket")];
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
    /// Keys may be names, such as those of accounts.
    Other,
}

/// A note for each block or list that a later one replaces. Notes name keys but no values, which may be secrets.
pub(crate) fn notes(file: &Block) -> Vec<String> {
    let mut notes = Vec::new();
    note_block(file, "", Place::Top, &mut notes);
    notes
}

fn note_block(block: &Block, prefix: &str, place: Place, notes: &mut Vec<String>) {
    let last: HashMap<String, &Entry> =
        block.entries.iter().map(|entry| (canonical_name(&entry.key, place), entry)).collect();
    for entry in &block.entries {
        let (name, path) = (canonical_name(&entry.key, place), format!("{prefix}{}", entry.key));
        let later = last[&name];
        if std::ptr::eq(entry, later) {
            let is_levee = place == Place::Levee || (place == Place::Top && name == LEVEE);
            note_value(&entry.value, &path, if is_levee { Place::Levee } else { Place::Other }, notes);
        } else if !entry.is_variable() {
            notes.extend(note(entry, later, &path, place));
        }
    }
}

fn note_value(value: &Value, path: &str, place: Place, notes: &mut Vec<String>) {
    match value {
        Value::Block(block) => note_block(block, &format!("{path}."), place, notes),
        Value::List(list) => list.iter().for_each(|element| note_value(&element.value, path, place, notes)),
        _ => {}
    }
}

fn canonical_name(key: &str, place: Place) -> String {
    if place != Place::Top {
        return key.to_owned();
    }
    let key = key.to_ascii_lowercase();
    ALIASES.iter().find(|(alias, _)| *alias == key).map_or(key, |(_, name)| (*name).to_owned())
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
    serde_json::to_string(one).ok() == serde_json::to_string(other).ok()
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use crate::levee::ConsoleMode;
    use crate::tests::Memory;
    use crate::{Config, Flags};

    fn load(text: &str) -> Config {
        let included = "levee { console: off }\njetstream { domain: hub }".to_owned();
        let source = Memory(HashMap::from([("c", text.to_owned()), ("other", included)]));
        let flags = Flags::parse(vec!["-c".to_owned(), "c".to_owned()]).unwrap();
        Config::load(Config::default(), &flags, &source).unwrap()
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
