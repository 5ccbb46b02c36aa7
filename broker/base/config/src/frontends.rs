//! The configuration blocks of frontends. A protocol's crate defines its block, and this module gives it what every block
//! needs: parsing, validation with `-t`, and the rules of a reload.

mod read;

use std::any::Any;
use std::fmt::Debug;
use std::sync::Arc;

pub use self::read::{BlockReader, Field, ReadBlock};
use crate::grammar::{Position, Problem};
pub use crate::reload::{check_tls_reload, require_equal, require_same_text};
use crate::tls::Tls;
pub use crate::websocket::port_authorization;
use crate::{Authorization, Config, ConfigError, ConnectionTypes, Listen, Source};

/// The settings of a frontend, which has one TCP port and may have further, named ones.
pub trait FrontendBlock: Any + Debug + Eq + Send + Sync {
    /// The block's place in the file, such as `levee.line`.
    const KEY: &'static str;
    /// The frontend's name in a sentence.
    const NAME: &'static str;
    /// What its port is for, in "listening for ...".
    const PURPOSE: &'static str = Self::NAME;
    /// Its name in the error of a reload that adds or removes the block.
    const RELOAD_NAME: &'static str = Self::KEY;

    /// The address of the port. A reload can't change it.
    fn listen(&self) -> &Listen;

    /// The certificates of the port. A reload can change them, but not add or remove them. The port's keyring follows.
    fn tls(&self) -> Option<&Tls>;

    /// How its clients' authentication differs from that on the client port.
    fn login(&self) -> PortLogin<'_> {
        PortLogin::default()
    }

    /// Its further ports. A reload can change of them what it can change of the first.
    fn named_listeners(&self) -> Vec<NamedListener<'_>> {
        Vec::new()
    }

    /// Whether a user with these `allowed_connection_types` may use the port.
    fn admits(types: ConnectionTypes) -> bool {
        types.standard
    }

    /// Checks the block against the rest of the configuration.
    fn validate(&self, _config: &Config) -> Result<(), ConfigError> {
        Ok(())
    }

    /// The keys and values that must be equal on all servers that have the block.
    fn shared_settings(&self) -> Vec<(&'static str, String)> {
        Vec::new()
    }

    /// The same for lists, whose order may differ.
    fn shared_lists(&self) -> Vec<(&'static str, Vec<&dyn Debug>)> {
        Vec::new()
    }

    /// What the log names after a reload to `new`.
    fn changes(&self, new: &Self) -> Vec<&'static str> {
        if self == new { Vec::new() } else { vec![Self::KEY] }
    }

    /// Refuses changes of further settings that are not reloadable.
    fn check_reload(&self, _new: &Self) -> Result<(), ConfigError> {
        Ok(())
    }
}

/// How the authentication on a port differs from that on the client port. The default changes nothing.
#[derive(Clone, Copy, Debug, Default)]
pub struct PortLogin<'a> {
    /// Replaces the server's users, unless it is open.
    pub authorization: Option<&'a Authorization>,
    /// The user for clients without credentials, in place of the server's. Empty for none.
    pub no_auth_user: Option<&'a str>,
}

/// A further port of a frontend, at `listeners.<name>` in its block.
#[derive(Clone, Copy, Debug)]
pub struct NamedListener<'a> {
    /// Not empty.
    pub name: &'a str,
    /// Its address.
    pub listen: &'a Listen,
    /// Its certificates.
    pub tls: Option<&'a Tls>,
    /// Its authentication.
    pub login: PortLogin<'a>,
}

/// A port of a configured frontend. The fields are those of its [`FrontendBlock`].
#[derive(Clone, Copy, Debug)]
pub struct FrontendPort<'a> {
    /// The block's place in the file.
    pub key: &'static str,
    /// The frontend's name.
    pub name: &'static str,
    /// What the port is for.
    pub purpose: &'static str,
    /// Its address.
    pub listen: &'a Listen,
    /// Its certificates.
    pub tls: Option<&'a Tls>,
    /// Whether a user with these connection types may use it.
    pub admits: fn(ConnectionTypes) -> bool,
    /// The name of a [`NamedListener`]. Empty for the block's first port.
    pub listener: &'a str,
    /// Its authentication.
    pub login: PortLogin<'a>,
}

impl FrontendPort<'_> {
    /// The place of its `listen` and `tls` in the file.
    #[must_use]
    pub fn path(&self) -> String {
        match self.listener {
            "" => self.key.to_owned(),
            name => format!("{}.listeners.{name}", self.key),
        }
    }
}

/// The configured blocks: those that nats-server has too, and then those in `levee {}`.
#[derive(Clone, Debug, Default)]
pub struct FrontendBlocks {
    blocks: Vec<Arc<dyn AnyBlock>>,
}

impl FrontendBlocks {
    /// Adds a block, in place of an earlier one with its key.
    pub fn insert<B: FrontendBlock>(&mut self, block: B) {
        self.remove(B::KEY);
        self.blocks.push(Arc::new(block));
        self.blocks.sort_by_key(|block| (block.port().key.starts_with("levee."), block.port().key));
    }

    pub(crate) fn remove(&mut self, key: &str) {
        self.blocks.retain(|known| known.port().key != key);
    }
}

impl PartialEq for FrontendBlocks {
    fn eq(&self, other: &Self) -> bool {
        self.blocks.len() == other.blocks.len()
            && self.blocks.iter().zip(&other.blocks).all(|(one, other)| one.equals(&**other))
    }
}

impl Eq for FrontendBlocks {}

impl Config {
    /// A frontend's block, if the configuration has it.
    #[must_use]
    pub fn frontend<B: FrontendBlock>(&self) -> Option<&B> {
        self.frontend_blocks().find_map(downcast)
    }

    /// The ports of the configured frontends.
    pub fn frontend_ports(&self) -> impl Iterator<Item = FrontendPort<'_>> {
        self.frontend_blocks().flat_map(AnyBlock::ports)
    }

    fn frontend_blocks(&self) -> impl Iterator<Item = &dyn AnyBlock> {
        self.frontends.blocks.iter().map(|block| &**block)
    }

    fn frontend_block(&self, key: &str) -> Option<&dyn AnyBlock> {
        self.frontend_blocks().find(|block| block.port().key == key)
    }

    pub(crate) fn validate_frontends(&self) -> Result<(), ConfigError> {
        for block in self.frontend_blocks() {
            block.check(self)?;
        }
        Ok(())
    }

    /// Checks that the certificates can be used. `positions` has the places of `tls` blocks in the file, by key.
    pub(crate) fn check_frontend_files(
        &self,
        positions: &[(&str, Position)],
        source: &dyn Source,
    ) -> Result<(), ConfigError> {
        for port in self.frontend_ports() {
            if let Some(Err(message)) =
                port.tls.map(|tls| tls.read(source).and_then(|files| tls.keys(&files)))
            {
                let key = port.path();
                return Err(match positions.iter().rfind(|(known, _)| *known == key) {
                    Some((_, at)) => ConfigError::File(vec![Problem { at: at.clone(), message }]),
                    None => ConfigError::Invalid(format!("{key}.tls: {message}")),
                });
            }
        }
        Ok(())
    }

    pub(crate) fn check_frontend_reload(&self, new: &Self) -> Result<(), ConfigError> {
        for block in self.frontend_blocks().chain(new.frontend_blocks()) {
            let [old, new] = [self, new].map(|config| config.frontend_block(block.port().key));
            require_same_text(block.reload_name(), old.is_some(), new.is_some())?;
            old.zip(new).map_or(Ok(()), |(old, new)| old.may_become(new))?;
        }
        Ok(())
    }

    pub(crate) fn shared_frontend_settings(&self) -> Vec<(String, String)> {
        self.frontend_blocks().flat_map(AnyBlock::shared).collect()
    }

    pub(crate) fn shared_frontend_lists(&self) -> Vec<(String, Vec<&dyn Debug>)> {
        self.frontend_blocks().flat_map(AnyBlock::lists).collect()
    }

    /// What differs in the blocks of `new`, for the log.
    pub(crate) fn changed_frontends(&self, new: &Self) -> Vec<&'static str> {
        let pairs = self.frontend_blocks().filter_map(|old| Some((old, new.frontend_block(old.port().key)?)));
        pairs.flat_map(|(old, new)| old.changed(new)).collect()
    }
}

/// A [`FrontendBlock`] of any type.
trait AnyBlock: Any + Debug + Send + Sync {
    fn port(&self) -> FrontendPort<'_>;
    fn ports(&self) -> Vec<FrontendPort<'_>>;
    fn reload_name(&self) -> &'static str;
    fn changed(&self, new: &dyn AnyBlock) -> Vec<&'static str>;
    fn lists(&self) -> Vec<(String, Vec<&dyn Debug>)>;
    fn shared(&self) -> Vec<(String, String)>;
    fn equals(&self, other: &dyn AnyBlock) -> bool;
    fn check(&self, config: &Config) -> Result<(), ConfigError>;
    fn may_become(&self, new: &dyn AnyBlock) -> Result<(), ConfigError>;
}

impl<B: FrontendBlock> AnyBlock for B {
    fn port(&self) -> FrontendPort<'_> {
        let (listen, tls) = (self.listen(), self.tls());
        FrontendPort {
            key: B::KEY,
            name: B::NAME,
            purpose: B::PURPOSE,
            listen,
            tls,
            admits: B::admits,
            listener: "",
            login: self.login(),
        }
    }

    fn ports(&self) -> Vec<FrontendPort<'_>> {
        let (first, named) = (self.port(), self.named_listeners().into_iter());
        let named = named.map(|NamedListener { name, listen, tls, login }| FrontendPort {
            listener: name,
            listen,
            tls,
            login,
            ..first
        });
        std::iter::once(first).chain(named).collect()
    }

    fn reload_name(&self) -> &'static str {
        B::RELOAD_NAME
    }

    fn changed(&self, new: &dyn AnyBlock) -> Vec<&'static str> {
        downcast(new).map(|new| self.changes(new)).unwrap_or_default()
    }

    fn lists(&self) -> Vec<(String, Vec<&dyn Debug>)> {
        self.shared_lists().into_iter().map(|(key, list)| (format!("{}.{key}", B::KEY), list)).collect()
    }

    fn shared(&self) -> Vec<(String, String)> {
        self.shared_settings().into_iter().map(|(key, value)| (format!("{}.{key}", B::KEY), value)).collect()
    }

    fn equals(&self, other: &dyn AnyBlock) -> bool {
        downcast::<B>(other) == Some(self)
    }

    fn check(&self, config: &Config) -> Result<(), ConfigError> {
        self.validate(config)
    }

    fn may_become(&self, new: &dyn AnyBlock) -> Result<(), ConfigError> {
        downcast(new).map_or(Ok(()), |new| self.check_reload(new))?;
        let (old, new) = (self.ports(), new.ports());
        let names = |ports: &[FrontendPort<'_>]| {
            ports.iter().skip(1).map(|port| port.listener).collect::<Vec<_>>().join(", ")
        };
        require_same_text(&format!("{}.listeners", B::KEY), names(&old), names(&new))?;
        old.iter().zip(&new).try_for_each(|(old, new)| {
            require_same_text(&format!("{}.listen", old.path()), old.listen, new.listen)?;
            check_tls_reload(&format!("{}.tls", old.path()), old.tls, new.tls)
        })
    }
}

fn downcast<B: FrontendBlock>(block: &dyn AnyBlock) -> Option<&B> {
    let block: &dyn Any = block;
    block.downcast_ref()
}
