//! Inbound webhooks: verifying a provider's request, and the event that it becomes.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use data_encoding::HEXLOWER_PERMISSIVE;
use levee_protocol::time::Timestamp;
use percent_encoding::percent_decode;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use subtle::ConstantTimeEq as _;

use crate::codec::media_type;
use crate::event::CONTENT_TYPE;
use crate::signature::{Key, signed_parts};
use crate::{Event, Invalid};

/// How far a signed timestamp may be from the server's clock.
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
    /// The secret token in `X-Gitlab-Token`, or a signature with the signing token as in Standard Webhooks.
    Gitlab,
    /// `X-Shopify-Hmac-SHA256`, with the id in `X-Shopify-Webhook-Id`.
    Shopify,
    /// `Stripe-Signature`, with the id in the body.
    Stripe,
    /// Standard Webhooks, in the headers `svix-id`, `svix-timestamp` and `svix-signature`.
    Svix,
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
    pub(crate) fn check_secret(self, secret: &str) -> Result<(), Invalid> {
        match self {
            Self::Standard | Self::Svix => Key::standard(secret).map(drop),
            _ if secret.is_empty() => Err(Invalid::new("a secret can not be empty")),
            _ => Ok(()),
        }
    }

    /// Whether a request was made with this secret. Comparisons take constant time.
    #[must_use]
    pub fn verifies(self, secret: &str, delivery: &Delivery<'_, '_>) -> bool {
        let Delivery { header, body, .. } = delivery;
        let is_hmac = |signature: Vec<u8>| Key::new(secret.as_bytes()).verifies(&[body], &signature);
        let is_secret = |token: &str| bool::from(token.trim().as_bytes().ct_eq(secret.as_bytes()));
        let verified = || match self {
            Self::Github => Some(is_hmac(from_hex(header("x-hub-signature-256")?.strip_prefix("sha256=")?)?)),
            Self::Gitlab if header("x-gitlab-token").is_some_and(is_secret) => Some(true),
            Self::Gitlab | Self::Standard | Self::Svix => {
                delivery.has_standard_signature(self.standard_headers(delivery), secret)
            }
            Self::Shopify => Some(is_hmac(STANDARD.decode(header("x-shopify-hmac-sha256")?).ok()?)),
            Self::Stripe => delivery.has_stripe_signature(secret),
            Self::Hmac => {
                let signature = header("x-signature")?;
                let signature = signature.strip_prefix("sha256=").unwrap_or(signature);
                Some(is_hmac(from_hex(signature).or_else(|| STANDARD.decode(signature).ok())?))
            }
            Self::Bearer => {
                let (scheme, token) = header("authorization")?.split_once(' ')?;
                Some(scheme.eq_ignore_ascii_case("bearer") && is_secret(token))
            }
        };
        verified().unwrap_or(false)
    }

    /// The event for a verified request to the hook `name`. Its id is the provider's delivery id, or else `fresh_id`.
    pub fn event(self, name: &str, delivery: &Delivery<'_, '_>, fresh_id: &str) -> Result<Event, Invalid> {
        let Delivery { header, body, now } = delivery;
        let (data, content_type) = match delivery.form_payload().filter(|_| self == Self::Github) {
            Some(json) => (json, Some("application/json")),
            None => (Bytes::clone(body), header("content-type")),
        };
        let fields = match self {
            Self::Shopify | Self::Hmac | Self::Bearer => Fields::default(),
            _ => serde_json::from_slice(&data).unwrap_or_default(),
        };
        let (id, kind) = self.id_and_type(delivery, &fields);
        let id = id.filter(|id| !id.is_empty()).unwrap_or(fresh_id);
        let kind = kind.unwrap_or_else(|| format!("hook.{name}"));
        let mut event = Event::new(id, &format!("/hooks/{name}"), &kind, data)?;
        event.add("time", &now.to_string())?;
        if let Some(content_type) = content_type {
            event.add(CONTENT_TYPE, content_type)?;
        }
        Ok(event)
    }

    fn id_and_type<'a, 'header: 'a>(
        self,
        delivery: &Delivery<'_, 'header>,
        fields: &'a Fields,
    ) -> (Option<&'a str>, Option<String>) {
        let header = delivery.header;
        let text = |value: &'a Value| value.as_str().filter(|text| !text.is_empty());
        let dotted =
            |parts: &[Option<&str>]| Some(parts.iter().flatten().copied().collect::<Vec<_>>().join("."));
        match self {
            Self::Github => (
                header("x-github-delivery"),
                dotted(&[Some("com.github"), header("x-github-event"), text(&fields.action)]),
            ),
            // `X-Gitlab-Event-UUID` is no id: the webhooks that a webhook causes have the same one.
            Self::Gitlab => {
                let kind = text(&fields.object_kind).or_else(|| text(&fields.event_name));
                (
                    header("webhook-id").or_else(|| header("idempotency-key")),
                    dotted(&[Some("com.gitlab"), kind, text(&fields.object_attributes["action"])]),
                )
            }
            // `X-Shopify-Event-Id` is no id: the webhooks of one action of a merchant have the same one.
            Self::Shopify => {
                let topic = header("x-shopify-topic").map(|topic| topic.replace('/', "."));
                (header("x-shopify-webhook-id"), dotted(&[Some("com.shopify"), topic.as_deref()]))
            }
            Self::Stripe => (text(&fields.id), dotted(&[Some("com.stripe"), text(&fields.r#type)])),
            Self::Standard => (header("webhook-id"), text(&fields.r#type).map(str::to_owned)),
            Self::Svix => (
                header(self.standard_headers(delivery)[0]),
                text(&fields.r#type).or_else(|| text(&fields.event_type)).map(str::to_owned),
            ),
            Self::Hmac | Self::Bearer => {
                (header("idempotency-key").or_else(|| header("x-delivery-id")), None)
            }
        }
    }

    /// The names of the id, the timestamp and the signatures of Standard Webhooks. Svix sends either set.
    fn standard_headers(self, delivery: &Delivery<'_, '_>) -> [&'static str; 3] {
        if self == Self::Svix && (delivery.header)("svix-id").is_some() {
            ["svix-id", "svix-timestamp", "svix-signature"]
        } else {
            ["webhook-id", "webhook-timestamp", "webhook-signature"]
        }
    }
}

/// The members of a body that name its event, for any provider.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Fields {
    action: Value,
    event_name: Value,
    event_type: Value,
    id: Value,
    object_attributes: Value,
    object_kind: Value,
    r#type: Value,
}

impl Delivery<'_, '_> {
    fn has_standard_signature(&self, names: [&str; 3], secret: &str) -> Option<bool> {
        let [id, timestamp, signatures] = names.map(self.header);
        let (id, timestamp, key) = (id?, timestamp?, Key::standard(secret).ok()?);
        let signatures =
            signatures?.split(' ').filter_map(|one| STANDARD.decode(one.strip_prefix("v1,")?).ok());
        Some(
            self.is_recent(timestamp)
                && key.verifies_any(&signed_parts(id, timestamp, self.body), signatures),
        )
    }

    /// The key is the whole secret, although it starts with `whsec_` like one of Standard Webhooks.
    fn has_stripe_signature(&self, secret: &str) -> Option<bool> {
        let items = (self.header)("stripe-signature")?.split(',').map(str::trim);
        let timestamp = items.clone().find_map(|item| item.strip_prefix("t="))?;
        let signatures = items.filter_map(|item| from_hex(item.strip_prefix("v1=")?));
        let parts: [&[u8]; 3] = [timestamp.as_bytes(), b".", self.body];
        Some(self.is_recent(timestamp) && Key::new(secret.as_bytes()).verifies_any(&parts, signatures))
    }

    fn is_recent(&self, seconds: &str) -> bool {
        seconds
            .parse::<i64>()
            .is_ok_and(|seconds| seconds.abs_diff(self.now.0 / 1_000_000_000) <= TOLERANCE_SECONDS)
    }

    /// The field `payload`, if the body is a form that has one.
    fn form_payload(&self) -> Option<Bytes> {
        let media = media_type((self.header)("content-type")?);
        if !media.eq_ignore_ascii_case("application/x-www-form-urlencoded") {
            return None;
        }
        let field =
            self.body.split(|byte| *byte == b'&').find_map(|field| field.strip_prefix(b"payload="))?;
        let spaced: Vec<u8> = field.iter().map(|byte| if *byte == b'+' { b' ' } else { *byte }).collect();
        Some(percent_decode(&spaced).collect())
    }
}

fn from_hex(text: &str) -> Option<Vec<u8>> {
    HEXLOWER_PERMISSIVE.decode(text.as_bytes()).ok()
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

    /// The example of Svix's documentation.
    #[test]
    fn svix_signs_as_standard_webhooks_under_other_names() {
        let headers = [
            ("svix-id", "msg_loFOjxBNrRLzqYUf"),
            ("svix-timestamp", "1731705121"),
            ("svix-signature", "v1,rAvfW3dJ/X/qxhsaXPOyyCGmRKsaKWcsNccKXlIktD0="),
        ];
        let body = r#"{"event_type":"ping","data":{"success":true}}"#;
        let verify =
            |delivery: &Delivery<'_, '_>| Dialect::Svix.verifies("whsec_plJ3nmyCDGBKInavdOK15jsl", delivery);

        let event = with(&headers, body, 0, |delivery| Dialect::Svix.event("h", delivery, "new")).unwrap();

        assert_eq!([0, 301].map(|age| with(&headers, body, 1_731_705_121 + age, verify)), [true, false]);
        assert!(!with(&headers, "{}", 1_731_705_121, verify));
        assert_eq!([event.id(), event.kind()], ["msg_loFOjxBNrRLzqYUf", "ping"]);
    }

    #[test]
    fn any_v1_signature_of_stripe_counts_until_it_expires() {
        let verifies = |header, now| {
            with(&[("stripe-signature", header)], "{}", now, |delivery| {
                Dialect::Stripe.verifies("whsec_abcd", delivery)
            })
        };
        let rotating = "t=1000,v1=00,v1=ef32868eb767215b4a556f77e945ff0eaeb2194bdfbbbdea133fe59458ab0b8a";

        assert_eq!([1300, 1301].map(|now| verifies(rotating, now)), [true, false]);
        assert!(!verifies(
            "t=1000,v0=ef32868eb767215b4a556f77e945ff0eaeb2194bdfbbbdea133fe59458ab0b8a",
            1000
        ));
        assert!(!verifies(
            "t=1001,v1=ef32868eb767215b4a556f77e945ff0eaeb2194bdfbbbdea133fe59458ab0b8a",
            1000
        ));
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
