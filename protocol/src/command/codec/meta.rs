//! The encoding of the meta group's commands. They are few and small: their number, then JSON.
//!
//! Protected names and site records were released with the bytes of resources, in the log, in rows and in the RPC to the meta
//! leader. Their paths tell them apart, because those of frontends have an even length. [`DocumentKey`] is that mapping.

use super::{Encoded, Undecodable, from_json, json, supported};
use crate::api::site::records::RecordKind;
use crate::command::meta::{MetaCommand, ProtectedNameChange, ResourceChange, SiteRecordChange};

/// The first part of a site record's path. Persisted.
const SITE: &str = "site";

impl MetaCommand {
    /// The bytes of the command.
    #[must_use]
    pub fn encode(&self) -> Encoded {
        let body = match self {
            Self::ChangeProtectedName(change) => json(&Self::ChangeResource(change.to_resource_change())),
            Self::ChangeSiteRecord(change) => json(&Self::ChangeResource(change.to_resource_change())),
            own => json(own),
        };
        let mut bytes = vec![self.number()];
        bytes.extend_from_slice(&body);
        Encoded::Inline(bytes.into())
    }

    /// Reads what `encode` wrote, in this or an older version.
    pub fn decode(bytes: &[u8]) -> Result<Self, Undecodable> {
        let Some((&first, body)) = bytes.split_first() else {
            return Err(Undecodable("it is empty".to_owned()));
        };
        let command: Self =
            from_json(body).map_err(|error| Undecodable(format!("meta command {first}: {}", error.0)))?;
        if command.number() != first {
            return Err(Undecodable(format!("meta command {first} holds a command {}", command.number())));
        }
        if let Self::RaiseLevel { level } = command {
            supported(level)?;
        }
        Ok(match command {
            Self::ChangeResource(change) => Self::from_resource_change(change),
            own => own,
        })
    }

    /// The command that was sent as this change.
    #[must_use]
    pub fn from_resource_change(ResourceChange { account, path, revision, body }: ResourceChange) -> Self {
        match DocumentKey::from_path(path) {
            DocumentKey::Resource(path) => {
                Self::ChangeResource(ResourceChange { account, path, revision, body })
            }
            DocumentKey::ProtectedName(name) => {
                Self::ChangeProtectedName(ProtectedNameChange { account, name, revision, document: body })
            }
            DocumentKey::SiteRecord(kind, name) => {
                Self::ChangeSiteRecord(SiteRecordChange { account, kind, name, revision, document: body })
            }
        }
    }

    /// Persisted: never renumber, add at the end.
    const fn number(&self) -> u8 {
        match self {
            Self::RegisterNode { .. } => 1,
            Self::RemoveNode { .. } => 2,
            Self::CreateStream { .. } => 3,
            Self::UpdateStream { .. } => 4,
            Self::DeleteStream { .. } => 5,
            Self::EndRestore { .. } => 16,
            Self::MoveReplica { .. } => 17,
            Self::EvacuateNode { .. } => 18,
            Self::FillUp { .. } => 19,
            Self::MoveStream { .. } => 20,
            Self::CancelMove { .. } => 21,
            Self::EndMove { .. } => 22,
            Self::RaiseLevel { .. } => 32,
            Self::ChangeRole { .. } => 33,
            Self::SetProtectRule { .. } => 34,
            Self::Recover { .. } => 40,
            Self::ChangeResource(_) | Self::ChangeProtectedName(_) | Self::ChangeSiteRecord(_) => 41,
            Self::ReplaceNode { .. } => 42,
            Self::PinTopicId { .. } => 49,
            Self::FencePartitions { .. } => 50,
            Self::ChangePartitionRoles { .. } => 51,
            Self::ReplaceStream { .. } => 52,
            Self::GrowStream { .. } => 56,
            Self::UndoDrain { .. } => 57,
            Self::Audit { .. } => 60,
        }
    }
}

impl ProtectedNameChange {
    /// The form in which it is sent.
    #[must_use]
    pub fn to_resource_change(&self) -> ResourceChange {
        let Self { account, name, revision, document } = self.clone();
        ResourceChange {
            account,
            path: DocumentKey::ProtectedName(name).into_path(),
            revision,
            body: document,
        }
    }
}

impl SiteRecordChange {
    /// The form in which it is sent.
    #[must_use]
    pub fn to_resource_change(&self) -> ResourceChange {
        let Self { account, kind, name, revision, document } = self.clone();
        ResourceChange {
            account,
            path: DocumentKey::SiteRecord(kind, name).into_path(),
            revision,
            body: document,
        }
    }
}

/// What an encoded path names.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum DocumentKey {
    /// The resource with this path.
    Resource(Vec<String>),
    /// The record of this protected name.
    ProtectedName(String),
    /// The site record of this kind and name.
    SiteRecord(RecordKind, String),
}

impl DocumentKey {
    /// Decodes a path.
    #[must_use]
    pub fn from_path(path: Vec<String>) -> Self {
        match &path[..] {
            [name] => Self::ProtectedName(name.clone()),
            [root, kind, name] if root == SITE => Self::SiteRecord(kind.clone().into(), name.clone()),
            _ => Self::Resource(path),
        }
    }

    /// Encodes it.
    #[must_use]
    pub fn into_path(self) -> Vec<String> {
        match self {
            Self::Resource(path) => path,
            Self::ProtectedName(name) => vec![name],
            Self::SiteRecord(kind, name) => vec![SITE.to_owned(), kind.into(), name],
        }
    }
}
