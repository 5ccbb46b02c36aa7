//! What to do about a failure to connect. The errors of async-nats and rustls name only the symptom.

use async_nats::{ConnectError, ConnectErrorKind};

/// Parts of error messages, in lowercase, and their remedies. async-nats does not expose the errors of rustls as types.
const REMEDIES: [(&str, &str); 10] = [
    (
        "account access denied",
        "--account needs an account that exists, and that `levee { account_access }` on the server grants to this user",
    ),
    (
        "invalidcontenttype",
        "this port does not use TLS here: use a nats:// URL without --tlsfirst, and check that it is the client port",
    ),
    (
        "does not offer it",
        "this port does not use TLS: use a nats:// URL without --tlsca and --tlscert, also in the variables and the context",
    ),
    (
        "unknownissuer",
        "the server's certificate is from an unknown authority: pass that authority's certificate with --tlsca",
    ),
    (
        "badsignature",
        "another authority issued the server's certificate: pass that authority's certificate with --tlsca",
    ),
    ("not valid for", "connect by a name that the server's certificate has"),
    ("certificate expired", "renew the server's certificate, or correct this machine's clock"),
    ("certificaterequired", "the server requires a client certificate: pass --tlscert and --tlskey"),
    ("unknownca", "the server does not trust the client certificate: pass one that its `ca_file` has issued"),
    ("connection refused", "start the server, or name another with --server or --context"),
];

/// The error's message, followed by its remedy if one is known.
#[must_use]
pub fn with_remedy(error: &ConnectError) -> String {
    let text = error.to_string();
    // async-nats appends advice about its own methods.
    let symptom = text.split_once("; tls_").map_or(&*text, |(symptom, _)| symptom);
    remedy(error).map_or_else(|| symptom.to_owned(), |remedy| format!("{symptom}; {remedy}"))
}

fn remedy(error: &ConnectError) -> Option<&'static str> {
    match error.kind() {
        ConnectErrorKind::AuthorizationViolation => {
            Some("pass valid credentials with --user and --password, --token, --creds, --nkey or --context")
        }
        ConnectErrorKind::TimedOut => Some(
            "check that this is the client port and that no firewall blocks it; a server with `handshake_first` needs --tlsfirst",
        ),
        _ => {
            let text = error.to_string().to_lowercase();
            REMEDIES.iter().find(|(symptom, _)| text.contains(symptom)).map(|(_, remedy)| *remedy)
        }
    }
}

#[cfg(test)]
mod tests {
    use async_nats::rustls::{AlertDescription, CertificateError, Error, InvalidMessage};

    use super::*;

    #[test]
    fn the_errors_of_rustls_have_remedies() {
        for (error, expected) in [
            (Error::InvalidMessage(InvalidMessage::InvalidContentType), "nats://"),
            (Error::InvalidCertificate(CertificateError::UnknownIssuer), "--tlsca"),
            (Error::InvalidCertificate(CertificateError::BadSignature), "--tlsca"),
            (Error::AlertReceived(AlertDescription::CertificateRequired), "--tlscert"),
            (Error::AlertReceived(AlertDescription::UnknownCA), "ca_file"),
        ] {
            let error = ConnectError::from(std::io::Error::other(error));

            assert!(remedy(&error).is_some_and(|remedy| remedy.contains(expected)), "{error}");
        }
    }
}
