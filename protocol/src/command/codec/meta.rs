//! The encoding of the meta group's commands. They are few and small: their number, then JSON.

use super::{Encoded, Undecodable, from_json, json, supported};
use crate::command::meta_entry::MetaCommand;

impl MetaCommand {
    /// The bytes of the command.
    #[must_use]
    pub fn encode(&self) -> Encoded {
        let mut bytes = vec![self.number()];
        bytes.extend_from_slice(&json(self));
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
        Ok(command)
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
            Self::ChangeResource(_) => 41,
            Self::ReplaceNode { .. } => 42,
            Self::PinTopicId { .. } => 49,
            Self::FencePartitions { .. } => 50,
            Self::ChangePartitionRoles { .. } => 51,
            Self::ReplaceStream { .. } => 52,
        }
    }
}
