//! An account that imports another account's JetStream API under the API's own subjects.
//!
//! The server serves those subjects too, so a request would get two responses. In an account without JetStream the
//! server's response could only be an error, and the import replaces it.

use std::sync::LazyLock;

use levee_protocol::api::call;
use levee_protocol::api::endpoints::Endpoint;

use super::rules::AccountRules;

const API_PREFIX: &[u8] = call::SUBJECT_START.as_bytes();
const PULL: &[u8] = Endpoint::ConsumerNext.words().as_bytes();
/// As on nats-server, an account that imports this subject has all of its JetStream elsewhere.
static ACCOUNT_INFO: LazyLock<String> = LazyLock::new(|| Endpoint::AccountInfo.target(&[]).subject());

/// The relation of an account's service imports to the server's JetStream API.
#[derive(Default)]
pub(super) struct ImportedApi {
    /// `$JS.<domain>.API.`, if the server has a domain.
    pub(super) domain_prefix: Option<Box<[u8]>>,
    /// Whether the account has no use for the server's API: it has no JetStream, and is not the system account.
    pub(super) replaces_own: bool,
}

impl AccountRules {
    /// Whether the server's JetStream API must leave a request on `subject` to the account's imports.
    pub(super) fn replaces_api(&self, subject: &[u8]) -> bool {
        let is_api = || subject.starts_with(API_PREFIX) || self.api.request_in_domain(subject).is_some();
        self.api.replaces_own
            && is_api()
            && (self.service_imports.has_match(ACCOUNT_INFO.as_bytes()) || self.imports_service(subject))
    }

    /// Whether a service import takes a request on `subject`.
    pub(super) fn imports_service(&self, subject: &[u8]) -> bool {
        self.service_imports.has_match(subject)
            || self.without_domain(subject).is_some_and(|plain| self.service_imports.has_match(&plain))
    }

    /// For a request with the server's domain: the subject without it, whose imports apply. `None` if the subject is
    /// imported as it is.
    pub(super) fn without_domain(&self, subject: &[u8]) -> Option<Vec<u8>> {
        let request = self.api.request_in_domain(subject)?;
        // With the domain, an account with JetStream manages only its own streams.
        let applies =
            self.api.replaces_own || request.strip_prefix(PULL).is_some_and(|rest| rest.starts_with(b"."));
        (applies && !self.service_imports.has_match(subject)).then(|| [API_PREFIX, request].concat())
    }

    /// The filter under which leaf nodes reach an import of API subjects. Links carry those only with a domain.
    pub(super) fn with_domain(&self, filter: &[u8]) -> Option<Vec<u8>> {
        Some([self.api.domain_prefix.as_deref()?, filter.strip_prefix(API_PREFIX)?].concat())
    }
}

impl ImportedApi {
    fn request_in_domain<'a>(&self, subject: &'a [u8]) -> Option<&'a [u8]> {
        subject.strip_prefix(self.domain_prefix.as_deref()?)
    }
}
