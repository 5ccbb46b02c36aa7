//! The reversible renaming of an import: `orders.*.*` in the exporter is `shop.$2.$1` in the importer.

use levee_protocol::subject::{Filter, InvalidSubject, tokens};

/// The subjects of an import, as the exporter and the importer name them.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Renaming {
    exported: Filter,
    local: Filter,
    /// The pairs of token positions, in `exported` and in `local`, that hold the same `*`.
    wildcards: Vec<(usize, usize)>,
}

/// Why two subjects do not form a renaming.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub enum InvalidRenaming {
    /// One of them is not a subject.
    #[error(transparent)]
    Subject(#[from] InvalidSubject),
    /// A prefix has wildcards.
    #[error("stream import prefix can not contain wildcard tokens")]
    Prefix,
    /// The importer's subject uses a mapping function that cannot be reversed.
    #[error("the only mapping function allowed for import transforms is {{{{Wildcard()}}}}")]
    Function,
    /// The wildcards of the two subjects do not correspond.
    #[error("{local:?} must use each wildcard of {exported:?} exactly once")]
    Wildcards {
        /// The exporter's subject.
        exported: String,
        /// The importer's subject.
        local: String,
    },
}

impl Renaming {
    /// Pairs the exporter's subject with the importer's, which refers to the exporter's wildcards as `*` (in
    /// order), `$1` or `{{wildcard(1)}}`. An empty `local` keeps the exporter's name.
    pub fn new(exported: &str, local: &str) -> Result<Self, InvalidRenaming> {
        let filter = Filter::parse(exported)?;
        if local.is_empty() || local == exported {
            let wildcards = stars(&filter).map(|at| (at, at)).collect();
            return Ok(Self { exported: filter.clone(), local: filter, wildcards });
        }
        // There is no wildcard to refer to, so nats-server takes `local` as it is.
        if filter.is_literal() {
            local.split('.').try_for_each(|token| reference(token).map(drop))?;
            return Ok(Self { exported: filter, local: Filter::parse(local)?, wildcards: Vec::new() });
        }
        let mismatch =
            || InvalidRenaming::Wildcards { exported: exported.to_owned(), local: local.to_owned() };
        let available: Vec<usize> = stars(&filter).collect();
        let (mut wildcards, mut pattern, mut unnumbered) = (Vec::new(), Vec::new(), 0);
        for (at, token) in local.split('.').enumerate() {
            unnumbered += usize::from(token == "*");
            let Some(number) = (if token == "*" { Some(unnumbered) } else { reference(token)? }) else {
                pattern.push(token);
                continue;
            };
            let source = number.checked_sub(1).and_then(|index| available.get(index)).ok_or_else(mismatch)?;
            if wildcards.iter().any(|(used, _)| used == source) {
                return Err(mismatch());
            }
            wildcards.push((*source, at));
            pattern.push("*");
        }
        let local = Filter::parse(&pattern.join("."))?;
        if wildcards.len() != available.len() || has_rest(&local) != has_rest(&filter) {
            return Err(mismatch());
        }
        Ok(Self { exported: filter, local, wildcards })
    }

    /// Like [`Self::new`] for a service, where any number of local subjects may lead to one literal subject.
    pub fn service(exported: &str, local: &str) -> Result<Self, InvalidRenaming> {
        Self::new(exported, local)
    }

    /// Puts a prefix before the exporter's subject. The prefix may be empty or end with a dot.
    pub fn prefixed(exported: &str, prefix: &str) -> Result<Self, InvalidRenaming> {
        let prefix = prefix.strip_suffix('.').unwrap_or(prefix);
        if prefix.is_empty() {
            return Self::new(exported, "");
        }
        if !Filter::parse(prefix)?.is_literal() {
            return Err(InvalidRenaming::Prefix);
        }
        let (filter, shift) = (Filter::parse(exported)?, prefix.split('.').count());
        let wildcards = stars(&filter).map(|at| (at, at + shift)).collect();
        Ok(Self { local: Filter::parse(&format!("{prefix}.{exported}"))?, exported: filter, wildcards })
    }

    /// The subjects in the exporting account.
    #[must_use]
    pub fn exported(&self) -> &Filter {
        &self.exported
    }

    /// The subjects in the importing account.
    #[must_use]
    pub fn local(&self) -> &Filter {
        &self.local
    }

    /// The importer's name for a subject that [`Self::exported`] matches.
    #[must_use]
    pub fn to_local(&self, subject: &[u8]) -> Vec<u8> {
        let source = |at| self.wildcards.iter().find(|pair| pair.1 == at).map(|pair| pair.0);
        rename(subject, &self.exported, &self.local, source)
    }

    /// The exporter's name for a subject that [`Self::local`] matches.
    #[must_use]
    pub fn to_exported(&self, subject: &[u8]) -> Vec<u8> {
        let source = |at| self.wildcards.iter().find(|pair| pair.0 == at).map(|pair| pair.1);
        rename(subject, &self.local, &self.exported, source)
    }

    /// The exporter's filter for the imported subjects that the importer's `filter` matches, if there are any.
    #[must_use]
    pub fn filter_to_exported(&self, filter: &[u8]) -> Option<Vec<u8>> {
        intersection(filter, self.local.as_bytes()).map(|common| self.to_exported(&common))
    }
}

/// The positions of a filter's `*` tokens.
fn stars(filter: &Filter) -> impl Iterator<Item = usize> {
    filter.tokens().enumerate().filter(|(_, token)| *token == "*").map(|(at, _)| at)
}

fn has_rest(filter: &Filter) -> bool {
    filter.tokens().next_back() == Some(">")
}

/// The number of the wildcard that a token refers to; `None` for a literal token.
fn reference(token: &str) -> Result<Option<usize>, InvalidRenaming> {
    let Some(call) = token.strip_prefix("{{").and_then(|token| token.strip_suffix("}}")) else {
        return Ok(token.strip_prefix('$').and_then(|number| number.parse().ok()));
    };
    let call = call.replace(' ', "").to_ascii_lowercase();
    let number = call.strip_prefix("wildcard(").and_then(|rest| rest.strip_suffix(')')?.parse().ok());
    number.map(Some).ok_or(InvalidRenaming::Function)
}

/// Rewrites a subject of the pattern `from` into the pattern `to`. `source` gives the position in the subject
/// for each `*` of `to`.
fn rename(subject: &[u8], from: &Filter, to: &Filter, source: impl Fn(usize) -> Option<usize>) -> Vec<u8> {
    if from == to {
        return subject.to_vec();
    }
    if from.is_literal() {
        return to.as_bytes().to_vec();
    }
    let mut out = Vec::with_capacity(subject.len() + to.as_bytes().len());
    for (at, token) in tokens(to.as_bytes()).enumerate() {
        if at > 0 {
            out.push(b'.');
        }
        let part = match token {
            b"*" => source(at).and_then(|position| tokens(subject).nth(position)),
            b">" => subject.splitn(from.tokens().count(), |byte| *byte == b'.').last(),
            literal => Some(literal),
        };
        out.extend_from_slice(part.unwrap_or_default());
    }
    out
}

/// The filter of the subjects that both filters match, if there are any.
fn intersection(one: &[u8], other: &[u8]) -> Option<Vec<u8>> {
    let (mut ones, mut others) = (tokens(one), tokens(other));
    let mut common: Vec<&[u8]> = Vec::new();
    loop {
        match (ones.next(), others.next()) {
            (None, None) => break,
            (Some(b">"), Some(token)) | (Some(token), Some(b">")) => {
                common.push(token);
                common.extend(ones.chain(others));
                break;
            }
            (Some(b"*"), Some(token)) | (Some(token), Some(b"*")) => common.push(token),
            (Some(token), Some(same)) if token == same => common.push(token),
            _ => return None,
        }
    }
    Some(common.join(&b'.'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_subject_is_renamed_in_both_directions() {
        for (renaming, exported, local) in [
            (Renaming::new("a.*.>", ""), "a.1.2.3", "a.1.2.3"),
            (Renaming::new("a.*.*", "b.$2.{{ Wildcard(1) }}"), "a.1.2", "b.2.1"),
            (Renaming::new("a.*.>", "b.c.*.>"), "a.1.2.3", "b.c.1.2.3"),
            (Renaming::new("$JS.API.>", "JS.a.API.>"), "$JS.API.INFO", "JS.a.API.INFO"),
            (Renaming::prefixed("*.$1.>", "p.q."), "a.$1.b", "p.q.a.$1.b"),
        ] {
            let renaming = renaming.unwrap();
            assert_eq!(renaming.to_local(exported.as_bytes()), local.as_bytes());
            assert_eq!(renaming.to_exported(local.as_bytes()), exported.as_bytes());
        }
        assert_eq!(Renaming::service("help", "ask.>").unwrap().to_exported(b"ask.a.b"), b"help");
    }

    #[test]
    fn a_renaming_that_cannot_be_reversed_is_refused() {
        for local in ["b.$1", "b.$1.$1", "b.$1.$3", "b.*.*.>", "b.$0.$1", "b.$1.{{partition(2,2)}}", "b..*.*"]
        {
            assert!(Renaming::new("a.*.*", local).is_err(), "{local}");
        }
        assert_eq!(Renaming::prefixed("a", "p.*"), Err(InvalidRenaming::Prefix));
    }

    #[test]
    fn an_importers_filter_is_narrowed_to_the_import_and_renamed() {
        let renaming = Renaming::new("a.*.*.>", "b.$2.$1.>").unwrap();
        let exported = |filter: &str| {
            renaming.filter_to_exported(filter.as_bytes()).map(|it| String::from_utf8(it).unwrap())
        };

        assert_eq!(exported(">").as_deref(), Some("a.*.*.>"));
        assert_eq!(exported("*.x.>").as_deref(), Some("a.*.x.>"));
        assert_eq!(exported("b.x.y.*.z").as_deref(), Some("a.y.x.*.z"));
        assert_eq!(exported("b.x.y"), None);
        assert_eq!(exported("c.>"), None);
    }
}
