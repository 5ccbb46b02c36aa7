//! Parses the block of a frontend.

use std::time::Duration;

use super::FrontendBlock;
use crate::grammar::{Entry, Problem};
use crate::options::{self, all_or_problems, block_of, each};
use crate::tls::{self, Tls};
use crate::{Config, Listen};

/// A block that a file can have inside `levee {}`. Its [key](FrontendBlock::KEY) starts with `levee.`.
pub trait ReadBlock: FrontendBlock + Default {
    /// Applies one of the block's entries.
    fn read(&mut self, field: Field<'_>) -> Result<(), Vec<Problem>>;
}

/// Lets [`Config::load_with`] parse one type of block.
#[derive(Clone, Copy, Debug)]
pub struct BlockReader {
    pub(crate) key: &'static str,
    pub(crate) read: fn(&mut Config, &Entry) -> Result<(), Vec<Problem>>,
}

impl BlockReader {
    /// The reader of `B`.
    #[must_use]
    pub fn of<B: ReadBlock>() -> Self {
        Self { key: B::KEY, read: read_block::<B> }
    }

    /// A reader that parses the whole block of `key` with the functions of [`options`], and inserts it. Only the block of a
    /// protocol that nats-server has too may be at the top level.
    #[must_use]
    pub fn new(key: &'static str, read: fn(&mut Config, &Entry) -> Result<(), Vec<Problem>>) -> Self {
        Self { key, read }
    }
}

fn read_block<B: ReadBlock>(config: &mut Config, entry: &Entry) -> Result<(), Vec<Problem>> {
    let mut block = B::default();
    Field { key: B::KEY, entry, config: &mut *config }.block(|field| block.read(field))?;
    config.frontends.insert(block);
    Ok(())
}

/// An entry of a frontend's block. Its values have the syntax of the server's other options.
pub struct Field<'a> {
    /// The key in lowercase.
    pub key: &'a str,
    /// The entry as it was parsed.
    pub entry: &'a Entry,
    /// Collects warnings and notes.
    config: &'a mut Config,
}

impl Field<'_> {
    /// The value as a string.
    pub fn text(self) -> Result<String, Vec<Problem>> {
        Ok(options::text(self.entry)?)
    }

    /// The value as a boolean.
    pub fn boolean(self) -> Result<bool, Vec<Problem>> {
        Ok(options::boolean(self.entry)?)
    }

    /// The value as an integer.
    pub fn integer(self) -> Result<i64, Vec<Problem>> {
        Ok(options::integer(self.entry)?)
    }

    /// The value as a duration.
    pub fn duration(self) -> Result<Duration, Vec<Problem>> {
        Ok(options::duration(&mut self.config.warnings, self.entry, self.key)?)
    }

    /// The value as `host:port`, or as a port on all addresses.
    pub fn listen(self, default_port: u16) -> Result<Listen, Vec<Problem>> {
        let (host, port) = options::listen(self.entry, "0.0.0.0")?;
        Ok(Listen { host, port: port.unwrap_or(default_port) })
    }

    /// The value as a `tls` block.
    pub fn tls(self) -> Result<Tls, Vec<Problem>> {
        tls::read(self.config, self.entry)
    }

    /// The value as a block, whose entries are passed to `read`.
    pub fn block(
        self,
        mut read: impl FnMut(Field<'_>) -> Result<(), Vec<Problem>>,
    ) -> Result<(), Vec<Problem>> {
        let config = self.config;
        all_or_problems(each(block_of(self.entry, self.key)?, |entry, key| {
            read(Field { key, entry, config: &mut *config })
        }))
    }

    /// Refuses a key that is not an option, unless it defines a variable.
    pub fn unknown(self) -> Result<(), Vec<Problem>> {
        Ok(options::other(self.config, self.entry, self.key, &[], &[], "")?)
    }
}

impl From<Problem> for Vec<Problem> {
    fn from(problem: Problem) -> Self {
        vec![problem]
    }
}
