//! Stubs for `reqwest` and `jsonschema`, with which one test of async-nats fetches a schema from the
//! Internet. That test is not expected to pass, and building the two crates would take longer than everything
//! else.

/// The result of `reqwest::get`.
pub struct Response;

impl Response {
    /// Always fails.
    pub async fn json(self) -> Result<(), &'static str> {
        Err(NOWHERE)
    }
}

/// Always fails.
pub async fn get(_url: impl AsRef<str>) -> Result<Response, &'static str> {
    Err(NOWHERE)
}

/// Never constructed.
pub struct JSONSchema;

impl JSONSchema {
    /// Always fails.
    pub fn compile<S>(_schema: &S) -> Result<Self, &'static str> {
        Err(NOWHERE)
    }

    /// Never called.
    pub fn validate<D>(&self, _data: &D) -> Result<(), std::vec::IntoIter<&'static str>> {
        Ok(())
    }
}

const NOWHERE: &str = "there is no Internet here";
