//! Released methods that take a legacy type. Levee itself calls the ones that they wrap.

use levee_protocol::api::Request;
use levee_protocol::ids::AccountName;

use crate::account::Accounts;

impl Accounts {
    /// Whether this account may make the request.
    #[must_use]
    pub fn may_call(&self, account: &AccountName, request: &Request<'_>) -> bool {
        self.may_request(account, &request.current())
    }
}
