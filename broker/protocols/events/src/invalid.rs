//! The error of a document that a user wrote.

use std::fmt;

/// What is wrong, and where.
#[derive(Clone, Debug, Eq, PartialEq, serde::Serialize, utoipa::ToSchema)]
pub struct Invalid {
    /// The JSON pointer of the field; empty for the whole document.
    pub pointer: String,
    /// What is wrong with it.
    pub detail: String,
}

impl Invalid {
    /// An error of the current value. [`Self::within`] adds the path to it.
    pub fn new(detail: impl fmt::Display) -> Self {
        Self { pointer: String::new(), detail: detail.to_string() }
    }

    /// An error of one field or element.
    pub fn at(field: impl fmt::Display, detail: impl fmt::Display) -> Self {
        Self::new(detail).within(field)
    }

    /// Prepends the field or index that contains the value.
    #[must_use]
    pub fn within(mut self, field: impl fmt::Display) -> Self {
        let token = field.to_string().replace('~', "~0").replace('/', "~1");
        self.pointer = format!("/{token}{}", self.pointer);
        self
    }
}

impl fmt::Display for Invalid {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.pointer.is_empty() {
            return out.write_str(&self.detail);
        }
        write!(out, "{}: {}", self.pointer.escape_debug(), self.detail)
    }
}

impl std::error::Error for Invalid {}
