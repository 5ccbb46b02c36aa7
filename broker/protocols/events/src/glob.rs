//! Wildcard patterns, for CESQL's `LIKE` and the `wildcard` of data patterns.

use crate::budget::{Budget, Exhausted};

/// One element of a pattern.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Piece {
    Char(char),
    AnyChar,
    AnyRun,
}

/// A pattern that matches whole strings.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct Glob(Vec<Piece>);

impl Glob {
    /// `run` stands for any characters and `one` for a single one. A backslash before either makes it literal.
    pub(crate) fn new(pattern: &str, run: char, one: Option<char>) -> Self {
        let (mut pieces, mut chars) = (Vec::new(), pattern.chars().peekable());
        while let Some(char) = chars.next() {
            pieces.push(match char {
                '\\' => Piece::Char(chars.next_if(|next| *next == run || Some(*next) == one).unwrap_or('\\')),
                _ if char == run => Piece::AnyRun,
                _ if Some(char) == one => Piece::AnyChar,
                _ => Piece::Char(char),
            });
        }
        Self(pieces)
    }

    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    /// Only the last run is retried, so the time is at most the product of the two lengths.
    pub(crate) fn matches(&self, text: &str, budget: &Budget) -> Result<bool, Exhausted> {
        let (mut pieces, mut rest) = (&self.0[..], text.chars());
        let mut retry: Option<(&[Piece], std::str::Chars<'_>)> = None;
        loop {
            budget.spend(1)?;
            if let [Piece::AnyRun, after @ ..] = pieces {
                pieces = after;
                retry = Some((after, rest.clone()));
                continue;
            }
            match (pieces, rest.next()) {
                ([], None) => return Ok(true),
                ([Piece::AnyChar, after @ ..], Some(_)) => pieces = after,
                ([Piece::Char(wanted), after @ ..], Some(char)) if *wanted == char => pieces = after,
                _ => {
                    let Some((after_run, from)) = &mut retry else { return Ok(false) };
                    if from.next().is_none() {
                        return Ok(false);
                    }
                    (pieces, rest) = (*after_run, from.clone());
                }
            }
        }
    }
}
