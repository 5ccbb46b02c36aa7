//! Inbound webhooks: verifying a provider's request, and the event that it becomes.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use levee_protocol::time::Timestamp;
use serde::{Deserialize, Serialize};
use subtle::ConstantTimeEq as _;

use crate::event::CONTENT_TYPE;
use crate::signature::{Key, signed_parts};
use crate::{Event, Invalid};

/// How far a Standard Webhooks timestamp may be from the server's clock.
const TOLERANCE_SECONDS: u64 = 300;

/// How a provider authenticates its requests.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Deserialize, Serialize, utoipa::ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum Dialect {
    /// `X-Hub-Signature-256`, with the id in `X-GitHub-Delivery`.
    Github,
    /// Standard Webhooks.
    Standard,
    /// The HMAC-SHA256 of the body in `X-Signature`, in hex or Base64.
    Hmac,
    /// The secret itself as a bearer token.
    Bearer,
}

/// A provider's request.
pub struct Delivery<'a, 'header> {
    /// Looks a header up by its lower-case name.
    pub header: &'a dyn Fn(&str) -> Option<&'header str>,
    /// The body as it was sent.
    pub body: &'a Bytes,
    /// When it arrived.
    pub now: Timestamp,
}

impl Dialect {
    /// Checks that a secret suits this dialect.
    pub fn check_secret(self, secret: &str) -> Result<(), Invalid> {
        match self {
            Self::Standard => Key::standard(secret).map(drop),
            _ if secret.is_empty() => Err(Invalid::new("a secret can not be empty")),
            _ => Ok(()),
        }
    }

    /// Whether a request was made with this secret. Comparisons take constant time.
    #[must_use]
    pub fn verifies(self, secret: &str, delivery: &Delivery<'_, '_>) -> bool {
        let Delivery { header, body, now } = delivery;
        let is_hmac = |signature: Vec<u8>| Key::new(secret.as_bytes()).verifies(&[body], &signature);
        let verified = || match self {
            Self::Github => Some(is_hmac(from_hex(header("x-hub-signature-256")?.strip_prefix("sha256=")?)?)),
            Self::Hmac => {
                let signature = header("x-signature")?;
                let signature = signature.strip_prefix("sha256=").unwrap_or(signature);
                Some(is_hmac(from_hex(signature).or_else(|| STANDARD.decode(signature).ok())?))
            }
            Self::Bearer => {
                let (scheme, token) = header("authorization")?.split_once(' ')?;
                Some(
                    scheme.eq_ignore_ascii_case("bearer")
                        && bool::from(token.trim().as_bytes().ct_eq(secret.as_bytes())),
                )
            }
            Self::Standard => {
                let (key, timestamp) = (Key::standard(secret).ok()?, header("webhook-timestamp")?);
                let is_recent =
                    timestamp.parse::<i64>().ok()?.abs_diff(now.0 / 1_000_000_000) <= TOLERANCE_SECONDS;
                let parts = signed_parts(header("webhook-id")?, timestamp, body);
                // Each signature costs a pass over the body, and a sender has two keys at most.
                let signatures =
                    header("webhook-signature")?.split(' ').filter_map(|one| one.strip_prefix("v1,")).take(4);
                Some(
                    is_recent
                        && signatures
                            .filter_map(|one| STANDARD.decode(one).ok())
                            .any(|one| key.verifies(&parts, &one)),
                )
            }
        };
        verified().unwrap_or(false)
    }

    /// The event for a verified request to the hook `name`. Its id is the provider's delivery id, or else `fresh_id`.
    pub fn event(self, name: &str, delivery: &Delivery<'_, '_>, fresh_id: &str) -> Result<Event, Invalid> {
        #[derive(Default, Deserialize)]
        struct Body {
            action: Option<serde_json::Value>,
            r#type: Option<serde_json::Value>,
        }
        let Delivery { header, body, now } = delivery;
        let parsed = || serde_json::from_slice::<Body>(body).unwrap_or_default();
        let text = |value: Option<serde_json::Value>| {
            Some(value?.as_str().filter(|text| !text.is_empty())?.to_owned())
        };
        let (id, kind) = match self {
            Self::Github => {
                let parts = [
                    Some("com.github".to_owned()),
                    header("x-github-event").map(str::to_owned),
                    text(parsed().action),
                ];
                (header("x-github-delivery"), Some(parts.into_iter().flatten().collect::<Vec<_>>().join(".")))
            }
            Self::Standard => (header("webhook-id"), text(parsed().r#type)),
            Self::Hmac | Self::Bearer => {
                (header("idempotency-key").or_else(|| header("x-delivery-id")), None)
            }
        };
        let kind = kind.unwrap_or_else(|| format!("hook.{name}"));
        let mut event =
            Event::new(id.unwrap_or(fresh_id), &format!("/hooks/{name}"), &kind, Bytes::clone(body))?;
        event.add("time", &now.to_string())?;
        if let Some(content_type) = header("content-type") {
            event.add(CONTENT_TYPE, content_type)?;
        }
        Ok(event)
    }
}

fn from_hex(text: &str) -> Option<Vec<u8>> {
    let digit = |byte: &u8| char::from(*byte).to_digit(16).and_then(|digit| u8::try_from(digit).ok());
    text.as_bytes().chunks(2).map(|pair| Some(digit(pair.first()?)? << 4 | digit(pair.get(1)?)?)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with<T>(
        headers: &[(&'static str, &'static str)],
        body: &'static str,
        seconds: i64,
        run: impl Fn(&Delivery<'_, '_>) -> T,
    ) -> T {
        let header = |name: &str| headers.iter().find(|(known, _)| *known == name).map(|(_, value)| *value);
        run(&Delivery { header: &header, body: &body.into(), now: Timestamp(seconds * 1_000_000_000) })
    }

    /// The example of GitHub's documentation.
    #[test]
    fn github_and_hmac_sign_the_body() {
        let signature = "sha256=757107ea0eb2509fc211221cce984b8a37570b6d7586c22c46f4379c8b043e17";
        for (dialect, header) in [(Dialect::Github, "x-hub-signature-256"), (Dialect::Hmac, "x-signature")] {
            let verifies = |secret, body| {
                with(&[(header, signature)], body, 0, |delivery| dialect.verifies(secret, delivery))
            };

            assert!(verifies("It's a Secret to Everybody", "Hello, World!"));
            assert!(
                !verifies("It's a Secret to Everybody", "Hello, World?")
                    && !verifies("other", "Hello, World!")
            );
            assert!(!with(&[], "", 0, |delivery| dialect.verifies("x", delivery)));
        }
    }

    #[test]
    fn a_standard_signature_expires() {
        let headers = [
            ("webhook-id", "msg_p5jXN8AQM9LWM0D4loKWxJek"),
            ("webhook-timestamp", "1614265330"),
            ("webhook-signature", "v1,AAAA v1,g0hM9SsE+OTPJTGt/tmIKtSyZlE3uFJELVlNIOLJ1OE="),
        ];
        let verify = |delivery: &Delivery<'_, '_>| {
            Dialect::Standard.verifies("whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw", delivery)
        };
        let verifies = |age: i64| with(&headers, r#"{"test": 2432232314}"#, 1_614_265_330 + age, verify);

        assert_eq!([0, 300, 301, -301].map(verifies), [true, true, false, false]);
    }

    #[test]
    fn the_event_has_the_delivery_id() {
        let headers = [("x-github-event", "issues"), ("x-github-delivery", "d-1")];

        let event = with(&headers, r#"{"action":"opened"}"#, 0, |delivery| {
            Dialect::Github.event("gh", delivery, "new")
        })
        .unwrap();

        assert_eq!(
            [event.id(), event.source(), event.kind()],
            ["d-1", "/hooks/gh", "com.github.issues.opened"]
        );
    }
}
