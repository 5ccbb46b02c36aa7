//! Maps client certificates to users (`verify_and_map`).

use foldhash::HashSet;
use levee_runtime::net::certificate::{Certificate, DistinguishedName};

use crate::users::User;

/// The user names that a certificate can map to.
pub(crate) struct CertUserMap {
    names: HashSet<String>,
    /// Users whose names are distinguished names.
    distinguished: Vec<(DistinguishedName, String)>,
}

impl CertUserMap {
    pub(crate) fn new(users: &[User]) -> Self {
        let distinguished = users.iter().filter_map(|user| {
            let name = DistinguishedName::parse(&user.name)?;
            Some((name, user.name.clone()))
        });
        Self {
            distinguished: distinguished.collect(),
            names: users.iter().map(|user| user.name.clone()).collect(),
        }
    }

    /// Finds the user in nats-server's order: by email addresses, DNS names, URIs, and then by the subject,
    /// first by its parts and last as nats-server formats it.
    pub(crate) fn find(&self, certificate: &Certificate) -> Option<&str> {
        let mut others = certificate.emails.iter().chain(&certificate.dns_names).chain(&certificate.uris);
        if let Some(user) = others.find_map(|name| self.names.get(name)) {
            return Some(user);
        }
        let subject = &certificate.subject;
        let mut distinguished = self.distinguished.iter();
        let same = distinguished.find(|(name, _)| subject.matches(name));
        if let Some((_, user)) =
            same.or_else(|| self.distinguished.iter().find(|(name, _)| subject.matches_unordered(name)))
        {
            return Some(user);
        }
        subject.alternative_spellings().iter().find_map(|text| self.names.get(text)).map(String::as_str)
    }
}

#[cfg(test)]
mod tests {
    use levee_protocol::ids::AccountName;
    use levee_protocol::time::Timestamp;

    use super::*;
    use crate::users::Secret;

    fn owners(names: &[&str]) -> CertUserMap {
        let users = names.iter().map(|name| User {
            name: (*name).to_owned(),
            password: Secret::new(""),
            account: AccountName::global(),
            permissions: None,
        });
        CertUserMap::new(&users.collect::<Vec<_>>())
    }

    #[test]
    fn the_user_of_a_certificate_is_found_in_the_order_of_nats_server() {
        let texts = |texts: &[&str]| texts.iter().map(|text| (*text).to_owned()).collect();
        let certificate = Certificate {
            subject: DistinguishedName::parse("CN=ann,OU=eng,DC=example,DC=com").unwrap(),
            emails: texts(&["ann@example.com", "a@example.com"]),
            dns_names: texts(&["ann.example.com"]),
            uris: texts(&["spiffe://x/ann"]),
            not_after: Timestamp::ZERO,
            digest: String::new(),
            key_digest: String::new(),
            der: Vec::new(),
        };
        let mut names = vec![
            "a@example.com",
            "ann.example.com",
            "spiffe://x/ann",
            "CN=ann,OU=eng,DC=example,DC=com",
            "OU=eng,CN=ann,DC=com,DC=example",
            "CN=ann,OU=eng",
        ];

        while !names.is_empty() {
            let mut users = vec!["ann", "example.com", "CN=ann"];
            // Whichever of them comes first in the configuration.
            users.extend(names.iter().rev());
            assert_eq!(owners(&users).find(&certificate), Some(names[0]));
            names.remove(0);
        }
        assert_eq!(owners(&["ann", "CN=ann", "eng"]).find(&certificate), None);
    }
}
