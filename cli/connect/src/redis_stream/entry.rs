//! An entry of a Redis stream, and its message.

use std::fmt;

use bytes::Bytes;
use levee_protocol::time::Timestamp;
use serde::{Deserialize, Serialize};

use super::Spec;
use crate::history::History;
use crate::mapping::{Mapping, Message, Record};

pub(super) struct Entry {
    pub(super) id: EntryId,
    /// Names and values. There are none if the entry was deleted after it was read.
    pub(super) fields: Vec<(Bytes, Bytes)>,
}

impl Entry {
    /// Tells it from an entry of another history with the same id.
    pub(super) fn checksum(&self) -> u32 {
        let parts = self.fields.iter().flat_map(|(name, value)| [name, value]);
        parts.fold(0, |checksum, part| crc32c::crc32c_append(checksum, part))
    }

    fn field(&self, wanted: &str) -> Option<&Bytes> {
        self.fields.iter().find_map(|(name, value)| (name == wanted.as_bytes()).then_some(value))
    }

    pub(super) fn message(&self, index: i64, history: &History, spec: &Spec, mapping: &Mapping) -> Message {
        let millis = i64::try_from(self.id.0).ok();
        let time = millis.and_then(|millis| millis.checked_mul(1_000_000)).map(Timestamp);
        let mut record =
            Record { id: format!("{}{history}", self.id), offset: index, time, ..Record::default() };
        let payload_field = spec.payload_field.as_deref();
        let payload = match payload_field {
            _ if self.fields.is_empty() => Err("the entry was deleted before it was stored".to_owned()),
            Some(name) => self.field(name).cloned().ok_or_else(|| format!("the entry has no field {name}")),
            None => {
                self.json().ok_or_else(|| "a field is repeated or is not UTF-8; set payload_field".to_owned())
            }
        };
        if payload_field.is_none() && payload.is_ok() {
            record.headers.append("Content-Type", "application/json");
        } else {
            for (name, value) in
                self.fields.iter().filter(|(name, _)| Some(&**name) != payload_field.map(str::as_bytes))
            {
                record.headers.append_foreign(name, Some(&value[..]));
            }
        }
        match payload {
            Ok(payload) => record.payload = payload,
            Err(defect) => record.defect = Some(defect),
        }
        mapping.message(record, &|name| self.field(name).map(|value| String::from_utf8_lossy(value)))
    }

    /// The fields as a JSON object, if it can have them all.
    fn json(&self) -> Option<Bytes> {
        let mut object = serde_json::Map::new();
        for (name, value) in &self.fields {
            let (name, value) = (std::str::from_utf8(name).ok()?, std::str::from_utf8(value).ok()?);
            if object.insert(name.to_owned(), value.into()).is_some() {
                return None;
            }
        }
        serde_json::to_vec(&object).ok().map(Bytes::from)
    }
}

/// A time in milliseconds, and a number within it.
#[derive(Clone, Copy, Default, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
pub(super) struct EntryId(u64, u64);

impl EntryId {
    pub(super) fn parse(text: &str) -> Option<Self> {
        let (millis, number) = text.split_once('-')?;
        Some(Self(millis.parse().ok()?, number.parse().ok()?))
    }

    pub(super) fn previous(self) -> Self {
        match self {
            Self(0, 0) => self,
            Self(millis, 0) => Self(millis - 1, u64::MAX),
            Self(millis, number) => Self(millis, number - 1),
        }
    }
}

impl fmt::Display for EntryId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.0, self.1)
    }
}
