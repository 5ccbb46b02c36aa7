//! The layout of a request, and the pass that checks its counts and lengths against the frame.
//!
//! The pass must read every count at the same position as the decoder of `kafka-protocol` does. It leaves
//! UTF-8 and nullability to that decoder.

use super::{DecodeError, ELEMENTS_MAX, Header};
use crate::reader::Reader;

/// A field of a structure, and the versions that have it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Field {
    name: &'static str,
    pub(super) kind: Kind,
    pub(super) tag: Option<u64>,
    first_version: i16,
    last_version: i16,
}

pub(super) const fn field(name: &'static str, kind: Kind) -> Field {
    Field { name, kind, tag: None, first_version: 0, last_version: i16::MAX }
}

impl Field {
    pub(super) const fn since(self, first_version: i16) -> Self {
        Self { first_version, ..self }
    }

    pub(super) const fn through(self, last_version: i16) -> Self {
        Self { last_version, ..self }
    }

    pub(super) const fn tagged(self, tag: u64) -> Self {
        Self { tag: Some(tag), ..self }
    }

    pub(super) fn is_in(&self, version: i16) -> bool {
        (self.first_version..=self.last_version).contains(&version)
    }
}

/// The encoding of a field.
#[derive(Clone, Copy, Debug)]
pub(super) enum Kind {
    /// A number, boolean or UUID of this many bytes.
    Fixed(usize),
    Text,
    Binary,
    Array(&'static Self),
    /// An array of structures.
    Structs(&'static [Field]),
}

/// Walks one request.
pub(super) struct Checker<'a> {
    reader: Reader<'a>,
    version: i16,
    /// Flexible versions have varint lengths and tagged fields (KIP-482).
    is_flexible: bool,
    elements_left: usize,
}

impl<'a> Checker<'a> {
    pub(super) fn new(reader: Reader<'a>, header: &Header) -> Self {
        let is_flexible = header.api_key.request_header_version(header.version) >= 2;
        Self { reader, version: header.version, is_flexible, elements_left: ELEMENTS_MAX }
    }

    pub(super) fn remaining(&self) -> usize {
        self.reader.0.len()
    }

    pub(super) fn structure(&mut self, fields: &[Field]) -> Result<(), DecodeError> {
        for field in fields {
            if field.tag.is_none() && field.is_in(self.version) {
                self.value(field.name, field.kind)?;
            }
        }
        self.tagged_fields(fields)
    }

    pub(super) fn tagged_fields(&mut self, fields: &[Field]) -> Result<(), DecodeError> {
        if !self.is_flexible {
            return Ok(());
        }
        let invalid = || DecodeError::invalid_field("tagged_fields");
        let count = self.reader.unsigned_varint::<32>().ok_or_else(invalid)? as usize;
        self.count_elements(count)?;
        for _ in 0..count {
            let tag = self.reader.unsigned_varint::<31>().ok_or_else(invalid)?;
            let size = self.reader.unsigned_varint::<32>().ok_or_else(invalid)? as usize;
            let before = self.remaining();
            // The decoder reads a known field by its type and ignores the stated size, so the two must agree.
            let known = fields.iter().find(|field| field.tag == Some(tag) && field.is_in(self.version));
            self.value("tagged_fields", known.map_or(Kind::Fixed(size), |field| field.kind))?;
            if before - self.remaining() != size {
                return Err(invalid());
            }
        }
        Ok(())
    }

    fn value(&mut self, name: &str, kind: Kind) -> Result<(), DecodeError> {
        let length = self.length(kind).filter(|length| *length <= self.remaining());
        let length = length.ok_or_else(|| DecodeError::invalid_field(name))?;
        match kind {
            Kind::Fixed(_) | Kind::Text | Kind::Binary => {
                self.reader.0 = &self.reader.0[length..];
                Ok(())
            }
            Kind::Array(element) => {
                self.count_elements(length)?;
                (0..length).try_for_each(|_| self.value(name, *element))
            }
            Kind::Structs(fields) => {
                self.count_elements(length)?;
                (0..length).try_for_each(|_| self.structure(fields))
            }
        }
    }

    /// Reads a value's number of bytes or elements, which is zero for null.
    fn length(&mut self, kind: Kind) -> Option<usize> {
        let length = match kind {
            Kind::Fixed(size) => return Some(size),
            _ if self.is_flexible => self.reader.unsigned_varint::<32>()?.cast_signed() - 1,
            Kind::Text => self.reader.i16()?.into(),
            Kind::Binary | Kind::Array(_) | Kind::Structs(_) => self.reader.i32()?.into(),
        };
        if length == -1 { Some(0) } else { length.try_into().ok() }
    }

    fn count_elements(&mut self, count: usize) -> Result<(), DecodeError> {
        self.elements_left = self.elements_left.checked_sub(count).ok_or(DecodeError::TooManyElements)?;
        Ok(())
    }
}
