//! Released methods that take a legacy type. Levee itself calls the ones that they wrap.

use levee_protocol::api::Endpoint;

use crate::{Client, Problem};

impl Client {
    /// Fails unless the user may send this request to the JetStream API.
    pub fn require_api(&self, endpoint: Endpoint, arguments: &[&str]) -> Result<(), Problem> {
        self.require_endpoint(endpoint.current(), arguments)
    }
}
