//! The parts of a server's URL: `scheme://[user[:password]@]host[:port]`.
//!
//! Routes, leaf remotes and site links each accept their own schemes, and pass the rest here. These URLs are looser than
//! RFC 3986, so no library parses them: the scheme may be missing, and a password may contain `/` and `@`.

use percent_encoding::percent_decode_str;

use crate::Listen;
use crate::options::host_port;

/// The credentials of a URL, as they are written.
#[derive(Clone, Copy)]
pub(crate) struct UserInfo<'a>(&'a str);

impl UserInfo<'_> {
    pub(crate) fn is_empty(self) -> bool {
        self.0.is_empty()
    }

    /// Whether every `%` begins a code like `%40`. [`decode`](Self::decode) keeps one that does not.
    pub(crate) fn has_valid_escapes(self) -> bool {
        let is_code = |after: &str| {
            after.as_bytes().get(..2).is_some_and(|code| code.iter().all(u8::is_ascii_hexdigit))
        };
        self.0.split('%').skip(1).all(is_code)
    }

    /// The user, and the password if there is one. `None` unless both decode to UTF-8.
    pub(crate) fn decode(self) -> Option<(String, Option<String>)> {
        let decode = |text: &str| percent_decode_str(text).decode_utf8().ok().map(String::from);
        Some(match self.0.split_once(':') {
            Some((user, password)) => (decode(user)?, Some(decode(password)?)),
            None => (decode(self.0)?, None),
        })
    }
}

/// Splits the credentials off a URL without a scheme.
pub(crate) fn split_user_info(url: &str) -> (UserInfo<'_>, &str) {
    let (user_info, rest) = url.rsplit_once('@').unwrap_or(("", url));
    (UserInfo(user_info), rest)
}

/// Why a text is no address that can be dialed.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum InvalidAddress {
    Malformed,
    /// The host is empty, or the port is 0.
    Incomplete,
}

/// Parses `host`, `host:port`, `[v6]` or `[v6]:port`.
pub(crate) fn parse_address(text: &str, default_port: u16) -> Result<Listen, InvalidAddress> {
    let has_port = text.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
    let with_port = if has_port { text.to_owned() } else { format!("{text}:{default_port}") };
    match host_port(&with_port, "") {
        Ok((host, Some(port))) if !host.is_empty() => Ok(Listen { host, port }),
        Ok(_) => Err(InvalidAddress::Incomplete),
        Err(_) => Err(InvalidAddress::Malformed),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_end_at_the_last_at_sign_and_are_decoded() {
        let decode = |url| split_user_info(url).0.decode();

        assert_eq!(split_user_info("ann:a@b@hub:1").1, "hub:1");
        assert_eq!(decode("ann:a@/%3A:@hub"), Some(("ann".to_owned(), Some("a@/::".to_owned()))));
        assert_eq!(decode("100%@hub"), Some(("100%".to_owned(), None)));
        assert_eq!(decode("ann:%ff@hub"), None);
        assert!(split_user_info("hub").0.is_empty() && split_user_info("@hub").0.is_empty());
    }

    #[test]
    fn an_escape_has_two_hexadecimal_digits() {
        assert!(UserInfo("a%40:%2f").has_valid_escapes());
        for invalid in ["%", "a%4", "%4:0", "%%40", "%zz", "%+1"] {
            assert!(!UserInfo(invalid).has_valid_escapes(), "{invalid}");
        }
    }

    #[test]
    fn an_address_needs_a_host_and_has_a_default_port() {
        let parse = |text| parse_address(text, 7).map(|address| address.to_string());

        for (text, shown) in [("a", "a:7"), ("a:1", "a:1"), ("[::1]", "[::1]:7"), ("[::1]:1", "[::1]:1")] {
            assert_eq!(parse(text).as_deref(), Ok(shown));
        }
        for text in ["", ":1", "a:0"] {
            assert_eq!(parse(text), Err(InvalidAddress::Incomplete), "{text}");
        }
        for text in ["a:", "a:x", "a:-1", "a:70000", "::1", "a/b", "u@a", "a b"] {
            assert_eq!(parse(text), Err(InvalidAddress::Malformed), "{text}");
        }
    }
}
